"""Whether the shards of a stream partition its data, keep its mixture, and are the same in all processes.

This is everything that the bindings read privately from `datasets`. Other streams have none of these members.

| member | use | why no public way serves |
|---|---|---|
| `_ex_iterable`, and the iterables behind it | read | an `IterableDataset` does not list its operations |
| `_distributed`, `_starting_state_dict` | read | nor does it say whether it was split by node, or has loaded a state |
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from kvstore.errors import ParameterError
from kvstore.validation import wrong_parameter
from kvstore.wording import remedy, setting

_SPLIT_BY_FILES = "select samples by their files, or with filter"
_BY_NODE = "split_dataset_by_node, which leaves each process only a part: remove it, since the job divides the data"
_REFUSED = {
    "SkipExamplesIterable": f"skip, which would skip other samples when it is applied by shard: {_SPLIT_BY_FILES}",
    "TakeExamplesIterable": f"take, which would take other samples when it is applied by shard: {_SPLIT_BY_FILES}",
    "RepeatExamplesIterable": "repeat, which would repeat each shard: remove it, since the job repeats the data",
    "StepExamplesIterable": _BY_NODE,
}
"""The reason for refusing each operation, by the name of the class with which `datasets` implements it."""
_WHOLE_SOURCES = "all_exhausted_without_replacement"
"""The only stopping strategy of `interleave_datasets` that reads every sample exactly once."""


def check_stream(dataset: Any) -> str:
    """Check that a stream can be divided by shards, and return a text that describes its order.

    The text has its file names and the state of its random generators, so it differs between processes whose shards are
    known to differ.

    Raises:
        ParameterError: The dataset has no usable shards, or uses an operation that would go wrong shard by shard.
    """
    shard_count = getattr(dataset, "num_shards", None)
    if not isinstance(shard_count, int) or shard_count < 1 or not callable(getattr(dataset, "shard", None)):
        allowed = (
            "a dataset with a length, or a stream with an integer `num_shards` and a method "
            "`shard(num_shards, index)`, such as a datasets.IterableDataset"
        )
        raise wrong_parameter("share_data", "loader.dataset", type(dataset).__name__, allowed)

    if getattr(dataset, "_distributed", None) is not None:
        raise _refusal(_BY_NODE)
    if getattr(dataset, "_starting_state_dict", None) is not None:
        raise _refusal(
            "load_state_dict, which its shards ignore: remove it, since the job's checkpoints have the position"
        )

    # Check every operation of the stream, and collect the facts that determine its order.
    order = []
    for iterable in _chain(getattr(dataset, "_ex_iterable", None)):
        _check_operation(iterable)
        order += _order_of(iterable)
    _check_interleaving(dataset)

    # Try the method `shard` once.
    first_shard = dataset.shard(shard_count, 0)
    if first_shard is dataset or not isinstance(first_shard, Iterable):
        raise _refusal(
            "a method `shard` that returns no new iterable: return the shard, and leave the dataset unchanged"
        )
    return " ".join(order)


def files_mixed(dataset: Any) -> int:
    """Return how many files the dataset's `shuffle` reads at a time, or 1 if it does not shuffle.

    That is the largest `max_input_shards` among the stream's iterables, where a missing one counts as 1.
    """
    chain = _chain(getattr(dataset, "_ex_iterable", None))
    return max((getattr(iterable, "max_input_shards", 1) for iterable in chain), default=1)


def _check_interleaving(dataset: Any) -> None:
    """Refuse `interleave_datasets` with probabilities or a strategy that drops or repeats samples, else warn.

    The interleaving that `shuffle` does internally is ignored.
    """
    chain = list(_chain(getattr(dataset, "_ex_iterable", None)))
    interleaving = [iterable for iterable in chain if hasattr(iterable, "stopping_strategy")]
    if any(hasattr(iterable, "probabilities") for iterable in interleaving):
        raise _refusal(
            "interleave_datasets with probabilities, whose proportions would be lost when each shard is read to its "
            "end: use concatenate_datasets([...]).shuffle(seed=...), and list a source several times to give it more "
            f"weight. Or set {setting('share_data', False)}, and give each machine a seed of its own"
        )

    # An interleaving that a shuffle buffer reads from directly belongs to `shuffle` itself.
    if interleaving and _shuffle_groups_files():
        shuffled = [iterable.ex_iterable for iterable in chain if hasattr(iterable, "buffer_size")]
        interleaving = [iterable for iterable in interleaving if iterable not in shuffled]

    for iterable in interleaving:
        if iterable.stopping_strategy != _WHOLE_SOURCES:
            raise _refusal(
                f"interleave_datasets with stopping_strategy={iterable.stopping_strategy!r}, which would drop or "
                f"repeat samples in each shard: use the strategy {_WHOLE_SOURCES!r}, or concatenate the sources"
            )


def _shuffle_groups_files() -> bool:
    """Return whether `shuffle` interleaves each shard's files with the class of `interleave_datasets`, as in 5.0."""
    module = sys.modules["datasets.iterable_dataset"]
    mixes_files = "max_buffer_input_shards" in inspect.signature(module.IterableDataset.shuffle).parameters
    return mixes_files and not hasattr(module, "InterleavedShardsExamplesIterable")


def _chain(iterable: Any) -> Iterator[Any]:
    """Yield an iterable of `datasets` and, recursively, all iterables that it reads from."""
    if iterable is None:
        return
    yield iterable
    for source in [getattr(iterable, "ex_iterable", None), *getattr(iterable, "ex_iterables", ())]:
        yield from _chain(source)


def _check_operation(iterable: Any) -> None:
    """Raise `ParameterError` if `iterable` is a skip, take, repeat or split by node, or uses `with_indices`."""
    if type(iterable).__name__ in _REFUSED:
        raise _refusal(_REFUSED[type(iterable).__name__])
    if getattr(iterable, "with_indices", False):
        raise _refusal("map or filter with with_indices=True, whose indices would restart in each shard: use a column")


def _order_of(iterable: Any) -> list[str]:
    """Return the state of the iterable's random generator and the names of its files, as strings.

    The files' directories are left out, since they may differ between machines.
    """
    order = []
    if hasattr(iterable, "generator"):
        order.append(str(iterable.generator.bit_generator.state))
    for shards in getattr(iterable, "kwargs", {}).values():
        if isinstance(shards, list):
            order += [Path(str(shard)).name for shard in shards if isinstance(shard, str | int | Path)]
    return order


def _refusal(reason: str) -> ParameterError:
    """Return the `ParameterError` that the stream cannot be divided, because it uses the operation in `reason`."""
    reason += remedy(script="", command=". Without streaming, the job can divide any dataset")
    return ParameterError(
        f"share_data cannot divide this stream by shards. It uses {reason}", parameter="loader.dataset"
    )
