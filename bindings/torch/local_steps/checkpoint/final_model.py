"""`FinalModelUploader`: after `finish`, one replica uploads the model to the first machine, for `gradkv export`."""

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
from kvstore.bindings.torch.local_steps.worker.worker import LocalStepsWorker
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.checkpoint.final import TRAINED, Manifest
from kvstore.checkpoint.final_files import FileChangedError, Files, files_on_disk, stamps_in, with_current_spans
from kvstore.distributed.checkpoint.final_upload import FinalUpload
from kvstore.errors import KVStoreError

log = logging.getLogger("kvstore")

Save: TypeAlias = Callable[[str], str]
"""Writes the model into a folder, and returns the words with which `gradkv export` describes the files."""

_OF_SCRIPT = "the files that the script has saved with its own method"
"""The description that `gradkv export` gives of files that the script's own save method has written."""
_NOT_SENT = "the model was not sent to the first machine for `gradkv export`: %s"
_MAX_RETRIES = 2
"""How often an upload is repeated because the script's files changed while they were read."""


def registered_save(save: Callable[[str], object]) -> Save:
    """Wrap the argument of `register_export` as a `Save`. Raises `ParameterError` if it is not callable."""
    if not callable(save):
        raise refused("save", repr(save), "a function that writes the model into the folder that it is given")

    def save_and_describe(folder: str) -> str:
        """Call the script's function on `folder`, and return the fixed description of its files."""
        save(folder)
        return "the files that the script has chosen with register_export"

    return save_and_describe


class _Offer(Enum):
    """A worker's state in the election of the uploader: it cannot upload, is ready to, or has succeeded."""

    NONE = 0
    READY = 1
    SENT = 2


class FinalModelUploader:
    """Uploads the trained model to the first machine for `gradkv export`: first the floor, then the final files.

    The *floor* is the weights and configuration, sent from memory; see `kvstore.checkpoint.final`. Every process must
    make the same calls. Failures are logged and not raised, because the script has yet to save its own copy. The final
    files come from the first of these that exists:

    1. `registered`, the function that the script has passed to `register_export`.
    2. `script_saves`, if a method that the script has overridden has saved these very weights.
    3. `framework_save`.
    4. `save_by_default`.

    Attributes:
        is_deferred: Whether the framework has yet to choose its final weights, so that this replica sends only the
            floor.
        weights: Watches the weights of the last upload. It outlives this object, and has to be closed separately.
    """

    def __init__(
        self, layout: Layout, link: WorkerLink, parameters: Parameters, steps: ReplicaSteps, group_spans_replicas: bool
    ) -> None:
        """Start with no save function and nothing uploaded. No save method is watched until `send`."""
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

        # The round and the save function of the last final files.
        self._last_sent: tuple[int, Save | None] | None = None
        self._is_uploader = False
        """Whether this worker was the last one to be elected. Only that worker uploads the files of `script_saves`."""
        self.script_saves = ScriptSaves(parameters, self._is_first, after_save=self._send_script_files)
        self.weights = WatchedWeights()

    @property
    def is_enabled(self) -> bool:
        """Whether the job keeps a final model: it has periodic checkpoints, and is not one job for each shard.

        With a job for each shard, no server has whole tensors.
        """
        return self._link.has_periodic_checkpoints and not self._layout.job_per_shard

    @property
    def is_finished(self) -> bool:
        """Whether `finish` has merged the replicas, and this process has taken no step since.

        It compares this process's own steps with their count at the last `send`, and is False before the first.
        """
        return self._steps.steps_taken == self._floor_steps

    def send(self) -> None:
        """Upload the floor if the model has trained since the last call, and the final files if they have changed.

        Every process must call this, and frameworks call it several times. It uploads nothing unless `is_enabled`.
        """
        has_trained = not self.is_finished
        self._floor_steps = self._steps.steps_taken
        if not self.is_enabled:
            return

        # New training outdates the earlier final files. If the script has overridden `save_pretrained`, record its
        # calls.
        if has_trained:
            self._last_sent = None
        model = pretrained_model(self._parameters)
        if model is not None and is_overridden(model, "save_pretrained"):
            self.script_saves.watch(model, "save_pretrained")

        # The floor is sent first, so that a model exists even if the final files fail.
        self._upload_in_turn(self._send_floor, is_needed=has_trained, needs_whole_group=False)

        # A script's way to save may have collectives over the whole process group.
        self._upload_in_turn(self._send_final_files, self._has_new_model(), self._group_spans_replicas)

    def save_by_default(self, folder: str) -> str:
        """Save the model into `folder` with `save_pretrained` if it has that, or else as its trained state dict.

        All processes that hold shards must call this. It returns the description of the files, as a `Save` does.
        """
        if (model := pretrained_model(self._parameters)) is not None:
            save_pretrained(model, folder, self._is_first)
            return "the files of model.save_pretrained"
        save_trained(self._parameters, self._modified_frozen(), folder, self._is_first)
        return "its state dict, without the frozen parameters that training has not changed"

    def close(self) -> None:
        """Stop watching the script's save methods, and drop the save functions."""
        self.script_saves.close()
        self.registered = self.framework_save = self._last_sent = None

    def _upload_in_turn(
        self, upload: Callable[[LocalStepsWorker | None], bool], is_needed: bool, needs_whole_group: bool
    ) -> None:
        """Elect one replica at a time to run `upload`, until one has succeeded or none is left.

        The others wait, since the elected replica may be lost. Every process must call this.

        Args:
            upload: Called in all processes of the elected replica, with the worker in the process that sends and None
                elsewhere. It returns whether it has succeeded.
            is_needed: Whether this worker has something to upload.
            needs_whole_group: Whether the other replicas must call `upload` too, with None, because it has collectives.
        """
        # Only a replica's leader has a worker, and so a connection to the servers.
        worker = self._link.worker
        offer = _Offer.READY if worker is not None and self._is_first and is_needed else _Offer.NONE

        # Each pass elects the lowest ready rank. A replica that fails withdraws its offer, so the next one is tried.
        while (sender_index := self._layout.replica.leader_value(worker and _next_sender(worker, offer))) is not None:
            is_sender = sender_index == self._layout.index
            self._is_uploader = is_sender and worker is not None
            if worker is not None and not is_sender:
                with suppress(KVStoreError), worker.kvstore.checkpoints.steps.final_upload() as final_upload:
                    final_upload.forget()
            if is_sender or needs_whole_group:
                offer = _Offer.SENT if upload(worker if is_sender else None) else _Offer.NONE

    def _send_floor(self, sender: LocalStepsWorker | None) -> bool:
        """Upload the floor through `sender` in up to two passes, and return whether it is complete.

        The first pass leaves out frozen parameters. It takes one request, so a model exists while the second pass
        lasts. The second is skipped if it has the same tensors. Failures are logged. Every process of the replica must
        call this.
        """
        # `sent_names` has the tensor names by file after a successful pass, and is None after a failed one.
        sent_names: dict[str, set[str]] | None = None
        for is_first_pass in (True, False):
            earlier_names = sent_names
            sent_names = None
            with _logging_failure():
                contents = self._floor_contents(is_first_pass)
                names = {path: set(tensors) for path, tensors in contents.items() if not isinstance(tensors, str)}
                if names != earlier_names:
                    gather_untrained(contents, self._parameters, sender is not None)
                    # The followers must learn of a failure, or they would skip a gather that the leader repeats.
                    self._layout.replica.run_on_all_ranks(partial(self._upload_floor, sender, contents))
                sent_names = names

        return sent_names is not None

    def _floor_contents(self, is_first_pass: bool) -> Contents:
        """Return the floor's files for the first pass, without frozen parameters, or for the second pass.

        The second pass has the modified frozen parameters, and all others too unless the script chooses its own files.
        If the first pass fails, it falls back to the trained tensors alone.
        """
        if not is_first_pass:
            # A script that chooses its files may leave out a frozen base, which could take hours to send.
            with_frozen = self.registered is None and not self.script_saves.has_overrides
            return floor_contents(self._parameters, with_frozen, self._modified_frozen())

        try:
            return floor_contents(self._parameters, with_frozen=False)
        except Exception:  # The second pass reports the error.
            return {TRAINED: dict(self._parameters.tensors)}

    def _upload_floor(self, sender: LocalStepsWorker | None, contents: Contents) -> None:
        """Upload `contents` as the floor, with the trained tensors from the global weights, if `sender` is a worker."""
        if sender is None:
            return

        # The description lists the weight and configuration files. The manifest's first argument is its format version.
        source = ", ".join(path for path in contents if path.endswith((".safetensors", "config.json")))
        checkpoints = sender.kvstore.checkpoints.steps
        global_weights = checkpoints.global_weights()
        with checkpoints.final_upload() as upload:
            upload.send(
                global_weights,
                as_files(contents, self._parameters, global_weights),
                Manifest(3, source=source, is_floor=True),
            )

    def _modified_frozen(self) -> list[str]:
        """Return the names of the frozen parameters that training has changed. The whole replica must call this."""
        modified = self._link.run(lambda worker: list(worker.untrained.frozen.modified.find()))
        return list(self._layout.replica.leader_value(modified))

    def _has_new_model(self) -> bool:
        """Return whether this worker has new final files to upload, and if so remember them as sent.

        They are new if the round, the save function or the weights have changed since the last True result. It is
        always False in a process that does not write files, and while `is_deferred`.
        """
        worker = self._link.worker
        if worker is None or not self._is_first or self.is_deferred:
            return False

        # In place of the script's override, the library would send a frozen base.
        uses_override = self.registered is None and self.script_saves.has_overrides
        if uses_override and saves_frozen_base(self._parameters) and not self.script_saves.files_of_present_model():
            return False

        # The upload is repeated only for another round, another save function, or weights that the script has changed.
        current = worker.kvstore.round, self.registered or self.framework_save
        if current == self._last_sent and not self.weights.have_changed():
            return False
        self._last_sent = current
        self._watch_weights()
        return True

    def _watch_weights(self) -> None:
        """Fingerprint the current weights in `weights`, which holds them for as long as the model lives."""
        module = self._parameters.module
        self.weights.watch(changing_tensors(self._parameters), owner=self if module is None else module)

    def _send_final_files(self, sender: LocalStepsWorker | None) -> bool:
        """Save the model under TMPDIR, unless the script has saved it, and upload the files through `sender`.

        Returns:
            Whether this process has uploaded them. It is False without a `sender`, and after a failure, which is
            logged.
        """
        replica = self._layout.replica
        with ExitStack() as stack, _logging_failure(sender):
            files = self.script_saves.files_of_present_model()
            source = _OF_SCRIPT

            # The leader decides for all processes whether the script's files serve. Otherwise each saves into a
            # temporary folder, which lives until the upload has ended.
            if not replica.leader_value(bool(files) and self.registered is None):
                try:
                    make_folder = partial(
                        tempfile.TemporaryDirectory, prefix="gradkv-model-", ignore_cleanup_errors=True
                    )
                    folder = replica.run_on_all_ranks(lambda: stack.enter_context(make_folder()))[replica.position]
                    source = (self.registered or self.framework_save or self.save_by_default)(folder)
                    files = files_on_disk(Path(folder), stamps_in(Path(folder)))
                    if sender is not None and not files:
                        raise FileNotFoundError("no file was written there")
                except Exception as error:
                    message = f"worker {self._layout.index} could not save it under TMPDIR: {error!r:.400}"
                    raise KVStoreError(message) from error

            if sender is not None:
                self._upload_final_files(sender, files, source)
                return True
        return False

    def _upload_final_files(self, sender: LocalStepsWorker, files: Files, source: str) -> None:
        """Upload `files` as the final model, and check at exit whether the script has changed the weights since.

        `source` describes the files for `gradkv export`.
        """
        checkpoints = sender.kvstore.checkpoints.steps
        global_weights = checkpoints.global_weights()
        with checkpoints.final_upload() as upload:
            upload.send(global_weights, files, Manifest(3, source=source))
            upload.before_leaving(partial(_report_change, self.weights))

    def _send_script_files(self, files: Files) -> None:
        """Upload the `files` that an overridden save method has just written, if the run is over.

        Only the last elected uploader does so, and only without `register_export`. The other workers take no part. If
        other processes could be waiting for this one, the upload is postponed until it leaves the job.
        """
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
def _logging_failure(sender: LocalStepsWorker | None = None) -> Iterator[None]:
    """Suppress an exception and log it as a warning. With a `sender`, also report it for `gradkv export`."""
    try:
        yield
    except Exception as error:
        problem = str(error) if isinstance(error, KVStoreError | OSError) else f"{error!r:.400}"
        log.warning(_NOT_SENT, problem)
        if sender is not None:
            with suppress(KVStoreError), sender.kvstore.checkpoints.steps.final_upload() as upload:
                upload.report_problem(problem)


def _send_as_they_are(files: Files, send: Callable[[Files], None]) -> None:
    """Call `send` with the current contents of `files`, and retry up to `_MAX_RETRIES` times if they change.

    The script, or a worker that shares its folder, may have written the files again.
    """
    for _ in range(_MAX_RETRIES):
        with suppress(FileChangedError, ValueError):  # A file that is being written may lack its header.
            return send(with_current_spans(files))

    # The last attempt lets its error through.
    return send(with_current_spans(files))


def _send_late(files: Files, upload: FinalUpload) -> None:
    """Upload the script's `files` while the worker leaves the job, and log and report a failure."""
    try:
        _send_as_they_are(files, lambda current: upload.send({}, current, Manifest(3, source=_OF_SCRIPT)))
    except (KVStoreError, OSError, ValueError) as error:
        log.warning(_NOT_SENT, error)
        with suppress(KVStoreError):
            upload.report_problem(str(error))


def _report_change(weights: WatchedWeights, upload: FinalUpload) -> None:
    """Report a problem for `gradkv export` if the weights have changed since their upload."""
    if weights.have_changed():
        with suppress(KVStoreError):  # The script has succeeded all the same.
            upload.report_problem(
                "the script has changed the weights after the end of training, without calling local.finish() again"
            )


def _next_sender(worker: LocalStepsWorker, offer: _Offer) -> int | None:
    """Gather the workers' offers, and return the lowest rank that is ready to upload.

    The result is None if a worker has already succeeded, if none is ready, or if the collective fails, which is logged.
    """
    try:
        offers = worker.kvstore.group_at_round().all_gather(offer, "sending the final model", _Offer)
    except KVStoreError as error:
        log.warning("the first machine may lack the model for `gradkv export`: %s", error)
        return None

    if _Offer.SENT in offers.values():
        return None
    return min((rank for rank in offers if offers[rank] is _Offer.READY), default=None)
