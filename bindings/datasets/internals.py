"""The patches of `datasets`, which has no hook or setting for a default seed.

| patched | why |
|---|---|
| `Dataset.train_test_split`, `Dataset.shuffle` | without a seed, they draw one from NumPy's global generator |
| `IterableDataset.shuffle`, `interleave_datasets` | without a seed, they draw one from the operating system |

The dictionaries of datasets call these methods too.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any


def default_seed(owner: Any, name: str, next_seed: Callable[[], int | None]) -> None:
    """Patch the function `owner.name`, so that a call with neither a seed nor a generator gets `next_seed()`.

    If `next_seed` returns None, the call stays unseeded.
    """
    original = getattr(owner, name)
    signature = inspect.signature(original)

    @functools.wraps(original)
    def seeded(*args: Any, **kwargs: Any) -> Any:
        """Call the original function, with the next default seed if the caller gave no seed or generator."""
        call = signature.bind(*args, **kwargs)
        is_unseeded = call.arguments.get("seed") is None and call.arguments.get("generator") is None
        if is_unseeded and (seed := next_seed()) is not None:
            call.arguments["seed"] = seed
            return original(*call.args, **call.kwargs)
        return original(*args, **kwargs)

    setattr(owner, name, seeded)
