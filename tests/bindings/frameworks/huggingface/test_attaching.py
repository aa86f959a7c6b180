"""Each way to give a Trainer a callback attaches it, and a callback that is not attached refuses to train."""

import copy
import gc
import subprocess
import sys
from importlib.util import find_spec
from types import MethodType, SimpleNamespace

import pytest

from kvstore.errors import ConfigError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("transformers"), reason="pip install '.[huggingface]' in a clone"),
]
DATA = [{"x": torch.ones(1)}] * 32
"""Four batches."""


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}


@pytest.fixture
def make_trainer(tmp_path):
    from transformers import Trainer, TrainingArguments

    def make(kind=Trainer, **options):
        arguments = TrainingArguments(
            tmp_path / "out", use_cpu=True, disable_tqdm=True, save_strategy="no", num_train_epochs=1
        )
        return kind(args=arguments, train_dataset=DATA, **options or {"model": Net(1, 1)})

    gc.freeze()  # each run collects, which is slow among the objects of transformers
    return make


@pytest.fixture
def local_steps(make_job):
    """A class of callbacks that need no arguments, and share their data, which they can do only if attached."""
    from kvstore.bindings.huggingface import LocalStepsCallback

    class InJob(LocalStepsCallback):
        def __init__(self):
            super().__init__(2, kvstore=store, share_data=True)

    (store,) = make_job().stores
    return InJob


def steps_of_job(trainer):
    """The steps that the Trainer's callback has counted."""
    (callback,) = (each for each in trainer.callback_handler.callbacks if hasattr(each, "attach"))
    assert callback.loader is not None
    return callback.local.steps


@pytest.mark.parametrize("is_class", [False, True], ids=["instance", "class"])
@pytest.mark.parametrize("way", ["constructor", "add_callback", "handler"])
def test_a_trainer_attaches_its_callback(way, is_class, make_trainer, local_steps):
    callback = local_steps if is_class else local_steps()
    trainer = make_trainer(model=Net(1, 1), callbacks=[callback] if way == "constructor" else None)
    if way != "constructor":
        (trainer if way == "add_callback" else trainer.callback_handler).add_callback(callback)
    trainer.train()
    assert steps_of_job(trainer) == 4


@pytest.mark.parametrize("way", ["constructor", "add_callback"])
def test_another_worker_does_not_publish_before_it_trains(way, make_trainer, monkeypatch, tmp_path):
    from transformers import Trainer

    from kvstore.bindings.huggingface import CompressionCallback

    monkeypatch.setenv("DMLC_WORKER_ID", "2")
    monkeypatch.setattr(Trainer, "init_hf_repo", lambda *args, **kwargs: pytest.fail("it publishes"))
    trainer = make_trainer(model=Net(1, 1), callbacks=[CompressionCallback] if way == "constructor" else None)
    if way == "add_callback":
        trainer.add_callback(CompressionCallback)
    trainer.push_to_hub()
    assert (tmp_path / "out/model.safetensors").exists() and trainer.args.run_name == "out-worker-2"


def test_a_train_method_that_calls_the_loop_itself_communicates(make_trainer, local_steps):
    from transformers import Trainer

    class OwnTrain(Trainer):
        def train(self):
            return self._inner_training_loop(8, args=self.args, resume_from_checkpoint=None, trial=None)

    trainer = make_trainer(OwnTrain)
    trainer.add_callback(local_steps)
    trainer.train()
    assert steps_of_job(trainer) == 4


def test_one_callback_serves_two_trainers_in_any_order(make_trainer, local_steps):
    callback = local_steps()
    trainers = [make_trainer(model=Net(1, 1), callbacks=[callback]) for _ in range(2)]
    runs = []
    for trainer in (*trainers, trainers[0]):
        trainer.train()
        runs.append(callback.local)
        assert steps_of_job(trainer) == 4 and trainer.state.log_history[-1]["gradkv/sent_bytes"] > 0
    assert len(set(map(id, runs))) == 3


def test_a_shallow_copy_of_a_trainer_trains_itself(make_trainer, local_steps):
    original = make_trainer(model_init=lambda: Net(1, 1), callbacks=[local_steps])
    trainer = copy.copy(original)
    trainer.train()
    assert (original.state.global_step, trainer.state.global_step, steps_of_job(trainer)) == (0, 4, 4)


@pytest.mark.parametrize("name", ["CompressionCallback", "LocalStepsCallback"])
def test_a_deep_copy_of_a_trainer_attaches_its_own_callback(name, make_trainer, caplog):
    from kvstore.bindings import huggingface

    original = make_trainer(model=Net(1, 1), callbacks=[getattr(huggingface, name)])
    trainer = copy.deepcopy(original)
    trainer.train()
    assert (original.state.global_step, trainer.state.global_step) == (0, 4) and "single process" in caplog.text


def test_a_replaced_loop_is_refused_until_the_callback_is_attached(make_trainer, local_steps):
    callback = local_steps()
    trainer = make_trainer(model=Net(1, 1), callbacks=[callback])
    trainer._inner_training_loop = MethodType(type(trainer)._inner_training_loop, trainer)
    with pytest.raises(ConfigError, match=r"call callback\.attach\(trainer\)"):
        trainer.train()
    assert trainer.state.global_step == 0

    callback.attach(trainer)
    callback.attach(trainer)
    trainer.train()
    assert steps_of_job(trainer) == 4


@pytest.mark.parametrize("name", ["CompressionCallback", "LocalStepsCallback"])
def test_events_without_a_trainer_are_refused(name):
    from kvstore.bindings import huggingface

    with pytest.raises(ConfigError, match=rf"{name} is not attached .* use LocalSteps or codec_hook"):
        getattr(huggingface, name)().on_train_begin(SimpleNamespace(), SimpleNamespace(), None)


BUILT_BEFORE_THE_IMPORT = """
import inspect, sys, torch, transformers

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

def sources():
    names = ("__init__", "train", "add_callback", "_inner_training_loop")
    return [inspect.getsource(getattr(transformers.Trainer, name)) for name in names]

args = transformers.TrainingArguments(sys.argv[1], use_cpu=True, max_steps=2, save_strategy="no", report_to=[])
trainer, before = transformers.Trainer(Net(1, 1), args, train_dataset=[{"x": torch.ones(1)}] * 32), sources()

from kvstore.bindings.huggingface import CompressionCallback

trainer.add_callback(CompressionCallback)
assert trainer.train().global_step == 2 and sources() == before
"""


def test_a_trainer_may_precede_the_import_and_tools_still_read_its_source(tmp_path):
    program = [sys.executable, "-c", BUILT_BEFORE_THE_IMPORT, tmp_path]
    result = subprocess.run(program, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result.stderr
    assert "single process" in result.stderr
