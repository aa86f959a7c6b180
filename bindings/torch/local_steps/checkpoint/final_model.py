"""`FinalModelUploader`: after `finish`, one replica uploads the model to the first machine, for `gradkv export`."""

from __future__ import annotations

import filecmp
import logging
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum
from functools import partial
from pathlib import Path

from kvstore.bindings.torch.local_steps.checkpoint.checkpoint_layout import layout_of
from kvstore.bindings.torch.local_steps.checkpoint.floor import Contents, as_files, floor_contents, gather_untrained
from kvstore.bindings.torch.local_steps.checkpoint.model_files import (
    companions_of,
    pretrained_model,
    save_pretrained,
    save_tensors,
    trained_state,
)
from kvstore.bindings.torch.local_steps.checkpoint.verification import complete_files
from kvstore.bindings.torch.local_steps.checkpoint.watched_weights import WatchedWeights, changing_tensors
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.statistics import StepStatistics
from kvstore.bindings.torch.local_steps.worker.worker import LocalStepsWorker
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.checkpoint.final import TRAINED, VERSION, Manifest
from kvstore.checkpoint.final_files import files_on_disk
from kvstore.checkpoint.model_layout import run_number
from kvstore.distributed.checkpoint.final_upload import FinalUpload
from kvstore.errors import KVStoreError

log = logging.getLogger("kvstore")

type Save = Callable[[str], str]
"""Writes the model into a folder, and returns the words with which `gradkv export` describes the files."""

_WEIGHTS = re.compile(r"(adapter_|pytorch_)?model(-.*)?\.(safetensors|bin)")
"""Matches the names of the files in which transformers and PEFT look for a folder's weights."""
_REGISTERED = "registered"
"""The subfolder for the files of `register_export`, if they contain other weights than the library's files."""


def registered_save(save: Callable[[str], object]) -> Callable[[str], object]:
    """Return the argument of `register_export`. Raises `ParameterError` if it is not callable."""
    if not callable(save):
        raise refused("save", repr(save), "a function that writes the model into the folder that it is given")
    return save


class _Offer(Enum):
    """A worker's state in the election of the uploader: it cannot upload, is ready to, or has succeeded."""

    NONE = 0
    READY = 1
    SENT = 2


class FinalModelUploader:
    """Uploads the trained model to the first machine for `gradkv export`: first the floor, then the final files.

    The *floor* is the weights and configuration, sent from memory; see `kvstore.checkpoint.final`. Every process must
    make the same calls. Failures are logged and not raised, because the script has yet to save its own copy. The final
    files are those of `framework_save` or else `save_by_default`, which are verified, and those of `register`.

    Attributes:
        is_deferred: Whether the framework has yet to choose its final weights, so that this replica sends only the
            floor.
        weights: Watches the weights of the last upload. It outlives this object, and has to be closed separately.
    """

    def __init__(self, link: WorkerLink, parameters: Parameters, statistics: StepStatistics) -> None:
        """Start with no save function and nothing uploaded."""
        self._registered: Callable[[str], object] | None = None
        self.framework_save: Save | None = None
        self.is_deferred = False
        self._placement = placement = link.placement
        self._link = link
        self._parameters = parameters
        self._statistics = statistics
        self._is_first = placement.position == 0 and not (placement.group_spans_replicas and placement.index)
        """Whether this is the first process of its process group. Libraries write their files only there."""

        self._floor_steps: int | None = None
        """The steps that this process had taken at the last `send`."""

        self._described: set[str] | None = None
        """The names of the trained tensors when `after_step` last acted, or None if it has not since `send`."""

        # The round and the save functions of the last final files.
        self._last_sent: tuple[int, object, object] | None = None
        self.weights = WatchedWeights()

    @property
    def is_enabled(self) -> bool:
        """Whether the job keeps a final model: it has periodic checkpoints, and is not one job for each shard.

        With a job for each shard, no server has whole tensors.
        """
        return self._link.has_periodic_checkpoints and not self._placement.job_per_shard

    @property
    def is_finished(self) -> bool:
        """Whether `finish` has merged the replicas, and this process has taken no step since.

        It compares this process's own steps with their count at the last `send`, and is False before the first.
        """
        return self._statistics.steps_taken == self._floor_steps

    def register(self, save: Callable[[str], object]) -> None:
        """Add the files that `save` writes to the final ones. Raises `ParameterError` if it is not callable."""
        self._registered = registered_save(save)

    def after_step(self) -> None:
        """Tell the first machine that the model is being trained, and how its checkpoints can be exported.

        A final model that it has stored then no longer passes for the job's result. Only the first worker sends this:
        after its first step, after the first that follows `finish`, and when the trained tensors have changed.
        """
        worker = self._link.worker
        if worker is None or not self.is_enabled or self._parameters.tensors.keys() == self._described:
            return

        self._described = set(self._parameters.tensors)
        store = worker.kvstore
        if store.rank == min(self._link.status.workers, default=store.rank):
            with _logging_failure():
                layout = layout_of(self._parameters, run_number(store.checkpoints.library_state.training_run))
                with store.checkpoints.steps.final_upload() as upload:
                    upload.report_training(layout)

    def send(self) -> None:
        """Upload the floor if the model has trained since the last call, and the final files if they have changed.

        Every process must call this, and frameworks call it several times. It uploads nothing unless `is_enabled`.
        """
        has_trained = not self.is_finished
        self._floor_steps = self._statistics.steps_taken
        self._described = None
        if not self.is_enabled:
            return

        # New training outdates the earlier final files.
        if has_trained:
            self._last_sent = None

        # The floor is sent first, so that a model exists even if the final files fail.
        self._upload_in_turn(self._send_floor, is_needed=has_trained, needs_whole_group=False)

        # The function of `register_export` may have collectives over the whole process group.
        self._upload_in_turn(self._send_final_files, self._has_new_model(), self._placement.group_spans_replicas)

    def save_by_default(self, folder: str, with_frozen: bool = False) -> str:
        """Save the model into `folder` with `save_pretrained` if it has that, or else as its trained state dict.

        In the second case, `with_frozen` also writes the whole state dict to `model.safetensors`. All processes that
        hold shards must call this. It returns the description of the files, as a `Save` does.
        """
        if (model := pretrained_model(self._parameters)) is not None:
            save_pretrained(model, folder, self._is_first)
            return "the files of model.save_pretrained"

        save_tensors(trained_state(self._parameters, self._modified_frozen()), Path(folder, TRAINED), self._is_first)
        if not with_frozen:
            return "its state dict, without the frozen parameters that training has not changed"
        whole = trained_state(self._parameters, self._parameters.frozen)
        save_tensors(whole, Path(folder, "model.safetensors"), self._is_first)
        return f"its state dict in model.safetensors, and without the unchanged frozen parameters in {TRAINED}"

    def close(self) -> None:
        """Drop the save functions."""
        self._registered = self.framework_save = self._last_sent = None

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
        while (sender_index := self._link.replica.leader_value(worker and _next_sender(worker, offer))) is not None:
            is_sender = sender_index == self._placement.index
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
                    self._link.replica.run_on_all_ranks(partial(self._upload_floor, sender, contents))
                sent_names = names

        return sent_names is not None

    def _floor_contents(self, is_first_pass: bool) -> Contents:
        """Return the floor's files for the first pass, without frozen parameters, or for the second pass.

        If the first pass fails, it falls back to the trained tensors alone.
        """
        if not is_first_pass:
            return floor_contents(self._parameters, with_frozen=True, modified=self._modified_frozen())

        try:
            return floor_contents(self._parameters, with_frozen=False)
        except Exception:  # The second pass reports the error.
            return {TRAINED: dict(self._parameters.tensors)}

    def _upload_floor(self, sender: LocalStepsWorker | None, contents: Contents) -> None:
        """Upload `contents` as the floor, with the trained tensors from the global weights, if `sender` is a worker."""
        if sender is None:
            return

        # The description lists the weight and configuration files.
        source = ", ".join(path for path in contents if path.endswith((".safetensors", "config.json")))
        checkpoints = sender.kvstore.checkpoints.steps
        global_weights = checkpoints.global_weights()
        with checkpoints.final_upload() as upload:
            upload.send(
                global_weights,
                as_files(contents, self._parameters, global_weights),
                Manifest(VERSION, source=source, is_floor=True),
            )

    def _modified_frozen(self) -> list[str]:
        """Return the names of the frozen parameters that training has changed. The whole replica must call this."""
        modified = self._link.run(lambda worker: list(worker.untrained.frozen.modified.find()))
        return list(self._link.replica.leader_value(modified))

    def _has_new_model(self) -> bool:
        """Return whether this worker has new final files to upload, and if so remember them as sent.

        They are new if the round, the save function or the weights have changed since the last True result. It is
        always False in a process that does not write files, and while `is_deferred`.
        """
        worker = self._link.worker
        if worker is None or not self._is_first or self.is_deferred:
            return False

        # The upload is repeated only for another round, another save function, or weights that the script has changed.
        current = worker.kvstore.round, self._registered, self.framework_save
        if current == self._last_sent and not self.weights.have_changed():
            return False
        self._last_sent = current

        module = self._parameters.module
        self.weights.watch(changing_tensors(self._parameters), owner=self if module is None else module)
        return True

    def _send_final_files(self, sender: LocalStepsWorker | None) -> bool:
        """Save the model under TMPDIR, verify the files, and upload them through `sender`.

        Returns:
            Whether this process has uploaded them. It is False without a `sender`, and after a failure, which is
            logged.
        """
        replica = self._link.replica
        with ExitStack() as stack, _logging_failure(sender):
            # Each process saves into a temporary folder, which lives until the upload has ended.
            try:
                make_folder = partial(tempfile.TemporaryDirectory, prefix="gradkv-model-", ignore_cleanup_errors=True)
                root = Path(replica.run_on_all_ranks(lambda: stack.enter_context(make_folder()))[replica.position])
                source = self._save(root / "model", root / _REGISTERED, sender is not None)
                files = files_on_disk(root / "model")
            except Exception as error:
                message = f"worker {self._placement.index} could not save it under TMPDIR: {error!r:.400}"
                raise KVStoreError(message) from error

            if sender is not None:
                manifest = Manifest(
                    VERSION, source=source, companions=companions_of(pretrained_model(self._parameters))
                )
                checkpoints = sender.kvstore.checkpoints.steps
                global_weights = checkpoints.global_weights()
                with checkpoints.final_upload() as upload:
                    upload.send(global_weights, files, manifest)
                    upload.before_leaving(partial(_report_change, self.weights))
                return True
        return False

    def _save(self, folder: Path, registered_folder: Path, is_sender: bool) -> str:
        """Write the final files into the new `folder`, and return their description. The whole replica must call this.

        The function of `register_export` gets the new `registered_folder`, whose files the sender then moves.
        """
        replica = self._link.replica
        folder.mkdir()
        registered_folder.mkdir()

        # The library saves first, since the script's function may merge an adapter or swap in a moving average.
        try:
            source: str = replica.run_on_all_ranks(partial(self.framework_save or self.save_by_default, str(folder)))[0]
            is_writing = replica.leader_value(is_sender)
            if is_writing and (added := complete_files(self._parameters, self._modified_frozen(), folder, replica)):
                source += f", with the trained tensors that those omit ({len(added)}, such as {added[0]!r})"
        finally:
            # After a failure too, because other replicas may be waiting in this function's collectives.
            if self._registered is not None:
                self._registered(str(registered_folder))

        if self._registered is not None and is_sender:
            source += _add_registered(registered_folder, folder)
        return source


def _add_registered(registered: Path, folder: Path) -> str:
    """Move the files in `registered` into `folder`, and return the words that describe them for `gradkv export`.

    They replace files of the same name. But if they would change the model that `folder` loads, as the weights of a
    moving average or a merged adapter would, all of them go into a subfolder.
    """
    paths = [path.relative_to(registered) for path in registered.rglob("*") if path.is_file()]
    if not paths:
        raise FileNotFoundError("no file was written by the function of register_export")

    has_library_weights = any(_WEIGHTS.fullmatch(path.name) for path in folder.iterdir())

    def changes_model(path: Path) -> bool:
        """Return whether the registered file at `path` would change the model that `folder` loads."""
        if str(path) == "config.json" and has_library_weights:
            return b'"model_type"' not in (registered / path).read_bytes()  # It is not a configuration of transformers.
        if (folder / path).exists():
            return path.suffix == ".safetensors" and not filecmp.cmp(registered / path, folder / path, shallow=False)
        return has_library_weights and bool(_WEIGHTS.fullmatch(str(path)))

    is_apart = any(map(changes_model, paths))
    target = folder / _REGISTERED if is_apart else folder
    for path in paths:
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.move(registered / path, target / path)

    if is_apart:
        return f". The files of register_export would load as another model, so they are in the subfolder {_REGISTERED}"
    return ", and the files of register_export"


@contextmanager
def _logging_failure(sender: LocalStepsWorker | None = None) -> Iterator[None]:
    """Suppress an exception and log it as a warning. With a `sender`, also report it for `gradkv export`."""
    try:
        yield
    except Exception as error:
        problem = str(error) if isinstance(error, KVStoreError | OSError) else f"{error!r:.400}"
        log.warning("the model was not sent to the first machine for `gradkv export`: %s", problem)
        if sender is not None:
            with suppress(KVStoreError), sender.kvstore.checkpoints.steps.final_upload() as upload:
                upload.report_problem(problem)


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
    with _logging_failure():
        offers = worker.kvstore.group_at_round().all_gather(offer, "sending the final model", _Offer)
        if _Offer.SENT not in offers.values():
            return min((rank for rank in offers if offers[rank] is _Offer.READY), default=None)
    return None
