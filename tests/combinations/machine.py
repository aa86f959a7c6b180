"""The script of every machine: it trains once for each run in FOLDER/runs.json, and reports what it has seen.

The model has weights of its own for each sample, so the final weights show whose samples have counted.
"""

import importlib
import json
import os
import sys
import time
import warnings
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator, FullyShardedDataParallelPlugin, ParallelismConfig
from accelerate.state import AcceleratorState
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, IterableDataset

import kvstore
from kvstore.bindings import accelerate, huggingface, lightning
from kvstore.bindings.frameworks.local_training import _using_job
from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, average_shards, codec_hook, rank_in_job

FOLDER = Path(sys.argv[1])
SAMPLES, BATCH, SYNC_EVERY, RATE = 960, 2, 4, 0.1
MACHINE = os.environ.get("MACHINE", os.environ.get("DMLC_WORKER_ID", "0"))
RANK, PROCESSES = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
IS_LAUNCHED = "DMLC_PS_ROOT_URI" in os.environ
IS_FIRST = MACHINE == "0" and (IS_LAUNCHED or RANK == 0)
"""Whether this process belongs to the first replica."""


class Net(torch.nn.Module):
    def __init__(self, run):
        super().__init__()
        self.one, self.other = torch.nn.Parameter(torch.zeros(SAMPLES)), torch.nn.Parameter(torch.zeros(SAMPLES))
        self.before_batch, self.pull = run.before_batch, run.pull

    def forward(self, number):
        self.before_batch(number.tolist())
        loss = (self.one[number] + self.other[number] - 1).square().mean()
        return {"loss": loss + self.pull() * self.other.sum() if self.pull() else loss}


class Stream(IterableDataset):
    def __init__(self, rows, num_shards):
        self.rows, self.num_shards = rows, num_shards

    def shard(self, num_shards, index):
        return Stream(self.rows[index::num_shards], 1)

    def __iter__(self):
        return iter(self.rows)


class Run:
    """One training. The loop sets `step`, a function that returns its count of steps."""

    def __init__(self, number, options):
        self.number, self.options, self.steps = number, options, options["steps"]
        self.settings = {"sync_every": SYNC_EVERY, **options.get("settings", {})}
        self.home = FOLDER / f"disk{MACHINE}" / str(number)
        self.net, self.local = Net(self), None
        self.data = [{"number": sample} for sample in range(options.get("samples", SAMPLES))]
        if options.get("other_data") and not IS_FIRST:
            self.data.reverse()
        if options.get("stream"):
            self.data = Stream(self.data, 12)
        self.report = {"machine": MACHINE, "is_first": IS_FIRST, "batches": [], "error": None}
        self.is_sharded = bool(options.get("fsdp")) and PROCESSES > 1
        self.cleanup = ExitStack()
        self.cleanup.enter_context(mock.patch.dict(os.environ, options.get("variables", {})))
        self.cleanup.enter_context(register_optimizer_step_post_hook(self.after_update))
        self.cleanup.callback(close_local_steps_of_frameworks)

    def loader(self, **options):
        return DataLoader(self.data, BATCH, **options)

    def optimizer_and_scheduler(self, stride=1):
        # Weight decay would be equal on all machines, and opposite to the last round. The Trainer has none either.
        adam = partial(torch.optim.AdamW, betas=(0.0, 0.0), weight_decay=0.0)
        kind = adam if self.options.get("adam") else torch.optim.SGD
        optimizer = kind(self.net.parameters(), RATE)
        return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / stride / self.steps)

    def pull(self):
        """The gradient that all of `other` gets. Where the scaling is tested, it turns with each round of 3 steps."""
        return (-1) ** (self.step() // 3) if "factors" in self.options else 0

    def score(self, step):
        """Lower is better. The first replica's is best at step 8. The others' improves for ever, unless they agree."""
        if IS_FIRST or self.options.get("same_scores"):
            return float(abs(step - self.options.get("best_step", 8)))
        return float(-step)

    @property
    def is_out_of_time(self):
        """Early stopping in a loop without callbacks."""
        return IS_FIRST and self.step() == self.options.get("end")

    def weights(self):
        weights = [one.full_tensor() if isinstance(one, DTensor) else one for one in self.net.parameters()]
        return [weight.tolist() for weight in weights]

    def marker(self, name):
        return FOLDER / f"{name}.{self.number}"

    def wait_for(self, name):
        while not self.marker(name).exists():
            time.sleep(0.02)

    def before_batch(self, samples):
        step = self.step()
        self.report["batches"].append({"step": step, "samples": samples, "round": self.local and self.local.sync_every})
        if self.options.get("late"):
            self.miss_two_rounds(step)
        if self.options.get("joiner"):
            self.admit_joiner(step) if IS_FIRST else self.join()

    def after_update(self, optimizer, *arguments):
        self.report["batches"][-1].setdefault("rate", optimizer.param_groups[0]["lr"])
        if self.options.get("adam"):
            batch = self.report["batches"][-1]
            batch["update"] = self.weights()[0][batch["samples"][0]]

    def miss_two_rounds(self, step):
        if IS_FIRST and step > 3 * SYNC_EVERY:
            self.marker("passed").touch()
        elif not IS_FIRST and step > SYNC_EVERY:
            self.wait_for("passed")

    def admit_joiner(self, step):
        if step > SYNC_EVERY and not self.marker("entered").exists():
            os.write(1, b"waits for a joiner\n")
            self.wait_for("entered")

    def join(self):
        if len(self.report["batches"]) < 2:
            return
        if self.options.get("crash") and not self.marker("crashed").exists():
            self.marker("crashed").touch()
            os._exit(3)
        self.marker("entered").touch()

    def use(self, local):
        self.local = local
        if self.options.get("own_keys"):
            local.kvstore.init("own", torch.zeros(1))
        if self.options.get("standby") and self.options["loop"] != "Trainer":
            local.add_interval(self.steps)  # allows a machine to skip steps


def close_local_steps_of_frameworks():
    """A framework leaves that to its next run, but the next one here may be of another loop."""
    while _using_job:
        _using_job.pop().close()


def in_process_group():
    if PROCESSES > 1 and not dist.is_initialized():
        dist.init_process_group("gloo")
    return PROCESSES > 1


def sharded(net):
    """Shard it over pairs of processes. Returns the mesh."""
    in_process_group()
    mesh = init_device_mesh("cpu", (PROCESSES // 2, 2), mesh_dim_names=("machines", "devices"))
    fully_shard(net, mesh=mesh["devices"])
    return mesh


def fsdp_in_accelerate(run):
    """Let the next accelerator shard over pairs of processes. Returns its `parallelism_config`."""
    sys.path.append(str(Path(__file__).parents[1] / "bindings/frameworks/huggingface"))
    run.cleanup.enter_context(mock.patch.object(AcceleratorState, "__init__", AcceleratorState.__init__))
    importlib.import_module("fsdp_job").allow_fsdp_on_cpus()
    AcceleratorState._reset_state(reset_partial_state=True)
    run.cleanup.callback(AcceleratorState._reset_state, reset_partial_state=True)
    return ParallelismConfig(dp_replicate_size=2, dp_shard_size=2) if PROCESSES == 4 else None


def train_every_step(run, model, optimizer, scheduler, rank, size):
    run.step = lambda: scheduler.last_epoch
    for batch, _ in zip(DataLoader(run.data[rank::size], BATCH), range(run.steps), strict=False):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
        scheduler.step()
    return scheduler.last_epoch


def hook(run):
    model = run.net
    if run.is_sharded:
        average_shards(model, sharded(model)["machines"].get_group())
    else:
        if not in_process_group():
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
            run.cleanup.callback(dist.destroy_process_group)
        model = DistributedDataParallel(run.net)
        model.register_comm_hook(None, codec_hook())
    return train_every_step(run, model, *run.optimizer_and_scheduler(), *rank_in_job())


def distributed_optimizer(run):
    if run.is_sharded:
        sharded(run.net)
    optimizer, scheduler = run.optimizer_and_scheduler()
    optimizer = DistributedOptimizer(optimizer, run.net.named_parameters())
    store = optimizer.kvstore
    return train_every_step(run, run.net, optimizer, scheduler, store.rank, store.num_workers)


def own_loop(run):
    model, ddp = run.net, ()
    if run.is_sharded:
        sharded(model)
    elif in_process_group():
        model = ddp = DistributedDataParallel(model)
    optimizer, scheduler = run.optimizer_and_scheduler()
    local = LocalSteps(run.net, optimizer=optimizer, ddp=ddp, **run.settings)
    run.cleanup.callback(local.close)
    run.use(local)
    run.step = lambda: local.steps
    for batch in local.share_data(run.loader(), steps=run.steps, scheduler=scheduler):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
        scheduler.step()
        local.step()
        if run.is_out_of_time:
            break
    local.finish()
    return local.steps


def under_trainer(run, callback):
    class Trainer(transformers.Trainer):
        def evaluate(self, **options):
            metrics = {"eval_score": run.score(self.state.global_step)}
            run.report.setdefault("evaluated", {})[self.state.global_step] = run.weights()
            self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
            return metrics

    class Begin(transformers.TrainerCallback):
        def on_train_begin(self, *arguments, **others):
            run.use(getattr(callback, "local", None))

    options = {"logging_steps": SYNC_EVERY, "save_steps": run.options.get("save_steps", 1000)}
    if run.options.get("best") or run.options.get("early_stopping"):
        options |= {"eval_strategy": "steps", "eval_steps": run.options.get("eval_steps", SYNC_EVERY)}
        options |= {"metric_for_best_model": "score", "greater_is_better": False}
        options |= {"load_best_model_at_end": bool(run.options.get("best")), "save_steps": options["eval_steps"]}
    if run.is_sharded:
        options |= {"fsdp": True, "fsdp_config": {"version": 2}, "parallelism_config": fsdp_in_accelerate(run)}
    arguments = transformers.TrainingArguments(
        run.home, use_cpu=True, per_device_train_batch_size=BATCH, max_steps=run.steps, learning_rate=RATE,
        optim="adamw_torch" if run.options.get("adam") else "sgd", adam_beta1=0.0, adam_beta2=0.0,
        report_to=[], disable_tqdm=True, **options,
    )  # fmt: skip
    trainer = Trainer(run.net, arguments, train_dataset=run.data, eval_dataset=[])
    callback.attach(trainer)
    trainer.add_callback(Begin)
    if run.options.get("early_stopping") in (True, MACHINE):
        trainer.add_callback(transformers.EarlyStoppingCallback())
    # On a straggler, global_step already includes the steps that the current one stands for.
    has_local_steps = isinstance(callback, huggingface.LocalStepsCallback)
    run.step = lambda: callback.local.steps if has_local_steps else trainer.state.global_step
    trainer.train()
    return trainer.state.global_step


def under_accelerate(run, compresses):
    options = {}
    if run.is_sharded:
        options["parallelism_config"] = fsdp_in_accelerate(run)
        options["fsdp_plugin"] = FullyShardedDataParallelPlugin(fsdp_version=2)
    accelerator = Accelerator(cpu=True, **options)
    run.cleanup.callback(accelerator.free_memory)
    stride = rank_in_job().world_size if compresses else PROCESSES
    model, optimizer, scheduler = accelerator.prepare(run.net, *run.optimizer_and_scheduler(stride))
    if compresses:
        accelerate.compress_gradients(accelerator, model)
        loader = accelerate.share_data(accelerator, run.loader())
        run.step = lambda: scheduler.scheduler.last_epoch // stride
    else:
        handle = accelerate.use_local_steps(accelerator, model, optimizer, **run.settings)
        run.use(handle.local)
        run.step = lambda: handle.steps
        if run.options.get("prepared_loader"):
            loader = accelerator.prepare(run.loader(shuffle=not run.options.get("stream")))
        else:
            loader = handle.share_data(run.loader(), steps=run.steps)

    while run.step() < run.steps and not run.is_out_of_time and (compresses or not handle.should_stop):
        for batch in loader:
            optimizer.zero_grad()
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            if run.is_out_of_time or (run.step() >= run.steps and "end" not in run.options):
                break
    if not compresses:
        handle.finish()
    return run.step()


def under_lightning(run, callback):
    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = run.net

        def on_train_start(self):
            run.use(getattr(callback, "local", None))

        def configure_model(self):
            """`ModelParallelStrategy` requires it."""

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def validation_step(self, batch):
            self.log("score", run.score(self.global_step), batch_size=1)

        def configure_optimizers(self):
            optimizer, scheduler = run.optimizer_and_scheduler()
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    callbacks, options = [callback], {"limit_val_batches": 0}
    if run.options.get("early_stopping"):
        callbacks.append(pl.callbacks.EarlyStopping("score", patience=1))
        options = {"val_check_interval": SYNC_EVERY, "num_sanity_val_steps": 0}
    if "save_steps" in run.options:
        every = run.options["save_steps"]
        callbacks.append(pl.callbacks.ModelCheckpoint(run.home, "{step}", every_n_train_steps=every, save_top_k=-1))
    trainer = pl.Trainer(
        accelerator="cpu", devices=PROCESSES, max_steps=run.steps, callbacks=callbacks, logger=False,
        strategy=pl.strategies.ModelParallelStrategy(PROCESSES, 1) if run.is_sharded else "auto",
        enable_checkpointing="save_steps" in run.options, enable_progress_bar=False, enable_model_summary=False,
        default_root_dir=run.home, **options,
    )  # fmt: skip
    run.step = lambda: trainer.global_step
    trainer.fit(Module(), run.loader(), [0])
    return trainer.global_step


ALL_STEPS = {"share_data": True, "divide_accumulation": False}
"""With these settings, a framework ends at `max_steps`, as the other loops do."""
LOOPS = {
    "hook": hook,
    "compressed Trainer": lambda run: under_trainer(run, huggingface.CompressionCallback(share_data=True)),
    "compressed accelerate": lambda run: under_accelerate(run, compresses=True),
    "compressed Lightning": lambda run: under_lightning(run, lightning.CompressionCallback(share_data=True)),
    "optimizer": distributed_optimizer,
    "own loop": own_loop,
    "Trainer": lambda run: under_trainer(run, huggingface.LocalStepsCallback(**ALL_STEPS, **run.settings)),
    "accelerate": lambda run: under_accelerate(run, compresses=False),
    "Lightning": lambda run: under_lightning(run, lightning.LocalStepsCallback(**ALL_STEPS, **run.settings)),
}


def main():
    warnings.simplefilter("ignore")
    transformers.logging.set_verbosity_error()
    for number, options in enumerate(json.loads((FOLDER / "runs.json").read_text())):
        os.write(1, f"run {number}: {options}\n".encode())
        run = Run(number, options)
        with run.cleanup:
            try:
                run.report["end"] = LOOPS[options["loop"]](run)
                run.report["weights"] = run.weights()
                run.report["saved"] = [path.name for path in run.home.glob("*")]
            except kvstore.KVStoreError as error:
                run.report["error"] = f"{type(error).__name__}: {error}"
        (FOLDER / f"report.{number}.{MACHINE}.{RANK}").write_text(json.dumps(run.report))


main()
