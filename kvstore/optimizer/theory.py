"""Learning rates for asynchronous training with bounded staleness.

Asynchronous SGD whose gradients are at most T updates old converges at a constant rate gamma with

    L gamma + 2 L^2 T^2 gamma^2 <= 1

where L is the Lipschitz constant of the loss's gradient (Lian et al. 2015, arXiv:1506.08272, theorem 1; Alistarh et al.
2017, arXiv:1610.02132, for quantised gradients). The condition is sufficient, not tight: larger rates often converge
too, much larger ones do not.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping
from typing import Any

from kvstore.config import Config
from kvstore.errors import ConfigError
from kvstore.optimizer.spec import OptimizerSpec, make_spec
from kvstore.shared_types import OnStale
from kvstore.validation import canonical, wrong_parameter


def largest_learning_rate(smoothness: float, staleness: int) -> float:
    """Return the largest learning rate with proven convergence, for a smoothness L and a staleness of T updates.

    That is (sqrt(1 + 8 T^2) - 1) / (4 L T^2), or 1 / L for T = 0.
    """
    if staleness == 0:
        return 1 / smoothness
    return (math.sqrt(1 + 8 * staleness**2) - 1) / (4 * smoothness * staleness**2)


def updates_behind(config: Config) -> int | None:
    """Return the maximum age of a gradient in server updates, or None if `config` sets no bound on staleness.

    It is `(2 * staleness + 1) * (num_workers - 1)` with `on_stale` block, and otherwise `staleness`.

    With `on_stale` block, the setting is S rounds. During one step of a worker, each other worker may get from S rounds
    behind to S rounds ahead of it, which makes up to 2 S + 1 updates. Otherwise the setting is already in updates.
    """
    if config.staleness is None:
        return None
    if config.on_stale is OnStale.BLOCK:
        return (2 * config.staleness + 1) * max(config.num_workers - 1, 0)
    return config.staleness


def make_bounded_spec(optimizer: Any, params: Mapping[str, Any], config: Config) -> OptimizerSpec:
    """Build an optimizer's spec with `make_spec`, and warn if its rate exceeds the largest with proven convergence.

    That rate follows from the staleness and smoothness in `config`, and `learning_rate='theory'` selects it. Raises
    ConfigError if 'theory' is requested without both settings.
    """
    staleness = updates_behind(config)
    smoothness = config.smoothness
    largest_rate = math.inf if staleness is None or smoothness is None else largest_learning_rate(smoothness, staleness)

    # The rate may be given under MXNet's name or PyTorch's.
    if theory_names := [
        name for name in ("learning_rate", "lr") if canonical(params.get(name), ["theory"]) == "theory"
    ]:
        if largest_rate == math.inf:
            raise ConfigError(
                "learning_rate='theory' needs the settings staleness (KVSTORE_STALENESS) and smoothness "
                "(KVSTORE_SMOOTHNESS, the Lipschitz constant of the loss's gradient)"
            )
        params = {**params, theory_names[0]: largest_rate}

    spec = make_spec(optimizer, **params)
    rate = float(spec.params["learning_rate"])

    # The small tolerance allows for rounding.
    if rate > largest_rate * (1 + 1e-12):
        text = (
            f"learning rate {rate:.4g} exceeds {largest_rate:.4g}, the largest for which convergence is proven with "
            f"staleness {staleness} and smoothness {smoothness:.4g}; learning_rate='theory' selects that rate"
        )
        warnings.warn(text, UserWarning, stacklevel=2)
    return spec


def refuse_staleness(name: str, config: Config) -> None:
    """Raise ParameterError if `config` sets `staleness`, which the synchronous store `name` does not take."""
    if config.staleness is not None:
        allowed = "None, unless the store is 'dist_async' (KVSTORE_STALENESS)"
        raise wrong_parameter(repr(name), "staleness", config.staleness, allowed)
