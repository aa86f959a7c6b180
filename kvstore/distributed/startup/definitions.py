"""`init` and `broadcast` of a distributed store: creates the worker's keys, and gives them their values."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from kvstore.config import Config
from kvstore.distributed.checkpoint.interface import DistCheckpoints
from kvstore.distributed.destination import Destination
from kvstore.distributed.exchange import RoundSubmitter
from kvstore.distributed.key import DistKey
from kvstore.distributed.lossless import LosslessContext
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.settings import JobSettings
from kvstore.distributed.startup.assign import Assigner
from kvstore.distributed.startup.broadcast import Broadcaster, Comparison
from kvstore.distributed.update_counts import UpdateCounts
from kvstore.group.group import Group
from kvstore.piggyback import is_piggyback_key
from kvstore.runtime.attachment import check_attached
from kvstore.shared_types import Key
from kvstore.values.arrays import check_outs
from kvstore.values.dtypes import DType, is_float
from kvstore.values.keys import KeyTable
from kvstore.values.rows import describe_value
from kvstore.values.seeded import SeededTable
from kvstore.values.trainable import is_trainable


class KeySettings(NamedTuple):
    """The `DistKey` fields that all keys of a worker share. The two functions say how a binding has marked a key."""

    rank: int
    sync: bool
    average: bool
    lossless: LosslessContext | None
    is_extrapolated: Callable[[Key], bool]
    is_float16_mean: Callable[[Key], bool] = lambda key: False


class KeyCreator:
    """Creates a worker's keys for `init` and `broadcast`, and gives them their values on the servers.

    Callers hold the store's lock.
    """

    def __init__(
        self,
        config: Config,
        common: KeySettings,
        keys: KeyTable[DistKey],
        settings: JobSettings,
        assigner: Assigner,
        comparer: Broadcaster,
        counts: UpdateCounts,
        checkpoints: DistCheckpoints,
    ) -> None:
        """Keep the store's parts that creating keys needs. `common` has the settings that all keys share."""
        self._config = config
        self._common = common
        self._keys = keys
        self._settings = settings
        self._assigner = assigner
        self._comparer = comparer
        self._counts = counts
        self._checkpoints = checkpoints

    def init(self, pairs: Iterable[tuple[Key, Any]], trainable: bool) -> None:
        """Create the keys in `pairs`, and wait until the servers have rank 0's values or the resumed ones."""
        values = {self._new_key(name, array, trainable): array for name, array in pairs}
        self._observe_initial(values)

        # Ranks may initialize their keys in different calls, so rank 0 refuses alone. The others' calls then fail.
        self._assign(values | self._resumed_values(values, group=None))

    def broadcast(
        self,
        pairs: Sequence[tuple[Key, Any]],
        outs: Sequence[tuple[Key, list[Any]]],
        rounds: RoundSubmitter,
        priority: int,
        needed: bool,
        trainable: bool | None,
    ) -> Sequence[Destination]:
        """Create or redefine the keys with rank 0's values, pull these, and return the destinations to be finished.

        Every rank must call this. Unless the servers need the values (`needed`), keys that are already equal on all
        ranks are not sent and get no destination.
        """
        values = {self._new_key(name, array, trainable): array for name, array in pairs}
        check_outs(outs, {new_key.key: new_key.template for new_key in values})
        has_weights = self._observe_initial(values)
        resumed_values = self._resumed_values(values, self._settings.group)
        values |= resumed_values
        self._assigner.place(values)

        # All ranks wait for each other here, because none may see the new value before its own call.
        record = self._checkpoints.library_state.initial_weights if has_weights else ""
        comparison = self._comparer.compare(values, values if needed else resumed_values, note=record)
        if (initial := self._checkpoints.initial_weights) is not None:
            initial.adopt(comparison.note)
        self._comparer.supply(values, comparison, self._common.rank)
        self._assign(values, comparison)

        # A seeded table is pulled only into an `out`, since it may not fit into a worker's memory.
        seeded = {name for name, array in pairs if isinstance(array, SeededTable)}
        targets = {name: arrays for name, arrays in outs if arrays or name not in seeded}
        return self._comparer.receive(values, comparison, targets, rounds, priority)

    def differing_dtypes(self, arrays: Mapping[Any, Any], is_joiner: bool) -> dict[Any, DType]:
        """Return rank 0's dtype for each floating-point array whose dtype differs on this worker, by key.

        This is a collective, except for a joiner, which asks the servers. No key is created.
        """
        keys = [self._new_key(name, array) for name, array in arrays.items()]
        self._assigner.check_new([key for key in keys if key.key not in self._keys])

        # A joiner takes no part in the others' collectives, and they cannot wait for a definition that needs them.
        dtypes = self._assigner.defined_dtypes(keys) if is_joiner else self._comparer.root_dtypes(keys)
        floats = [key for key in dtypes if is_float(key.dtype) and is_float(dtypes[key])]
        return {key.key: dtypes[key] for key in floats if key.dtype != dtypes[key]}

    def _observe_initial(self, values: Mapping[DistKey, Any]) -> bool:
        """Show `InitialWeights` the values of new keys that may be weights, and return whether it took any."""
        if (initial := self._checkpoints.initial_weights) is None:
            return False

        weights = {}
        for key, value in values.items():
            is_dense_float = is_float(key.dtype) and not key.template.row_sparse and key.nbytes > 0
            if is_dense_float and key.trainable and key.key not in self._keys and not is_piggyback_key(key.key):
                weights[key.key] = value
        return initial.observe(weights)

    def _resumed_values(self, keys: Iterable[DistKey], group: Group | None) -> dict[DistKey, Any]:
        """Return the values that new keys get from the checkpoint of a resumed job, in place of the script's.

        If the script's values belong to another job, this raises MismatchError on rank 0 and on the ranks of `group`.
        """
        if (resumption := self._checkpoints.resumption) is None:
            return {}

        new_keys = [key for key in keys if key.key not in self._keys]
        saved = resumption.values(new_keys)
        if (initial := self._checkpoints.initial_weights) is not None:
            initial.check([key.key for key in new_keys], {key.key: value for key, value in saved.items()}, group)
        return saved

    def _assign(self, values: dict[DistKey, Any], comparison: Comparison | None = None) -> None:
        """Give the keys their `values` on the servers, add them to the store, and restore the state of resumed keys.

        With a `comparison`, shared keys get zeros on the servers, and supplied chunks are not sent again.
        """
        new_keys = [key for key in values if key.key not in self._keys]
        self._assigner.check_new(new_keys)

        if comparison is None:
            self._assigner.assign(values)
        else:
            self._assigner.assign(values | dict.fromkeys(comparison.shared), comparison.supplied())

        self._keys.update((key.key, key) for key in values)
        self._counts.forget(key.key for key in values)
        if (resumption := self._checkpoints.resumption) is not None:
            resumption.restore({key: values[key] for key in new_keys})

    def _new_key(self, key: Key, array: Any, trainable: bool | None = None) -> DistKey:
        """Return a new `DistKey` or `RowKey` for `array`, without adding it to the store.

        If the key already exists, the new one continues its counts.
        """
        config = self._config
        common = self._common
        check_attached(config)
        template = describe_value(array, key, config.chunk_elements)
        trainable = is_trainable(trainable, key, template, self._keys.get(key), common.sync)
        on_one_server = self._settings.needs_one_server(key, template, config.chunk_elements, trainable)
        average = common.average and not is_piggyback_key(key)  # A mean of integers would be rounded.
        average |= common.is_float16_mean(key) and template.dtype.name == "float16"

        new_key = (RowKey if template.row_sparse else DistKey)(
            key=key,
            template=template,
            chunk_elements=config.chunk_elements,
            num_servers=config.num_servers,
            rank=common.rank,
            on_one_server=on_one_server,
            sync=common.sync,
            average=average,
            staleness=-1 if config.staleness is None else config.staleness,
            on_stale=config.on_stale,
            epoch=1,
            entered=self._assigner.entered,
            extrapolated=common.is_extrapolated(key),
            lossless=common.lossless,
            trainable=trainable,
        )

        # The key's rounds are counted on from those that the training had before this job.
        new_key.encoder.earlier = self._checkpoints.round_offset
        new_key.choose_receiver(self._settings.compression)
        if old_key := self._keys.get(key):  # A broadcast redefines the key.
            new_key.continue_from(old_key)
        return new_key
