"""`FinalModel`: at the end of `finish`, one replica saves the model and sends it to the first machine."""

from __future__ import annotations

import logging
import tempfile
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from enum import Enum
from functools import partial
from pathlib import Path
from typing import TypeAlias

from kvstore.bindings.torch.edits.fingerprints import ROUNDING, fingerprints
from kvstore.bindings.torch.edits.frozen import rounding_of
from kvstore.bindings.torch.local_steps.checkpoint.model_files import pretrained_model, save_pretrained, save_trained
from kvstore.bindings.torch.local_steps.checkpoint.per_process import shared_buffers
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.worker.worker import Worker
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.checkpoint.final import Manifest
from kvstore.errors import KVStoreError
from kvstore.values.buckets import on_host
from torch import Tensor

log = logging.getLogger("kvstore")

Save: TypeAlias = Callable[[str], str]
"""Writes the model into a folder, and returns the words with which `gradkv export` describes the files."""


def registered_save(save: Callable[[str], object]) -> Save:
    """Adapt the argument of `register_export`. Raises ParameterError."""
    if not callable(save):
        raise refused("save", repr(save), "a function that writes the model into the folder that it is given")

    def save_and_describe(folder: str) -> str:
        save(folder)
        return "the files that the script has chosen with register_export"

    return save_and_describe


class _Offer(Enum):
    NONE = 0
    READY = 1
    SENT = 2


class FinalModel:
    """Every process makes the same calls. No failure is raised, since the script has yet to save its own copy.

    Attributes:
        save: replaces `save_by_default`.
        is_deferred: the framework has yet to choose its final weights, so this replica sends nothing.
    """

    def __init__(self, layout: Layout, link: WorkerLink, parameters: Parameters, group_spans_replicas: bool) -> None:
        self.save: Save | None = None
        self.is_deferred = False
        self._layout = layout
        self._link = link
        self._parameters = parameters
        self._group_spans_replicas = group_spans_replicas
        self._is_first = layout.replica.position == 0 and not (group_spans_replicas and layout.index)
        """Whether this is the first process of its process group. Libraries write their files only there."""
        self._weights = _WatchedWeights()
        self._last_sent: tuple[int, Save | None] | None = None
        weakref.finalize(self, self._weights.release).atexit = False

    def send(self) -> None:
        """Let the replicas try in turn until one has succeeded. The others wait, since that one may be pre-empted."""
        if not self._link.has_periodic_checkpoints or self._layout.job_per_shard:
            return
        worker = self._link.worker
        offer = _Offer.READY if worker is not None and self._is_first and self._has_new_model(worker) else _Offer.NONE
        while (sender := self._layout.replica.leader_value(worker and _next_sender(worker, offer))) is not None:
            is_sender = sender == self._layout.index
            if worker is not None and not is_sender:
                worker.kvstore.checkpoints.steps.forget_final()
            # A script's way to save may have collectives over the whole process group.
            if is_sender or self._group_spans_replicas:
                offer = _Offer.SENT if self._save_and_send(worker if is_sender else None) else _Offer.NONE

    def close(self) -> None:
        self._weights.release()
        self.save = self._last_sent = None

    def _has_new_model(self, worker: Worker) -> bool:
        """Frameworks call `finish` several times with the same model, which is sent once."""
        current = worker.kvstore.round, self.save
        if self.is_deferred or (current == self._last_sent and not self._weights.have_changed()):
            return False
        self._last_sent = current
        self._weights.watch(self._parameters.tensors | shared_buffers(self._parameters))
        return True

    def _save_and_send(self, sender: Worker | None) -> bool:
        """Return whether the servers have got the model from this process."""
        manifest, folder = Manifest(2), ""
        with ExitStack() as stack:
            try:
                make_folder = partial(tempfile.TemporaryDirectory, prefix="gradkv-model-", ignore_cleanup_errors=True)
                replica = self._layout.replica
                folder = replica.run_on_all_ranks(lambda: stack.enter_context(make_folder()))[replica.position]
                manifest.source = (self.save or self.save_by_default)(folder)
                if not any(map(Path.is_file, Path(folder).rglob("*"))):
                    raise FileNotFoundError("no file was written there")
            except Exception as error:
                manifest.problem = f"worker {self._layout.index} could not save it under TMPDIR: {error!r:.400}"
            if sender is None:
                return False
            try:
                sender.kvstore.checkpoints.steps.write_final(Path(folder), manifest, self._weights.have_changed)
            except Exception as error:
                manifest.problem = str(error)
        if manifest.problem:
            log.warning("the model was not sent to the first machine for `gradkv export`: %s", manifest.problem)
        return not manifest.problem

    def save_by_default(self, folder: str) -> str:
        """Save the model without any help from the script; see `Save`."""
        if (model := pretrained_model(self._parameters)) is not None:
            save_pretrained(model, folder, self._is_first)
            return "the files of model.save_pretrained"
        modified = self._link.run(lambda worker: worker.untrained.frozen.modified.find())
        save_trained(self._parameters, self._layout.replica.leader_value(modified), folder, self._is_first)
        return "its state dict, without the frozen parameters that training has not changed"


def _next_sender(worker: Worker, offer: _Offer) -> int | None:
    try:
        offers = worker.kvstore.group_at_round().all_gather(offer, "sending the final model", _Offer)
    except KVStoreError as error:
        log.warning("the first machine may lack the model for `gradkv export`: %s", error)
        return None
    if _Offer.SENT in offers.values():
        return None
    return min((rank for rank in offers if offers[rank] is _Offer.READY), default=None)


class _WatchedWeights:
    """Tells whether the script has changed the weights since they were sent. A cast or a move is no change."""

    def __init__(self) -> None:
        self.watch({})

    def watch(self, tensors: Mapping[str, Tensor]) -> None:
        self._tensors = {name: tensor for name, tensor in tensors.items() if tensor.is_floating_point()}
        self._dtypes = {name: tensor.dtype for name, tensor in self._tensors.items()}
        self._initial = self._fingerprints()
        self._have_changed = False

    def have_changed(self) -> bool:
        for name, current in self._fingerprints().items():
            initial, dtypes = self._initial.get(name, current), {self._dtypes[name], self._tensors[name].dtype}
            tolerance = max(map(rounding_of, dtypes)) if len(dtypes) > 1 else ROUNDING
            if current.shape != initial.shape or (current - initial).norm() > 2 * tolerance * initial.norm():
                return True
        return self._have_changed

    def release(self) -> None:
        """Compare for the last time, so that the model can be freed."""
        self._have_changed, self._tensors = self.have_changed(), {}

    def _fingerprints(self) -> dict[str, Tensor]:
        with suppress(RuntimeError):  # the device is out of memory, or the script has freed the tensors
            return {name: value.clone() for name, value in on_host(fingerprints(self._tensors).items())}
        return {}
