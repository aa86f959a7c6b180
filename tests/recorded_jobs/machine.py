"""The training script of every recorded job: `machine.py FOLDER`, with the job's options in FOLDER/options.json.

It uses only what the guides show, so that it runs unchanged on another commit. Each process appends a line for each
optimizer step to its own file in FOLDER/steps.
"""

import hashlib
import importlib
import json
import os
import signal
import sys
import time
import warnings
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, IterableDataset

from kvstore.bindings import accelerate, huggingface, lightning
from kvstore.bindings.torch import LocalSteps

FOLDER = Path(sys.argv[1])
OPTIONS = json.loads((FOLDER / "options.json").read_text())
SETTINGS = {"sync_every": "auto", "compression_params": None} | OPTIONS["settings"]
MACHINE = os.environ.get("MACHINE", os.environ.get("DMLC_WORKER_ID", "0"))
RANK, PROCESSES = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
HOME = FOLDER / f"disk{MACHINE}"

SAMPLES, BATCH, ACCUMULATION, RATE = 288, 4, 2, 0.01
STEPS = SAMPLES // BATCH // ACCUMULATION
"""One process's steps in an epoch."""
INTERVAL = 14
"""The steps between a script's own checkpoints. They are written between rounds."""
DATA = [{"number": number} for number in range(SAMPLES)]


class Net(torch.nn.Module):
    """A small regression with random noise on its inputs, so that its weights also show each machine's generator."""

    def __init__(self):
        super().__init__()
        self.first, self.last = torch.nn.Linear(8, 16), torch.nn.Linear(16, 4)

    def forward(self, number):
        observer.before_batch(number.tolist())
        inputs = (number[:, None] * torch.arange(3, 11) % 17) / 8 - 1
        outputs = self.last(self.first(inputs + torch.rand(inputs.shape) / 8).tanh())
        return {"loss": (outputs - inputs[:, :4] * inputs[:, 4:]).square().mean()}


class Stream(IterableDataset):
    """The samples as a stream of shards."""

    num_shards = 12

    def __init__(self, samples=DATA):
        self._samples = samples

    def shard(self, num_shards, index):
        return Stream(self._samples[index::num_shards])

    def __iter__(self):
        return iter(self._samples)


class Observer:
    """Writes down this process's steps, and holds it at the step where the job is interrupted or joined."""

    def __init__(self):
        self.local = None
        self._batches = []
        self._own_steps = 0
        self._path = FOLDER / "steps" / f"{OPTIONS['attempt']}.{MACHINE}.{RANK}"
        register_optimizer_step_post_hook(self.after_update)

    def before_batch(self, samples):
        self._batches.append(samples)
        if self.local.steps == OPTIONS.get("pause_at"):
            self._pause()

        if "join_steps" in OPTIONS:
            self._admit_joiner(*OPTIONS["join_steps"]) if MACHINE == "0" else self._join()

    def after_update(self, optimizer, *_):
        self._own_steps += 1
        self.write(batches=self._batches, rate=optimizer.param_groups[0]["lr"])
        self._batches = []

    def write(self, **more):
        local = self.local
        weights = [weight.to_local() if isinstance(weight, DTensor) else weight for weight in net.parameters()]
        flat = torch.cat([weight.detach().flatten() for weight in weights])
        line = {"step": local.steps, "round": local.sync_every, "scaling": list(local.scaling), **more}
        line["weights"] = flat.double().dot(torch.arange(len(flat)).double().cos()).item()
        line["bits"] = hashlib.sha256(flat.numpy().tobytes()).hexdigest()[:16]
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")

    def _admit_joiner(self, starts_at, enters_at):
        """Let the joiner start at one step, and end its first step at a later one, so that it has to catch up."""
        if self.local.steps == starts_at:
            os.write(1, b"waits for a joiner\n")
            wait_until((FOLDER / "started").exists)
        elif self.local.steps == enters_at:
            (FOLDER / "may enter").touch()
            wait_until((FOLDER / "entered").exists)

    def _join(self):
        (FOLDER / ("entered" if self._own_steps else "started")).touch()
        wait_until((FOLDER / "may enter").exists)

    def _pause(self):
        """Wait for the periodic checkpoint, which other threads write, and then for the end of this process."""
        for pattern in OPTIONS["awaited_files"]:
            wait_until(lambda pattern=pattern: any(FOLDER.glob(pattern)))
        os.write(1, b"pauses\n")
        signal.pause()


def wait_until(condition):
    """The test's own deadline ends a wait in vain."""
    while not condition():
        time.sleep(0.02)


def optimizer_and_scheduler(steps=STEPS):
    optimizer = (torch.optim.SGD if OPTIONS.get("sgd") else torch.optim.AdamW)(net.parameters(), RATE)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 3, 1 - step / steps))


def own_loop():
    model = net
    if PROCESSES > 1:
        dist.init_process_group("gloo")
    if PROCESSES > 1 and OPTIONS.get("fsdp"):
        fully_shard(net, mesh=init_device_mesh("cpu", (PROCESSES,)))
    elif PROCESSES > 1:
        model = DistributedDataParallel(net)

    epochs = OPTIONS.get("epochs", 1)
    optimizer, scheduler = optimizer_and_scheduler(epochs * STEPS)
    observer.local = local = LocalSteps(net, optimizer=optimizer, ddp=() if model is net else model, **SETTINGS)
    torch.manual_seed(local.replica * PROCESSES + RANK)
    if OPTIONS.get("skips_steps"):
        local.add_interval(STEPS)

    if OPTIONS.get("own_data"):
        local.register_state(optimizer, scheduler)
        loader = DataLoader(DATA[local.replica :: local.num_replicas][local.steps * BATCH :], BATCH)
    elif OPTIONS.get("stream"):
        stream = DataLoader(Stream(), BATCH)
        loader = local.share_data(stream, steps=STEPS, scheduler=scheduler, accumulation_steps=ACCUMULATION)
    else:
        division = {"accumulation_steps": ACCUMULATION, "divide_accumulation": OPTIONS.get("divides", False)}
        loader = local.share_data(DataLoader(DATA, BATCH), epochs=epochs, scheduler=scheduler, **division)
    if OPTIONS.get("own_checkpoints") and OPTIONS["attempt"]:
        local.load_checkpoint(HOME / "own", optimizer)

    accumulated = 0
    for batch in loader:
        model(**batch)["loss"].backward()
        accumulated += 1
        if accumulated == getattr(loader, "accumulation_steps", 1):
            accumulated = 0
            optimizer.step()
            optimizer.zero_grad()
            local.step()
            scheduler.step()  # after the round, so a periodic checkpoint has to copy it again
            if OPTIONS.get("teacher"):
                net.first.bias.lerp_(net.last.weight.detach().mean(0), 0.1)
            if OPTIONS.get("own_checkpoints") and local.steps == INTERVAL:
                local.save_checkpoint(HOME / "own", optimizer)
    local.finish()


def under_accelerate():
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    model, optimizer, scheduler = accelerator.prepare(net, *optimizer_and_scheduler())
    handle = accelerate.use_local_steps(accelerator, model, optimizer, **SETTINGS)
    observer.local = handle.local

    loader = handle.share_data(DataLoader(DATA, BATCH), epochs=1, divide_accumulation=OPTIONS.get("divides", False))
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    handle.finish()


def under_trainer():
    class Begin(transformers.TrainerCallback):
        def on_step_begin(self, *arguments, **others):
            observer.local = callback.local

    options = {"max_steps": STEPS} if OPTIONS.get("fixed_steps") else {"num_train_epochs": 1}
    options |= {"save_steps": INTERVAL} if OPTIONS.get("own_checkpoints") else {"save_strategy": "no"}
    if OPTIONS.get("fsdp"):
        sys.path.append(str(Path(__file__).parents[1] / "bindings/frameworks/huggingface"))
        importlib.import_module("fsdp_job").allow_fsdp_on_cpus()
        options |= {"fsdp": True, "fsdp_config": {"version": 2}}
    arguments = transformers.TrainingArguments(
        str(HOME / "own"), use_cpu=True, per_device_train_batch_size=BATCH, gradient_accumulation_steps=ACCUMULATION,
        learning_rate=RATE, warmup_steps=3, optim="adamw_torch", disable_tqdm=True, **options,
    )  # fmt: skip

    callback = huggingface.LocalStepsCallback(share_data=True, **SETTINGS)
    trainer = transformers.Trainer(net, arguments, train_dataset=DATA, callbacks=[callback, Begin])
    resumes = OPTIONS.get("own_checkpoints") and OPTIONS["attempt"]
    trainer.train(str(min(HOME.glob("own/checkpoint-??"))) if resumes else None)


def under_lightning():
    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            observer.local = callback.local
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            optimizer, scheduler = optimizer_and_scheduler()
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    callback = lightning.LocalStepsCallback(share_data=True, **SETTINGS)
    length = {"max_steps": STEPS} if OPTIONS.get("fixed_steps") else {"max_epochs": 1}
    trainer = pl.Trainer(
        accelerator="cpu", devices=PROCESSES, accumulate_grad_batches=ACCUMULATION, callbacks=[callback], logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, **length,
    )  # fmt: skip
    trainer.fit(Module(), DataLoader(DATA, BATCH))


LOOPS = {"own loop": own_loop, "accelerate": under_accelerate, "Trainer": under_trainer, "Lightning": under_lightning}

warnings.simplefilter("ignore")
transformers.logging.set_verbosity_error()
transformers.set_seed(0)
net, observer = Net(), Observer()
net.first.requires_grad_(not OPTIONS.get("teacher") and not OPTIONS.get("frozen_base"))
LOOPS[OPTIONS["loop"]]()
observer.write()
