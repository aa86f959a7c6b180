"""Gives unseeded splits and shuffles one result on all machines, and in a resumed job, under `launch --local-steps`.

The launcher's `sitecustomize` loads it. Seeding the global generators instead would also give all processes the same
ports, names and augmentations.
"""

from __future__ import annotations

import itertools
import os
import sys

import numpy as np

from kvstore.bindings.datasets.internals import default_seed
from kvstore.config import ENVIRONMENT
from kvstore.local_steps.launch_options import decode_options
from kvstore.runtime.attachment import TRAINER_FOUND

FIRST_SEED = 1_610_021_320
"""The first default seed. A job with another value could not resume from existing checkpoints.

It is deliberately unusual: after `set_seed(42)`, an unseeded split uses 42, and would repeat an earlier split with that
seed.
"""


class Seeds:
    """The source of default seeds for one function of `datasets`.

    Each call gets another seed, so that two shuffles of one dataset still differ. `follows_numpy` says that the
    function draws from NumPy's global generator if it has no seed.
    """

    def __init__(self, follows_numpy: bool) -> None:
        """Start a counter of its own at `FIRST_SEED`, from which consecutive seeds are taken."""
        self._follows_numpy = follows_numpy
        self._seeds = itertools.count(FIRST_SEED)

    def __call__(self) -> int | None:
        """Return the next seed, or None once a Trainer exists or if the function follows a seeded NumPy generator."""
        # During training, each forked process of a data loader would repeat the same seeds in every epoch.
        if TRAINER_FOUND.is_set() or (self._follows_numpy and _is_numpy_seeded()):
            return None
        return next(self._seeds)


def _is_numpy_seeded() -> bool:
    """Return whether the script has called `np.random.seed`, which discards the generator's initial entropy."""
    return np.random.mtrand.get_bit_generator().seed_seq is None


def install() -> None:
    """Give default seeds to the splits of `datasets`, and with shared data also to its shuffles.

    Call it once `datasets.combine` has been imported, before the package exports that module's function.
    """
    combine = sys.modules["datasets.combine"]

    # This may be a project's own package of that name.
    if not hasattr(combine, "interleave_datasets"):
        return

    default_seed(combine.Dataset, "train_test_split", Seeds(follows_numpy=True))

    # Without shared data, the machines' orders should differ.
    if decode_options(os.environ[ENVIRONMENT["local_steps"]])["share_data"]:
        default_seed(combine.Dataset, "shuffle", Seeds(follows_numpy=True))
        default_seed(combine.IterableDataset, "shuffle", Seeds(follows_numpy=False))
        default_seed(combine, "interleave_datasets", Seeds(follows_numpy=False))
