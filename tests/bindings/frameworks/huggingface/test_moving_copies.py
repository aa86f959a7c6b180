"""State that TRL and PEFT derive from one replica's weights or gradients: refused, unless there is only one replica."""

import copy
import gc

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")
peft = pytest.importorskip("peft", reason="pip install '.[trl]' in a clone")
trl = pytest.importorskip("trl", reason="pip install '.[trl]' in a clone")

import torch  # noqa: E402

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.checkpoint.periodic import latest_whole, resume_text  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402
from tests.kvstore.conftest import wait_for_snapshot  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.costly]

STEPS = 8
ROWS = [{"x": torch.linspace(-1, number / 8, 8)} for number in range(32)]


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 8)
        self.layer.load_state_dict({"weight": torch.eye(8), "bias": torch.ones(8)})

    def forward(self, x):
        return {"loss": self.layer(x).square().mean()}


class Allocate(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, model, **others):
        model.base_model.update_and_allocate(state.global_step)


@pytest.fixture
def trainer_of(tmp_path):
    gc.freeze()  # each run collects, which is slow among the objects of transformers

    def make(store, model, *callbacks):
        arguments = transformers.TrainingArguments(
            tmp_path / str(store.rank), use_cpu=True, disable_tqdm=True, remove_unused_columns=False, report_to="none",
            per_device_train_batch_size=2, max_steps=STEPS, learning_rate=0.1, save_strategy="no",
        )  # fmt: skip
        arguments.ref_model_sync_steps, arguments.ref_model_mixup_alpha = 1, 0.5
        own = LocalStepsCallback(2, kvstore=store, share_data=True, divide_accumulation=False, compression_params=None)
        return transformers.Trainer(model, arguments, train_dataset=ROWS, callbacks=[*callbacks, own])

    return make


def moving_reference():
    return trl.SyncRefModelCallback(Net(), accelerator=None)


@pytest.mark.parametrize("callback", [moving_reference, trl.BEMACallback])
def test_a_moving_copy_is_refused_on_several_workers(make_job, trainer_of, callback):
    job = make_job(2)
    trainers = [trainer_of(store, Net()) for store in job.stores]
    for trainer in trainers:
        trainer.add_callback(callback())
    for error in job.errors(lambda store: trainers[store.rank].train()):
        assert isinstance(error, ConfigError) and "each replica would have a different copy" in str(error)
    assert [trainer.state.global_step for trainer in trainers] == [0, 0]


def test_the_moving_reference_of_one_worker_survives_a_resume(make_job, trainer_of, tmp_path):
    def reference_after(interrupted_at=None, **settings):
        class Interrupt(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, **others):
                wait_for_snapshot(store)
                if state.global_step == interrupted_at:
                    raise InterruptedError

        (store,) = make_job(**settings).stores
        callback = moving_reference()
        trainer_of(store, Net(), callback, Interrupt()).train()
        return callback.ref_model.layer.bias.tolist()

    with pytest.raises(InterruptedError):
        reference_after(5, checkpoint_dir=str(tmp_path), checkpoint_every=1)
    assert reference_after(resume=resume_text(latest_whole(tmp_path))) == reference_after() != [1.0] * 8


def adalora():
    return peft.AdaLoraConfig(target_modules=["layer"], init_r=4, target_r=2, tinit=1, tfinal=2, total_step=STEPS)


def adamss():
    if not hasattr(peft, "AdamssConfig"):
        return adalora()
    return peft.AdamssConfig(target_modules=["layer"], r=4, num_subspaces=2, use_asa=True, asa_target_subspaces=1)


@pytest.mark.parametrize("config", [adalora, adamss])
def test_an_allocation_is_refused_in_the_first_step_of_several_workers(make_job, trainer_of, config):
    job, model = make_job(2), peft.get_peft_model(Net(), config())
    trainers = [trainer_of(store, copy.deepcopy(model), Allocate()) for store in job.stores]
    for error in job.errors(lambda store: trainers[store.rank].train()):
        assert isinstance(error, ConfigError) and "each replica would keep other parts of it" in str(error)
    assert [trainer.state.global_step for trainer in trainers] == [1, 1]


@pytest.mark.parametrize(("workers", "callbacks"), [(1, [Allocate]), (2, [])], ids=["one worker", "no allocation"])
def test_adalora_trains_where_its_ranks_cannot_differ(make_job, trainer_of, workers, callbacks):
    job, model = make_job(workers), peft.get_peft_model(Net(), adalora())
    trainers = [trainer_of(store, copy.deepcopy(model), *callbacks) for store in job.stores]
    assert job.parallel(lambda store: trainers[store.rank].train().global_step) == [STEPS] * workers
