"""Decides what `share_data=None`, the default of the frameworks' callbacks, means for a training run.

A framework shards the data only over its own process group. Where each worker has a framework of its own, as under
`gradkv launch`, all workers would thus read the same samples, so the job divides the data among them.

A script may have divided the data already. The workers' datasets then differ, which the job refuses, so no shard is
divided a second time.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from weakref import WeakKeyDictionary

from torch.utils.data import IterableDataset

from kvstore.bindings.torch.local_steps.checkpoint.file_names import replicas_in, saved_versions
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.local_steps.resume.run_order import has_trained
from kvstore.shared_types import SETTINGS_TOPIC
from kvstore.store import KVStore
from kvstore.values.user_state import LibraryState

_TOPIC = "whether the job shares its data"
_OWN_DATA = "share_data=False"
_DECIDED: WeakKeyDictionary[KVStore, bool] = WeakKeyDictionary()
"""Each store's decision. It is made once, since one worker may start over alone, as after running out of memory."""


def shares_by_default(store: KVStore, checkpoint: Path | None = None) -> bool:
    """Return whether local steps divide the data among workers that each have their own framework. All workers call it.

    They do unless the job has room for only one worker, or continues a training in which each worker read its own data.
    That training's step count and schedule would not fit a divided dataset.

    Args:
        store: The job's store.
        checkpoint: The directory of the framework's checkpoint that this worker resumes from, if any.
    """
    if store.num_slots == 1:
        return False
    if store in _DECIDED:
        return _DECIDED[store]

    saved = []
    if store.checkpoints.start.continues_training and not has_trained(store):
        saved.append(store.checkpoints.library_state)
    if checkpoint is not None:
        for replica in replicas_in(checkpoint, position=0)[:1]:
            saved += [LibraryState(file.metadata.user_state) for file in saved_versions(checkpoint, replica, 0)[:1]]
    # The first of these states decides. Only a training with shared data has a ledger.
    shares = next((bool(state.ledger) for state in saved if state.last_round or state.ledger), True)

    # A worker that joins later has missed the first call. The scheduler repeats agreed settings to it.
    for topic in (_TOPIC, SETTINGS_TOPIC + _TOPIC):
        if answers := store.group.all_gather(shares, topic, bool):
            shares = answers[answers.root]
    _DECIDED[store] = shares
    return shares


@contextlib.contextmanager
def explain_default(is_default: bool, loader: object = None) -> Iterator[None]:
    """If `is_default`, end a refusal to divide the data with the remedy for a script that has not asked for that.

    A `loader` of a stream is then refused at once with ConfigError. The job does not compare the samples of streams, so
    it would not notice that the script has divided one already.
    """
    if is_default and isinstance(getattr(loader, "dataset", None), IterableDataset):
        raise ConfigError(
            "the training data is a stream, so the job cannot tell whether the script has divided it among the "
            f"machines: pass share_data=True to the callback if all machines have the same stream, or {_OWN_DATA} if "
            "each has its own"
        )

    try:
        yield
    except (ConfigError, NotSupportedError) as error:
        if not is_default or _OWN_DATA in str(error):
            raise
        advice = f"The job divides the data by default. If each machine has its own data or seed, pass {_OWN_DATA}"
        raise type(error)(f"{error}. {advice} to the callback", **error.facts) from None
