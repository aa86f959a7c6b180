"""`FinalModel`: at the end of `finish`, one replica uploads the model to the first machine, for `gradkv export`."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum
from functools import partial
from pathlib import Path
from typing import TypeAlias

from kvstore.bindings.torch.local_steps.checkpoint.floor import Contents, as_files, floor_contents, gather_untrained
from kvstore.bindings.torch.local_steps.checkpoint.model_files import (
    pretrained_model,
    save_pretrained,
    save_trained,
    saves_frozen_base,
)
from kvstore.bindings.torch.local_steps.checkpoint.overrides import is_overridden
from kvstore.bindings.torch.local_steps.checkpoint.script_saves import ScriptSaves
from kvstore.bindings.torch.local_steps.checkpoint.watched_weights import WatchedWeights, changing_tensors
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.steps import ReplicaSteps
from kvstore.bindings.torch.local_steps.worker.worker import Worker
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.checkpoint.final import TRAINED, Manifest
from kvstore.checkpoint.final_files import FileChangedError, Files, as_they_are_now, files_on_disk, stamps_in
from kvstore.distributed.checkpoint.final_upload import FinalUpload
from kvstore.errors import KVStoreError

log = logging.getLogger("kvstore")

Save: TypeAlias = Callable[[str], str]
"""Writes the model into a folder, and returns the words with which `gradkv export` describes the files."""

_OF_SCRIPT = "the files that the script has saved with its own method"
_NOT_SENT = "the model was not sent to the first machine for `gradkv export`: %s"
_MAX_RETRIES = 2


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
    """Uploads the floor and then the final files; see `kvstore.checkpoint.final`.

    Every process must make the same calls. Failures are logged and not raised, because the script has yet to save its
    own copy. The final files come from the first of these that exists:

    1. `registered`, the function that the script has passed to `register_export`.
    2. `script_saves`, if a method that the script has overridden has saved these very weights.
    3. `framework_save`.
    4. `save_by_default`.

    Attributes:
        is_deferred: the framework has yet to choose its final weights, so this replica sends only the floor.
        weights: those of the last upload. They outlive this object, and have to be closed separately.
    """

    def __init__(
        self, layout: Layout, link: WorkerLink, parameters: Parameters, steps: ReplicaSteps, group_spans_replicas: bool
    ) -> None:
        self.registered: Save | None = None
        self.framework_save: Save | None = None
        self.is_deferred = False
        self._layout = layout
        self._link = link
        self._parameters = parameters
        self._steps = steps
        self._group_spans_replicas = group_spans_replicas
        self._is_first = layout.replica.position == 0 and not (group_spans_replicas and layout.index)
        """Whether this is the first process of its process group. Libraries write their files only there."""

        self._floor_steps: int | None = None
        """The steps that this process had taken at the last `send`."""
        self._last_sent: tuple[int, Save | None] | None = None
        self._is_uploader = False
        """Whether this worker was the last one to be elected. Only that one uploads the files of `script_saves`."""
        self.script_saves = ScriptSaves(parameters, self._is_first, after_save=self._send_script_files)
        self.weights = WatchedWeights()

    @property
    def is_enabled(self) -> bool:
        """Whether the job keeps a final model. With a job for each shard, no server has whole tensors."""
        return self._link.has_periodic_checkpoints and not self._layout.job_per_shard

    @property
    def is_finished(self) -> bool:
        """Whether `finish` has merged the replicas, and this process has taken no step since."""
        return self._steps.steps_taken == self._floor_steps

    def send(self) -> None:
        """Upload whatever the first machine lacks of the present model. Frameworks call it several times."""
        has_trained = not self.is_finished
        self._floor_steps = self._steps.steps_taken
        if not self.is_enabled:
            return

        if has_trained:
            self._last_sent = None
        model = pretrained_model(self._parameters)
        if model is not None and is_overridden(model, "save_pretrained"):
            self.script_saves.watch(model, "save_pretrained")
        self._upload_in_turn(self._send_floor, is_needed=has_trained, needs_whole_group=False)

        # A script's way to save may have collectives over the whole process group.
        self._upload_in_turn(self._send_final_files, self._has_new_model(), self._group_spans_replicas)

    def save_by_default(self, folder: str) -> str:
        """Save the model without any help from the script; see `Save`."""
        if (model := pretrained_model(self._parameters)) is not None:
            save_pretrained(model, folder, self._is_first)
            return "the files of model.save_pretrained"
        save_trained(self._parameters, self._modified_frozen(), folder, self._is_first)
        return "its state dict, without the frozen parameters that training has not changed"

    def close(self) -> None:
        self.script_saves.close()
        self.registered = self.framework_save = self._last_sent = None

    def _upload_in_turn(
        self, upload: Callable[[Worker | None], bool], is_needed: bool, needs_whole_group: bool
    ) -> None:
        """Let the replicas try `upload` in turn until one has succeeded. The others wait, as that one may be lost.

        All processes of that replica call `upload`, which gets the worker in the one that sends, and None elsewhere.
        """
        # Only a replica's leader has a worker, and so a connection to the servers.
        worker = self._link.worker
        offer = _Offer.READY if worker is not None and self._is_first and is_needed else _Offer.NONE

        while (sender := self._layout.replica.leader_value(worker and _next_sender(worker, offer))) is not None:
            is_sender = sender == self._layout.index
            self._is_uploader = is_sender and worker is not None
            if worker is not None and not is_sender:
                with suppress(KVStoreError), worker.kvstore.checkpoints.steps.final_upload() as final_upload:
                    final_upload.forget()
            if is_sender or needs_whole_group:
                offer = _Offer.SENT if upload(worker if is_sender else None) else _Offer.NONE

    def _send_floor(self, sender: Worker | None) -> bool:
        """Upload the floor, and return whether it is complete.

        The first pass leaves out frozen parameters. It takes one request, so a model exists while the second one lasts.
        """
        sent: dict[str, set[str]] | None = None
        for is_first_pass in (True, False):
            earlier = sent
            sent = None
            with _logging_failure():
                contents = self._floor_contents(is_first_pass)
                names = {path: set(tensors) for path, tensors in contents.items() if not isinstance(tensors, str)}
                if names != earlier:
                    gather_untrained(contents, self._parameters, sender is not None)
                    # The followers must learn of a failure, or they would skip a gather that the leader repeats.
                    self._layout.replica.run_on_all_ranks(partial(self._upload_floor, sender, contents))
                sent = names
        return sent is not None

    def _floor_contents(self, is_first_pass: bool) -> Contents:
        if not is_first_pass:
            # A script that chooses its files may leave out a frozen base, which could take hours to send.
            with_frozen = self.registered is None and not self.script_saves.has_overrides
            return floor_contents(self._parameters, with_frozen, self._modified_frozen())
        try:
            return floor_contents(self._parameters, with_frozen=False)
        except Exception:  # the second pass reports it
            return {TRAINED: dict(self._parameters.tensors)}

    def _upload_floor(self, sender: Worker | None, contents: Contents) -> None:
        if sender is None:
            return
        source = ", ".join(path for path in contents if path.endswith((".safetensors", "config.json")))
        steps = sender.kvstore.checkpoints.steps
        values = steps.global_weights()
        with steps.final_upload() as upload:
            upload.send(values, as_files(contents, self._parameters, values), Manifest(3, source=source, is_floor=True))

    def _modified_frozen(self) -> list[str]:
        """Return the frozen parameters that training has changed. All processes of the replica call it."""
        modified = self._link.run(lambda worker: list(worker.untrained.frozen.modified.find()))
        return list(self._layout.replica.leader_value(modified))

    def _has_new_model(self) -> bool:
        """Return whether this worker has other final files than it had at the last call."""
        worker = self._link.worker
        if worker is None or not self._is_first or self.is_deferred:
            return False

        # In place of the script's override, the library would send a frozen base.
        uses_override = self.registered is None and self.script_saves.has_overrides
        if uses_override and saves_frozen_base(self._parameters) and not self.script_saves.files_of_present_model():
            return False

        current = worker.kvstore.round, self.registered or self.framework_save
        if current == self._last_sent and not self.weights.have_changed():
            return False
        self._last_sent = current
        self._watch_weights()
        return True

    def _watch_weights(self) -> None:
        module = self._parameters.module
        self.weights.watch(changing_tensors(self._parameters), owner=self if module is None else module)

    def _send_final_files(self, sender: Worker | None) -> bool:
        """Save the model under TMPDIR, unless the script has saved it. Return whether `sender` has uploaded it."""
        replica = self._layout.replica
        with ExitStack() as stack, _logging_failure(sender):
            files = self.script_saves.files_of_present_model()
            source = _OF_SCRIPT
            if not replica.leader_value(bool(files) and self.registered is None):
                try:
                    make = partial(tempfile.TemporaryDirectory, prefix="gradkv-model-", ignore_cleanup_errors=True)
                    folder = replica.run_on_all_ranks(lambda: stack.enter_context(make()))[replica.position]
                    source = (self.registered or self.framework_save or self.save_by_default)(folder)
                    files = files_on_disk(Path(folder), stamps_in(Path(folder)))
                    if sender is not None and not files:
                        raise FileNotFoundError("no file was written there")
                except Exception as error:
                    text = f"worker {self._layout.index} could not save it under TMPDIR: {error!r:.400}"
                    raise KVStoreError(text) from error

            if sender is not None:
                self._upload_final_files(sender, files, source)
                return True
        return False

    def _upload_final_files(self, sender: Worker, files: Files, source: str) -> None:
        steps = sender.kvstore.checkpoints.steps
        values = steps.global_weights()
        with steps.final_upload() as upload:
            upload.send(values, files, Manifest(3, source=source))
            upload.before_leaving(partial(_report_change, self.weights))

    def _send_script_files(self, files: Files) -> None:
        """Upload what an override has saved, if the run is over. The other workers take no part in this upload."""
        worker = self._link.worker
        is_over = self.is_finished and not self.is_deferred
        if worker is None or not (is_over and self._is_uploader) or self.registered is not None:
            return

        self._watch_weights()
        if self._layout.replica.size == 1 and not self._group_spans_replicas:
            with _logging_failure(worker):
                _send_as_they_are(files, partial(self._upload_final_files, worker, source=_OF_SCRIPT))
        else:
            # The other processes may wait in a collective, which would time out during a long upload.
            with _logging_failure(), worker.kvstore.checkpoints.steps.final_upload() as upload:
                upload.before_leaving(partial(_send_late, files))


@contextmanager
def _logging_failure(sender: Worker | None = None) -> Iterator[None]:
    """Turn an exception into a warning. With a `sender`, `gradkv export` will show it too."""
    try:
        yield
    except Exception as error:
        problem = str(error) if isinstance(error, KVStoreError | OSError) else f"{error!r:.400}"
        log.warning(_NOT_SENT, problem)
        if sender is not None:
            with suppress(KVStoreError), sender.kvstore.checkpoints.steps.final_upload() as upload:
                upload.report_problem(problem)


def _send_as_they_are(files: Files, send: Callable[[Files], None]) -> None:
    """Upload the script's files, which it may have written again since, as may a worker that shares its folder."""
    for _ in range(_MAX_RETRIES):
        with suppress(FileChangedError, ValueError):  # a file that is being written may lack its header
            return send(as_they_are_now(files))
    return send(as_they_are_now(files))


def _send_late(files: Files, upload: FinalUpload) -> None:
    try:
        _send_as_they_are(files, lambda current: upload.send({}, current, Manifest(3, source=_OF_SCRIPT)))
    except (KVStoreError, OSError, ValueError) as error:
        log.warning(_NOT_SENT, error)
        with suppress(KVStoreError):
            upload.report_problem(str(error))


def _report_change(weights: WatchedWeights, upload: FinalUpload) -> None:
    if weights.have_changed():
        with suppress(KVStoreError):  # the script has succeeded all the same
            upload.report_problem(
                "the script has changed the weights after the end of training, without calling local.finish() again"
            )


def _next_sender(worker: Worker, offer: _Offer) -> int | None:
    try:
        offers = worker.kvstore.group_at_round().all_gather(offer, "sending the final model", _Offer)
    except KVStoreError as error:
        log.warning("the first machine may lack the model for `gradkv export`: %s", error)
        return None
    if _Offer.SENT in offers.values():
        return None
    return min((rank for rank in offers if offers[rank] is _Offer.READY), default=None)
