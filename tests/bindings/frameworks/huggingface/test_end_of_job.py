"""What `gradkv export` gives if a step fails between the last optimizer step and the exit.

Each job has one worker, so that nobody can take over from it. In a job of threads, SIGKILL is a connection that ends
without a goodbye, before any cleanup runs.
"""

import dataclasses
import errno
import gc
import os
import signal
from contextlib import suppress
from typing import NamedTuple

import pytest
import torch

transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")

from safetensors.torch import load_file  # noqa: E402

from kvstore.bindings.frameworks.local_run import LocalRun  # noqa: E402
from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.checkpoint import final  # noqa: E402
from kvstore.checkpoint.periodic import latest_whole, resume_text  # noqa: E402
from kvstore.server.export import describe_final  # noqa: E402
from tests.bindings.frameworks.huggingface.exported_models import CASES, chat_tokenizer, text  # noqa: E402
from tests.exported import export, packs_in  # noqa: E402
from tests.kvstore.conftest import wait_for_snapshot  # noqa: E402
from tests.launched import ROOT, Commands  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.costly, pytest.mark.filterwarnings("ignore")]

ROWS = [{name: value[0].tolist() for name, value in text(step).items()} for step in range(14)]
BEST_STEP, LAST_STEP = 4, 7
"""With rounds of two steps, the last round is a shorter one, which only `finish` takes."""
FAULTS = EXCEPTION, SIGKILL, FULL_DISK = "exception", "SIGKILL", "full disk"


class Killed(BaseException):
    pass


class Fault:
    """Strikes when the script reaches the step that it is meant for."""

    def __init__(self, step=None, kind=None, store=None):
        self.step, self.kind, self.store = step, kind, store
        self.has_struck = False

    def at(self, step):
        if step != self.step:
            return
        self.has_struck = True
        if self.kind == EXCEPTION:
            raise RuntimeError("the injected fault")
        if self.kind == FULL_DISK:
            raise OSError(errno.ENOSPC, "the injected fault")
        if self.store is None:
            os.kill(os.getpid(), signal.SIGKILL)
        self.store._calls.close(leave=False)
        raise Killed


def inject_into_writes(fault, patch):
    """Let the fault strike while files are written, after some of them exist already."""
    save, stage, write_pack = torch.save, LocalRun.save, final.write_pack
    save_tokenizer = transformers.PreTrainedTokenizerBase.save_chat_templates

    def failing_save(value, path, *args, **kwargs):
        if f"checkpoint-{LAST_STEP}" in str(path):
            fault.at("checkpoint")
        if "final model" in str(path):
            fault.at("the script's save")
        save(value, path, *args, **kwargs)

    def failing_tokenizer(self, folder, *args, **kwargs):
        if "gradkv-model-" in str(folder):
            fault.at("our save")
        return save_tokenizer(self, folder, *args, **kwargs)

    def failing_stage(self, directory):
        if self.local.steps == LAST_STEP:
            fault.at("the replica's state")
        stage(self, directory)

    def failing_pack(folder, name, blocks):
        write_pack(folder, name, blocks)
        with suppress(Killed):  # this is the server's thread
            fault.at("upload")

    patch.setattr(torch, "save", failing_save)
    patch.setattr(transformers.PreTrainedTokenizerBase, "save_chat_templates", failing_tokenizer)
    patch.setattr(LocalRun, "save", failing_stage)
    patch.setattr(final, "write_pack", failing_pack)


def large_tokenizer():
    """Its files do not fit into the manifest, so they are uploaded in a pack."""
    tokenizer = chat_tokenizer()
    tokenizer.chat_template += "{#" + "-" * 300_000 + "#}"
    return tokenizer


def trainer_script(folder, store, fault):
    class Script(transformers.Trainer):
        def evaluate(self, *args, **kwargs):
            if self.state.global_step == LAST_STEP:
                fault.at("evaluation")
            wait_for_snapshot(callback.local.kvstore)
            return super().evaluate(*args, **kwargs)

        def _load_best_model(self):
            super()._load_best_model()
            fault.at("loading the best model")

    args = transformers.TrainingArguments(
        str(folder / "out"),
        per_device_train_batch_size=2,
        num_train_epochs=1,
        learning_rate=0.01,
        eval_strategy="steps",
        eval_steps=BEST_STEP,
        save_steps=BEST_STEP,
        load_best_model_at_end=True,
        greater_is_better=True,  # so that the first checkpoint is the best
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Script(CASES["LoRA"](folder / "base").model, args, None, ROWS, ROWS[:2], large_tokenizer())
    callback = LocalStepsCallback(sync_every=2, kvstore=store, share_data=True)
    callback.attach(trainer)
    trainer.train()
    trainer.save_model(folder / "final model")


def register_export(local, model, tokenizer):
    local.register_export(lambda folder: (model.save_pretrained(folder), tokenizer.save_pretrained(folder)))


def accelerate_script(folder, store, fault):
    from accelerate import Accelerator

    from kvstore.bindings.accelerate import use_local_steps

    accelerator, model = Accelerator(cpu=True), CASES["LoRA"](folder / "base").model
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01))
    local = use_local_steps(accelerator, model, optimizer, 2, kvstore=store)
    register_export(local, model, large_tokenizer())
    try:
        for step in local.share_data(torch.utils.data.DataLoader(range(LAST_STEP)), epochs=1):
            accelerator.backward(model(**text(step)).loss)
            optimizer.step()
            optimizer.zero_grad()
            wait_for_snapshot(store)
        fault.at("evaluation")
        accelerator.save_state(folder / f"checkpoint-{LAST_STEP}")
        model.save_pretrained(folder / "final model")
    finally:
        accelerator.free_memory()


def lightning_script(folder, store, fault):
    import lightning.pytorch as pl

    from kvstore.bindings.lightning import LocalStepsCallback

    class Script(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = CASES["LoRA"](folder / "base").model

        def training_step(self, step):
            register_export(callback.local, self.model, tokenizer)
            wait_for_snapshot(store)
            return self.model(**text(step)).loss

        def validation_step(self, step):
            fault.at("evaluation")

        def on_save_checkpoint(self, checkpoint):
            if self.global_step == LAST_STEP:
                fault.at("checkpoint")

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    module, tokenizer = Script(), large_tokenizer()
    callback = LocalStepsCallback(2, share_data=True)
    callback._cycle.settings = dataclasses.replace(callback._cycle.settings, kvstore=store)  # it takes no store
    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    trainer = pl.Trainer(accelerator="cpu", callbacks=[callback], max_epochs=1, default_root_dir=folder, **options)
    trainer.fit(module, torch.utils.data.DataLoader(range(LAST_STEP)), torch.utils.data.DataLoader(range(1)))
    module.model.save_pretrained(folder / "final model")


class Cell(NamedTuple):
    """What the user has after a fault. The same command, run again, always ends with the final files."""

    export: str
    raises: bool
    """Whether the script sees the exception. Otherwise a warning names it, and so do `export` and the closing line."""


NOTHING, LAST_ROUND, FINAL_FILES = "has no final weights", "the weights of the last round", "saved when it finished"

TRAINER = {
    # The Trainer's last checkpoint needs each replica's state from before the last round.
    "the replica's state": [Cell(LAST_ROUND, True), Cell(NOTHING, True), Cell(LAST_ROUND, True)],
    "evaluation": [Cell(LAST_ROUND, True)] * 3,
    "checkpoint": [Cell(LAST_ROUND, True)] * 3,
    "loading the best model": [Cell(LAST_ROUND, True)] * 3,
    "our save": [Cell(LAST_ROUND, False), Cell(LAST_ROUND, True), Cell(LAST_ROUND, False)],
    "upload": [Cell(LAST_ROUND, False), Cell(LAST_ROUND, True), Cell(LAST_ROUND, False)],
    "the script's save": [Cell(FINAL_FILES, True)] * 3,
}
OTHER_LOOPS = {
    # These load no best model by themselves, so the final files precede the evaluation.
    "our save": TRAINER["our save"],
    "evaluation": [Cell(FINAL_FILES, True)] * 3,
    "checkpoint": [Cell(FINAL_FILES, True)] * 3,
}
TABLE = [
    pytest.param(script, step, fault, cell, id=f"{script.__name__}-{step}-{fault}")
    for script, rows in [(trainer_script, TRAINER), (accelerate_script, OTHER_LOOPS), (lightning_script, OTHER_LOOPS)]
    for step, cells in rows.items()
    for fault, cell in zip(FAULTS, cells, strict=True)
]


@pytest.fixture
def run(make_job, monkeypatch):
    """Return a function that runs a script as `launch` would, and gives the job's ID and the script's exception."""
    gc.freeze()  # accelerate collects, which is slow among the objects of freshly imported packages

    def run(script, folder, step=None, kind=None):
        saved = folder / "saved"
        saved.mkdir(exist_ok=True)
        resume = {"resume": resume_text(latest_whole(saved))} if any(saved.glob("round-*")) else {}
        job = make_job(1, checkpoint_dir=str(saved), checkpoint_every=1, **resume)
        fault, error = Fault(step, kind, job.stores[0]), None
        with monkeypatch.context() as patch:
            inject_into_writes(fault, patch)
            if script is lightning_script:
                patch.setenv("DMLC_PS_ROOT_URI", "127.0.0.1")  # otherwise it trains alone
            try:
                script(folder, job.stores[0], fault)
            except (Exception, Killed) as caught:
                error = caught
            job.close()
        assert fault.has_struck == (step is not None), error
        return job.config.job, error

    return run


_last_rounds = {}


def last_round_of(script, run, tmp_path):
    """Return the adapter after the last round of a run without a fault."""
    if script not in _last_rounds:
        (folder := tmp_path / "undisturbed").mkdir()
        assert run(script, folder)[1] is None
        _last_rounds[script] = adapter_in(
            folder / (f"out/checkpoint-{LAST_STEP}" if script is trainer_script else "final model")
        )
    return _last_rounds[script]


def adapter_in(folder):
    return load_file(folder / "adapter_model.safetensors")


def assert_loads(folder, expected):
    base = peft.PeftConfig.from_pretrained(folder).base_model_name_or_path
    model = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(base), folder)
    torch.testing.assert_close(peft.get_peft_model_state_dict(model), expected, rtol=0, atol=0)


@pytest.mark.parametrize(("script", "step", "fault", "cell"), TABLE)
def test_the_end_of_a_job(run, tmp_path, caplog, script, step, fault, cell):
    if script is lightning_script:
        pytest.importorskip("lightning")
    last_round, saved = last_round_of(script, run, tmp_path), tmp_path / "saved"
    job, error = run(script, tmp_path, step, fault)

    # What the export gives.
    output = export(saved, tmp_path / "first", code=int(cell.export != FINAL_FILES))
    assert cell.export in output
    if cell.export == LAST_ROUND:
        assert_loads(tmp_path / "first", last_round)
    elif cell.export == FINAL_FILES:
        has_best = script is trainer_script
        assert_loads(
            tmp_path / "first", adapter_in(tmp_path / f"out/checkpoint-{BEST_STEP}") if has_best else last_round
        )
    assert (tmp_path / "first/tokenizer.json").exists() == (cell.export == FINAL_FILES)

    # What the user is told.
    closing_line = describe_final(saved, job)
    assert ("run its `launch` command again" in output) == (cell.export == NOTHING) == (closing_line == "")
    assert ("NOT the verified" in output) == (LAST_ROUND in closing_line) == (cell.export == LAST_ROUND)
    if not cell.raises:
        assert error is None and (tmp_path / "final model").is_dir()
        assert all("the injected fault" in told for told in (caplog.text, output, closing_line))
        assert not packs_in(saved)  # a failed upload must not keep the disk full
    elif fault != SIGKILL:
        assert "the injected fault" in str(error)

    # What the same command does when it is run again.
    assert run(script, tmp_path)[1] is None
    assert FINAL_FILES in export(saved, tmp_path / "second", strict=True)
    assert_loads(tmp_path / "second", adapter_in(tmp_path / "final model"))
    assert (tmp_path / "second/tokenizer.json").exists()


def test_a_process_that_is_killed_in_its_last_evaluation(run, tmp_path, preloaded):
    saved = tmp_path / "saved"
    call = f"trainer_script(Path({str(tmp_path)!r}), 'dist_sync', Fault('evaluation', SIGKILL))"
    (tmp_path / "train.py").write_text(f"from pathlib import Path\nfrom {__name__} import *\n{call}")
    with Commands() as commands:
        command = [*preloaded, tmp_path / "train.py"]
        launcher = commands.start_launcher(["-n", 1, "--checkpoint-dir", saved], command, PYTHONPATH=str(ROOT))
        output = launcher.finish(128 + signal.SIGKILL)

    assert f"The first machine has the weights of the last round, which `gradkv export {saved} NEW_DIR`" in output
    assert LAST_ROUND in export(saved, code=1)
    assert_loads(saved / "model", last_round_of(trainer_script, run, tmp_path))


def test_a_machine_that_is_lost_while_it_sends_frozen_layers_leaves_the_trained_ones(make_job, tmp_path, monkeypatch):
    from kvstore.bindings.torch import LocalSteps

    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    fault = Fault("upload", SIGKILL, store)
    inject_into_writes(fault, monkeypatch)
    model = CASES["gpt_neox"](tmp_path / "base", vocab_size=10_000).model
    model.get_input_embeddings().requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    local = LocalSteps(model, 2, store, optimizer=optimizer, ddp=())
    model(**text(0)).loss.backward()
    optimizer.step()
    local.step()
    local.finish()

    assert fault.has_struck and "load_state_dict" in export(tmp_path, code=1)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base", config=tmp_path / "model/config.json")
    loaded.load_state_dict(load_file(tmp_path / "model/trained.safetensors"), strict=False)
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
