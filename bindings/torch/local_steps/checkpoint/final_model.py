"""`FinalModel`: at the end of `finish`, one replica uploads the model to the first machine, for `gradkv export`."""

from __future__ import annotations

import logging
import os
import tempfile
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

from kvstore.bindings.torch.edits.fingerprints import ROUNDING, fingerprints
from kvstore.bindings.torch.edits.frozen import rounding_of
from kvstore.bindings.torch.internals import around_save
from kvstore.bindings.torch.local_steps.checkpoint.floor import Contents, as_files, floor_contents, gather_untrained
from kvstore.bindings.torch.local_steps.checkpoint.model_files import pretrained_model, save_pretrained, save_trained
from kvstore.bindings.torch.local_steps.checkpoint.overrides import call_and_record, is_overridden
from kvstore.bindings.torch.local_steps.checkpoint.per_process import shared_buffers
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.steps import ReplicaSteps
from kvstore.bindings.torch.local_steps.worker.worker import Worker
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.bindings.torch.patches import Patches
from kvstore.checkpoint.final import TRAINED, Manifest
from kvstore.checkpoint.final_files import Files, files_on_disk, stamps_in
from kvstore.distributed.checkpoint.final_upload import FinalUpload
from kvstore.errors import KVStoreError
from kvstore.values.buckets import on_host
from torch import Tensor

log = logging.getLogger("kvstore")

Save: TypeAlias = Callable[[str], str]
"""Writes the model into a folder, and returns the words with which `gradkv export` describes the files."""

_OF_SCRIPT = "the files that the script has saved with its own method"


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
    2. The script's last call of a save method that it has overridden; see `watch`.
    3. `framework_save`.
    4. `save_by_default`.

    Attributes:
        is_deferred: the framework has yet to choose its final weights, so this replica sends only the floor.
        tokenizer_files: returns the files that are added to those of the script's own `model.save_pretrained`.
        weights: those of the last upload. They outlive this object, and have to be closed separately.
    """

    def __init__(
        self, layout: Layout, link: WorkerLink, parameters: Parameters, steps: ReplicaSteps, group_spans_replicas: bool
    ) -> None:
        self.registered: Save | None = None
        self.framework_save: Save | None = None
        self.tokenizer_files: Callable[[], Files] = dict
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
        """Whether this worker was the last one to be elected. Only that one uploads the files of `watch`."""
        self._script_files: Files = {}
        self._is_recording = False
        self._patches = Patches()
        self._watched: set[tuple[int, str]] = set()
        self.weights = _WatchedWeights()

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
            self._script_files = {}
            self._last_sent = None
        self._upload_in_turn(self._send_floor, is_needed=has_trained, needs_whole_group=False)

        model = pretrained_model(self._parameters)
        if model is not None and is_overridden(model, "save_pretrained"):
            self.watch(model, "save_pretrained")

        # A script's way to save may have collectives over the whole process group.
        self._upload_in_turn(self._send_final_files, self._has_new_model(), self._group_spans_replicas)

    def watch(self, owner: Any, name: str, default_folder: Callable[[], str] | None = None) -> None:
        """Export the files that a save method writes, whenever the script calls it after the last round.

        The folder is the method's first argument. A trainer has a `default_folder` too, and saves its own tokenizer.
        """
        # A script may keep its model but delete its trainer, whose optimizer then has to be freed.
        final_model = weakref.ref(self)

        def save(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            folder = args[0] if args else kwargs.get("output_dir", kwargs.get("save_directory"))
            if folder is None and default_folder is not None:
                folder = default_folder()

            call = partial(method, *args, **kwargs)
            if (this := final_model()) is None or not isinstance(folder, str | os.PathLike):
                return call()
            return this._record_save(Path(folder), call, adds_tokenizer=default_folder is None)

        if self._is_first and (id(owner), name) not in self._watched:
            self._watched.add((id(owner), name))
            around_save(self._patches, owner, name, save)

    def save_by_default(self, folder: str) -> str:
        """Save the model without any help from the script; see `Save`."""
        if (model := pretrained_model(self._parameters)) is not None:
            save_pretrained(model, folder, self._is_first)
            return "the files of model.save_pretrained"
        save_trained(self._parameters, self._modified_frozen(), folder, self._is_first)
        return "its state dict, without the frozen parameters that training has not changed"

    def close(self) -> None:
        self._patches.close()
        self.registered = self.framework_save = self._last_sent = None
        self.tokenizer_files = dict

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
        is_complete = False
        for with_frozen in (False, True):
            is_complete = False
            with _logging_failure():
                contents = self._floor_contents(with_frozen)
                names = {path: set(tensors) for path, tensors in contents.items() if not isinstance(tensors, str)}
                if names != sent:
                    gather_untrained(contents, self._parameters, sender is not None)

                # The followers must learn of a failed upload, or they would skip a gather that the leader repeats.
                sent, is_new = None, names != sent
                self._layout.replica.run_on_all_ranks(partial(self._upload_floor, sender if is_new else None, contents))
                sent, is_complete = names, True
        return is_complete

    def _floor_contents(self, with_frozen: bool) -> Contents:
        if with_frozen:
            return floor_contents(self._parameters, with_frozen, self._modified_frozen())
        try:
            return floor_contents(self._parameters, with_frozen)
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

        current = worker.kvstore.round, self.registered or self.framework_save
        if self.weights.have_changed():
            self._script_files = {}
        elif current == self._last_sent:
            return False
        self._last_sent = current
        self._watch_weights()
        return True

    def _watch_weights(self) -> None:
        module = self._parameters.module
        tensors = self._parameters.tensors | shared_buffers(self._parameters)
        self.weights.watch(tensors, owner=self if module is None else module)

    def _send_final_files(self, sender: Worker | None) -> bool:
        """Save the model under TMPDIR, unless the script has saved it. Return whether `sender` has uploaded it."""
        replica = self._layout.replica
        with ExitStack() as stack, _logging_failure(sender):
            files, source = self._script_files, _OF_SCRIPT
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

    def _record_save(self, folder: Path, call: Callable[[], Any], adds_tokenizer: bool) -> Any:
        """Make the script's call of a watched method, and export its files if they are those of the final model."""
        if self._is_recording or not self.is_finished or self.registered is not None:
            return call()

        self._is_recording = True  # one watched method may call another
        try:
            result, files = call_and_record(folder, call)
        finally:
            self._is_recording = False

        if files:
            with _logging_failure():
                self._adopt_script_files({**(self.tokenizer_files() if adds_tokenizer else {}), **files})
        return result

    def _adopt_script_files(self, files: Files) -> None:
        """Make the files of a watched method the final ones. The other workers take no part in this upload."""
        self._script_files = files
        self._watch_weights()
        worker = self._link.worker
        if self.is_deferred or worker is None or not self._is_uploader:
            return

        if self._layout.replica.size == 1 and not self._group_spans_replicas:
            with _logging_failure(worker):
                self._upload_final_files(worker, files, _OF_SCRIPT)
        else:
            # The other processes may wait in a collective, which would time out during a long upload.
            with worker.kvstore.checkpoints.steps.final_upload() as upload:
                upload.before_leaving(partial(_send_late, files))


@contextmanager
def _logging_failure(sender: Worker | None = None) -> Iterator[None]:
    """Turn an exception into a warning. With a `sender`, `gradkv export` will show it too."""
    try:
        yield
    except Exception as error:
        problem = str(error) if isinstance(error, KVStoreError | OSError) else f"{error!r:.400}"
        log.warning("the model was not sent to the first machine for `gradkv export`: %s", problem)
        if sender is not None:
            with suppress(KVStoreError), sender.kvstore.checkpoints.steps.final_upload() as upload:
                upload.report_problem(problem)


def _send_late(files: Files, upload: FinalUpload) -> None:
    with _logging_failure():
        upload.send({}, files, Manifest(3, source=_OF_SCRIPT))


def _report_change(weights: _WatchedWeights, upload: FinalUpload) -> None:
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


class _WatchedWeights:
    """Tells whether the script has changed the weights since they were sent. A cast or a move is no change."""

    def __init__(self) -> None:
        self._tensors: dict[str, Tensor] = {}
        self._have_changed = False
        self._finalizer: weakref.finalize[[], object] | None = None

    def watch(self, tensors: Mapping[str, Tensor], owner: object) -> None:
        """Hold the tensors for as long as their `owner` lives: a script may delete its Trainer, and keep its model."""
        if self._finalizer is not None:
            self._finalizer.detach()
        self._finalizer = weakref.finalize(owner, self.close)
        self._finalizer.atexit = False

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

    def close(self) -> None:
        """Compare for the last time, so that the model can be freed."""
        self._have_changed, self._tensors = self.have_changed(), {}

    def _fingerprints(self) -> dict[str, Tensor]:
        with suppress(RuntimeError):  # the device is out of memory, or the script has freed the tensors
            return {name: value.clone() for name, value in on_host(fingerprints(self._tensors).items())}
        return {}
