"""`LocalStepsCallback` on a simulated job."""

from __future__ import annotations

import contextlib
import gc
import traceback
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ConfigError, ParameterError, PeerLostError
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("transformers"), reason="pip install '.[huggingface]' in a clone"),
]


@pytest.fixture
def callback() -> Any:
    """The class. Importing transformers takes long, so collecting the tests does not."""
    from kvstore.bindings.huggingface import LocalStepsCallback

    return LocalStepsCallback


class Climbing(torch.nn.Linear):
    """Under `climber`, each step adds `pace` to the bias, which starts at `start` as the weight does."""

    def __init__(self, start=0.0, pace=1.0):
        super().__init__(3, 1)
        self.pace = pace
        torch.nn.init.constant_(self.weight, start)
        torch.nn.init.constant_(self.bias, start)

    def forward(self, x):
        return {"loss": -self.pace * self.bias.sum() + 0 * self.weight.sum()}


def climber(model, folder, callbacks, **options):
    """Build it before the workers' threads start, since each Trainer resets accelerate's state."""
    from transformers import Trainer, TrainingArguments

    gc.freeze()  # each run collects, which is slow among the objects of a freshly imported transformers
    plain = {"optim": "sgd", "learning_rate": 1, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    arguments = TrainingArguments(folder, use_cpu=True, disable_tqdm=True, save_strategy="no", **plain | options)
    return Trainer(model, arguments, train_dataset=[{"x": torch.ones(3)}] * 200, callbacks=callbacks)


def on_event(name, action):
    """Return a callback that calls `action(state, model)` at this event."""
    from transformers import TrainerCallback

    def event(self, args, state, control, model, **others):
        action(state, model)

    return type("OnEvent", (TrainerCallback,), {name: event})()


def test_only_trainable_parameters_are_averaged(callback, make_job, monkeypatch, tmp_path):
    """Each adds its own number in every step: after two steps all have the mean, and continue from it."""
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    job, found = make_job(workers=2), ([], [])

    def make(kv):
        model = Climbing(start=kv.rank, pace=1 + kv.rank)
        model.weight.requires_grad = False  # as beneath LoRA's adapters
        watch = on_event("on_step_end", lambda state, model: found[kv.rank].append(model.bias.item()))
        return climber(model, tmp_path, [callback(2, kvstore=kv, compression_params=None), watch], max_steps=4)

    trainers = [make(kv) for kv in job.stores]
    job.parallel(lambda kv: trainers[kv.rank].train())
    assert found == ([1.0, 3.0, 4.0, 6.0], [2.0, 3.0, 5.0, 6.0])
    assert [trainer.model.weight.tolist() for trainer in trainers] == [[[0.0] * 3], [[1.0] * 3]]
    assert [key for key in job.machines[0].shard.stored if key in ("weight", "bias")] == ["bias"]


def test_a_wrong_setting_is_refused_at_once(callback):
    with pytest.raises(ParameterError, match="no setting 'sync_evry'; available, closest first: sync_every"):
        callback(sync_evry=10)


@pytest.mark.parametrize("name", ["every", "learning_rate", "momentum"])
def test_the_short_names_of_settings_are_refused_at_once(callback, name):
    with pytest.raises(ParameterError, match=f"no setting '{name}'"):
        callback(**{name: 1})


def test_wrong_arguments_are_refused(callback):
    with pytest.raises(ParameterError, match=r"trainer: got Linear, expected an instance of transformers\.Trainer"):
        callback().attach(torch.nn.Linear(1, 1))
    with pytest.raises(ParameterError, match="'gather_within_replica' is 'perhaps', allowed: true or false"):
        callback(gather_within_replica="perhaps")
    with pytest.raises(ParameterError, match="'share_data' is 2, allowed: true or false"):
        callback(share_data=2)


@pytest.mark.parametrize("name", ["optimizer", "ddp"])
def test_what_comes_from_the_trainer_is_no_setting(callback, name):
    with pytest.raises(ParameterError, match=f"{name} is not a setting here.*remove it"):
        callback(**{name: ()})


@pytest.mark.costly
def test_a_trainer_that_has_caught_up_stops_at_the_last_step_of_the_job(callback, make_job, tmp_path):
    from transformers import Trainer, TrainingArguments

    from kvstore.bindings.frameworks.local_training import LocalTraining
    from tests.bindings.frameworks.bare import BareFramework

    stores, settings, batches = make_job(2, min_workers=1).stores, {"sync_every": 2, "round_deadline": 0.1}, []

    def train_without_the_other():
        model = torch.nn.Linear(1, 1)
        run = LocalTraining({"kvstore": stores[0], **settings}).start(BareFramework(model), sync_frozen=None)
        for _ in range(12):
            model.bias.data += 1
            run.handle.step()
        run.finish()
        stores[0].close()
        return model.bias.item()

    class Late(torch.nn.Linear):
        def forward(self, x):
            batches.append(punctual.result(60))
            return {"loss": 0 * super().forward(x).sum() + 3}

    arguments = TrainingArguments(tmp_path, max_steps=12, logging_steps=12, save_strategy="no", use_cpu=True)
    data = [{"x": torch.ones(1)}] * 200
    trainer = Trainer(Late(1, 1), arguments, train_dataset=data)
    callback(kvstore=stores[1], **settings).attach(trainer)
    with ThreadPoolExecutor(1) as pool:
        punctual = pool.submit(train_without_the_other)
        trainer.train()
    assert (len(batches), trainer.state.global_step, trainer.model.bias.item()) == (2, 12, punctual.result())
    log, summary = trainer.state.log_history
    assert log["loss"] == 3, "the skipped steps are not part of the mean"
    divides_by_all_steps = torch.torch_version.TorchVersion(version("transformers")) < "5.4"  # as after any resume
    assert summary["train_loss"] == (0.5 if divides_by_all_steps else 3)


def test_a_periodic_checkpoint_resumes_exactly(callback: Any, make_job: Any, tmp_path: Path) -> None:
    def train(job, last_step):
        (kv,), steps = job.stores, []

        def begin_step(state, model):
            wait_for_snapshot(kv)
            if state.global_step == last_step:
                raise KeyboardInterrupt
            steps.append(state.global_step)

        callbacks = [callback(2, kvstore=kv, compression_params=None), on_event("on_step_begin", begin_step)]
        adam = {"optim": "adamw_torch", "learning_rate": 0.1, "lr_scheduler_type": "linear"}
        model = Climbing()
        model.forward = lambda x: {"loss": (torch.nn.functional.linear(x, model.weight, model.bias) - 9).square().sum()}
        with contextlib.suppress(KeyboardInterrupt):
            climber(model, tmp_path / "out", callbacks, max_steps=8, ignore_data_skip=is_old, **adam).train()
        return steps, model.weight.tolist()

    # An older Trainer cannot continue within its data, and is refused unless it may read it from the beginning.
    is_old = torch.torch_version.TorchVersion(version("transformers")) < "5.3"
    _, undisturbed = train(make_job(), None)
    train(make_job(checkpoint_dir=str(tmp_path), checkpoint_every=2), 5)
    assert train(make_job(resume=resume_text(latest_whole(tmp_path))), None) == ([4, 5, 6, 7], undisturbed)


def test_the_callback_follows_the_model_and_a_second_training(callback, make_job, tmp_path):
    def make(kv):
        outputs = iter((2, 3))

        def change_head(state, model):
            if state.global_step == 0:
                model.head = torch.nn.Linear(1, next(outputs))
                torch.nn.init.constant_(model.head.bias, 10 + kv.rank)
            else:
                model.head.bias.data += 2 * kv.rank

        model = Climbing()
        model.head = torch.nn.Linear(1, 1)
        callbacks = [callback(2, kvstore=kv, compression_params=None), on_event("on_step_begin", change_head)]
        return climber(model, tmp_path, callbacks, max_steps=2)

    def train(kv):
        trainer = trainers[kv.rank]
        trainer.train()
        trainer.train()
        return trainer.model.head.bias.tolist(), trainer.model.bias.item()

    job = make_job(workers=2)
    trainers = [make(kv) for kv in job.stores]
    assert job.parallel(train) == [([11.0] * 3, 4.0)] * 2


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def trainer_of(kind, folder, **options):
    from transformers import TrainingArguments

    gc.freeze()  # each run collects, which is slow among the objects of a freshly imported transformers
    arguments = TrainingArguments(folder, use_cpu=True, disable_tqdm=True, save_strategy="no", **options)
    return kind(Net(4, 4), arguments, train_dataset=[{"x": torch.ones(4)}] * 64)


def test_a_scheduler_that_scales_the_present_rate_reaches_its_peak(callback, make_job, tmp_path):
    from transformers import Trainer

    class WarmingUp(Trainer):
        def create_scheduler(self, num_training_steps, optimizer=None):
            self.lr_scheduler = torch.optim.lr_scheduler.LinearLR(self.optimizer, start_factor=0.01, total_iters=4)

    trainer = trainer_of(WarmingUp, tmp_path, num_train_epochs=1, learning_rate=0.1)
    callback(4, kvstore=make_job().stores[0], compression_params=None, share_data=True).attach(trainer)
    trainer.train()
    assert trainer.optimizer.param_groups[0]["lr"] == pytest.approx(0.1)


def test_a_preempted_machine_completes_its_just_in_time_checkpoint(callback, make_job, tmp_path, monkeypatch):
    from transformers import Trainer, TrainerCallback

    jit = pytest.importorskip("transformers.trainer_jit_checkpoint", reason="it is new in transformers 5")

    def has_left(*arguments, **options):
        raise PeerLostError("this worker has left the job")

    class Preempt(TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            monkeypatch.setattr(store, "pushpull_async", has_left)
            control.should_training_stop = True
            jit.CheckpointManager(trainer).execute_jit_checkpoint()

    trainer, (store,) = trainer_of(Trainer, tmp_path, max_steps=8), make_job().stores
    callback(4, kvstore=store, compression_params=None).attach(trainer)
    trainer.add_callback(Preempt)
    with contextlib.suppress(PeerLostError):
        trainer.train()
    returned = trainer_of(Trainer, tmp_path, max_steps=8)
    callback(4, kvstore=make_job().stores[0], compression_params=None).attach(returned)
    assert returned.train(resume_from_checkpoint=True).global_step == 8


@pytest.fixture
def sharing(callback, make_job, tmp_path):
    """Makes a Trainer and its callback, which share data in a new job with the settings `job`."""
    from transformers import Trainer

    def make(job=None, **options):
        trainer = trainer_of(Trainer, tmp_path / "out", **options)
        local = callback(2, kvstore=make_job(**job or {}).stores[0], compression_params=None, share_data=True)
        local.attach(trainer)
        return trainer, local

    return make


def test_the_callback_shows_the_progress_of_its_last_run(sharing):
    trainer, local = sharing(max_steps=2)
    assert local.local is None and local.loader is None
    trainer.train()
    assert (local.local.steps, local.loader.epoch) == (2, 0.25)


def test_data_seed_takes_precedence_in_the_order_of_shared_data(sharing):
    def first_batch(**seeds):
        trainer, _ = sharing(max_steps=1, **seeds)
        trainer.train_dataset = [{"x": torch.ones(4) * number} for number in range(64)]
        with mock.patch.object(trainer, "compute_loss", wraps=trainer.compute_loss) as compute_loss:
            trainer.train()
        return compute_loss.call_args.args[1]["x"].tolist()

    assert first_batch(seed=1) != first_batch(seed=1, data_seed=2) == first_batch(seed=2)


def test_a_layer_wise_optimizer_cannot_follow_shared_epochs(sharing):
    trainer, _ = sharing(optim="galore_adamw_layerwise")
    with pytest.raises(ConfigError, match="layer-wise optimizer cannot follow num_train_epochs: set max_steps"):
        trainer.train()


def test_a_periodic_checkpoint_of_shared_data_has_the_buffers(sharing, tmp_path):
    def count(model, inputs):
        model.batches += 1

    def train(initial_count, **job):
        trainer, local = sharing(job, max_steps=7)
        trainer.model.register_buffer("batches", torch.tensor(initial_count))
        trainer.model.register_forward_pre_hook(count)
        trainer.train()
        wait_for_snapshot(local.local.kvstore)
        return trainer.model.batches.item()

    assert train(100, checkpoint_dir=str(tmp_path), checkpoint_every=2) == 107
    assert train(0, resume=resume_text(latest_whole(tmp_path))) == 107


@pytest.mark.parametrize("rank", [0, 1])
def test_a_restored_state_has_plain_logs_and_no_best_model_that_is_gone(tmp_path, caplog, monkeypatch, rank):
    from transformers import Trainer

    from kvstore.bindings.huggingface.framework import load_state, save_state

    saved, resumed = trainer_of(Trainer, tmp_path), trainer_of(Trainer, tmp_path)
    saved.state.log_history = [{"norm": torch.tensor(2.0), "file": tmp_path}]
    saved.state.best_model_checkpoint, saved.state.best_metric = str(tmp_path / "checkpoint-2"), 0.5
    monkeypatch.setenv("DMLC_WORKER_ID", str(rank))
    load_state(resumed, save_state(saved))
    assert resumed.state.log_history == [{"norm": 2.0, "file": str(tmp_path)}]
    assert (resumed.state.best_model_checkpoint, resumed.state.best_metric) == (None, None)
    assert "checkpoint-2, is not on this machine" in caplog.text


@pytest.mark.parametrize("way", ["it is there", "a better one", "another worker", "accepted"])
def test_a_resume_is_refused_if_the_final_model_may_be_a_lost_checkpoint(tmp_path, monkeypatch, way):
    from transformers import Trainer

    from kvstore.bindings.huggingface.framework import load_state, save_state
    from kvstore.errors import CheckpointError

    saved, resumed = trainer_of(Trainer, tmp_path), trainer_of(Trainer, tmp_path)
    saved.state.best_model_checkpoint, saved.state.best_metric = str(tmp_path / "checkpoint-4"), 0.5
    resumed.args.load_best_model_at_end = True
    (tmp_path / "checkpoint-2").mkdir()
    with pytest.raises(CheckpointError, match="checkpoint-4, which is not on this machine: copy it here"):
        load_state(resumed, save_state(saved))

    {
        "it is there": (tmp_path / "checkpoint-4").mkdir,
        "a better one": (tmp_path / "checkpoint-10").mkdir,
        "another worker": lambda: monkeypatch.setenv("DMLC_WORKER_ID", "1"),
        "accepted": lambda: monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1"),
    }[way]()
    load_state(resumed, save_state(saved))
    assert resumed.state.best_metric == (0.5 if way == "it is there" else None)


@pytest.fixture
def counting_tokens(callback, make_job, tmp_path, monkeypatch):
    """A Trainer that defers its collectives, as one that spans several replicas does. An epoch ends between rounds."""
    from transformers import Trainer

    always = property(lambda local: True, lambda local, value: None)
    monkeypatch.setattr("kvstore.bindings.torch.LocalSteps.group_spans_replicas", always, raising=False)
    options = {"num_train_epochs": 2, "logging_strategy": "epoch", "include_num_input_tokens_seen": "all"}
    trainer = trainer_of(Trainer, tmp_path, **options)
    trainer.model.main_input_name = "x"
    callback(5, kvstore=make_job().stores[0], compression_params=None).attach(trainer)
    return trainer


def test_the_log_of_an_epoch_counts_the_tokens_since_the_last_round(counting_tokens):
    counting_tokens.train()
    assert counting_tokens.state.log_history[0]["num_input_tokens_seen"] == 64 * 4


def test_a_token_count_that_cannot_be_deferred_stays_right(counting_tokens, monkeypatch):
    monkeypatch.setattr("kvstore.bindings.huggingface.internals.TrainerRun.divert_token_count", lambda *_: False)
    counting_tokens.train()
    assert counting_tokens.state.log_history[0]["num_input_tokens_seen"] == 64 * 4


def test_collectives_within_a_replica_take_objects_and_scalars_as_accelerate_does():
    from accelerate import Accelerator

    from kvstore.bindings.huggingface.collectives import WithinReplica

    for collectives in (Accelerator(cpu=True), WithinReplica(SimpleNamespace(size=1))):
        assert collectives.gather_for_metrics(["text"]) == ["text"]
        assert collectives.pad_across_processes(torch.tensor(3)).tolist() == 3


def test_our_metrics_reach_the_history_and_callbacks_but_not_the_console(callback, make_job, tmp_path, capsys):
    from transformers import PrinterCallback, ProgressCallback, Trainer

    class Own(PrinterCallback):
        def on_log(self, args, state, control, logs, **others):
            names.update(logs)

    names, trainer = set(), trainer_of(Trainer, tmp_path, max_steps=2, logging_steps=2)
    trainer.add_callback(ProgressCallback)
    trainer.add_callback(Own)
    callback(2, kvstore=make_job().stores[0], compression_params=None).attach(trainer)
    trainer.train()
    printed = capsys.readouterr().out
    assert printed.count("{'loss'") == 2 and "gradkv/" not in printed
    assert "gradkv/sent_bytes" in names and trainer.state.log_history[0]["gradkv/sent_bytes"] > 0


def test_a_step_passes_through_five_classes_on_its_way_to_the_store(callback, make_job, monkeypatch, tmp_path):
    """They are those of the walk through a step in ARCHITECTURE.md."""
    store, paths = make_job().stores[0], []
    pushpull = store.pushpull_async

    def observed_pushpull(*arguments, **keywords):
        codes = [frame.f_code for frame, _ in traceback.walk_stack(None)]
        if any(code.co_name == "on_step_end" for code in codes):
            ours = (code.co_qualname for code in reversed(codes) if code.co_filename.startswith(kvstore.__path__[0]))
            names = dict.fromkeys(name.partition(".")[0] for name in ours)
            paths.append([name for name in names if name[0].isupper()])
        return pushpull(*arguments, **keywords)

    monkeypatch.setattr(store, "pushpull_async", observed_pushpull)
    climber(Climbing(), tmp_path, [callback(2, kvstore=store, share_data=True)], max_steps=3).train()

    path = paths[0][paths[0].index("LocalStepsCallback") :]
    assert path == ["LocalStepsCallback", "ReplicaSteps", "LocalStepsWorker", "Engine", "Fragment"]


def test_a_dataset_may_read_the_step_count_while_the_job_compares_it(callback, make_job, tmp_path):
    """A curriculum does so."""
    gradkv_callback, steps = callback(2, kvstore=make_job().stores[0], share_data=True), []

    class Curriculum(list):
        def __getitem__(self, index):
            steps.append(gradkv_callback.local.steps)
            return super().__getitem__(index)

    trainer = climber(Climbing(), tmp_path, [gradkv_callback], max_steps=3)
    trainer.train_dataset = Curriculum(trainer.train_dataset)
    trainer.train()
    assert set(steps) == {0, 1, 2}
