"""The ways to save, each as a `Way`. Run as a program, it checks those that need a process group."""

from __future__ import annotations

import gc
import importlib
import itertools
import json
import os
import sys
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
import torch.distributed as dist

import kvstore
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.torch import LocalSteps, Trainer
from kvstore.bindings.torch.checkpoint.serialize import serialize
from kvstore.checkpoint.layouts import SavedFile
from kvstore.checkpoint.periodic import KEPT_CHECKPOINTS, latest_whole
from kvstore.server.gossip.journal import Journal, JournalFile, read_journal
from tests.kvstore.conftest import wait_for_snapshot
from tests.saves.faults import Disk, Way, check_each_write

ONES = np.ones(5000, np.float32)


def model() -> torch.nn.Module:
    """It uses no random generator, which threads would share."""
    net = torch.nn.Linear(4, 4)
    for weight in net.parameters():
        weight.data.copy_(torch.arange(weight.numel()).sin().view_as(weight))
    return net


class Counter:
    """State that differs between ranks, and that no two saves have in common."""

    def __init__(self, rank: int) -> None:
        self.value = self._highest = 1000 * rank

    def advance(self) -> None:
        self.value = self._highest = self._highest + 1

    def state_dict(self) -> dict[str, int]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.value = state["value"]


class Store(Way):
    """`kv.save`, with a dense key, a table and each rank's residuals."""

    def __init__(self, kv: Any, folder: Path) -> None:
        self.kv, self.path, self.copy = kv, folder / "saved", SavedFile(folder.parent / "copy")
        kv.set_optimizer("sgd", learning_rate=1.0, momentum=0.5)
        kv.init("table", kvstore.SeededTable((4, 2), "zeros"))
        kv.set_gradient_compression({"type": "2bit", "threshold": 1e6})  # everything stays in the residual
        kv.init("w", 0 * ONES)

    def advance(self) -> Any:
        self.kv.pushpull("w", ONES)
        self.kv.push("table", kvstore.RowSparse([1], np.ones((1, 2), np.float32), shape=(4, 2)))
        return self.state()

    def state(self) -> Any:
        """Only a save shows the residual. This one is not on the disk that fails."""
        self.kv.save(self.copy)
        with_residual = self.copy.read_worker(self.kv.rank) if self.kv.num_workers > 1 else self.copy.read()
        return self.kv.pull("table").tolist(), with_residual.arrays["w"]["residual"][0]

    def save(self) -> None:
        self.kv.save(self.path)

    def load(self) -> Any:
        self.kv.load(self.path)
        return self.state()


class OptimizerStates(Way):
    """`kv.save_optimizer_states`. The momentum shows in the step that a gradient of zero causes."""

    def __init__(self, kv: Any, folder: Path) -> None:
        self.kv, self.path, self.momentum = kv, folder / "states", 0
        kv.set_optimizer("sgd", learning_rate=1.0, momentum=0.5)
        kv.init("w", 0 * ONES)

    def advance(self) -> Any:
        self.kv.pushpull("w", (self.momentum / 2 + 1) * ONES / self.kv.num_workers)
        self.momentum += 1
        return self.momentum

    def save(self) -> None:
        self.kv.save_optimizer_states(self.path)

    def load(self) -> Any:
        self.kv.load_optimizer_states(self.path)
        before = float(self.kv.pull("w")[0])
        self.momentum = before - float(self.kv.pushpull("w", 0 * ONES)[0])
        return 2 * self.momentum


class Periodic(Way):
    """A checkpoint in every round, which the servers and the worker write when the next round begins."""

    saves_until_tidy = KEPT_CHECKPOINTS

    def __init__(self, kv: Any, folder: Path) -> None:
        self.kv, self.folder = kv, folder
        kv.set_optimizer("sgd", learning_rate=1.0)
        kv.set_gradient_compression({"type": "2bit", "threshold": 1e6})
        kv.init("w", 0 * ONES)
        self.save()
        self.save()

    def advance(self) -> Any:
        return self.kv.round, self.kv.round

    def save(self) -> None:
        self.kv.pushpull("w", ONES)
        wait_for_snapshot(self.kv)

    def load(self) -> Any:
        latest = latest_whole(self.folder)
        return latest.read().steps["w"], latest.read_worker(0).arrays["w"]["residual"][0]


class GossipJournal(Way):
    def __init__(self, kv: Any, folder: Path) -> None:
        self.path = folder / "journal"
        self.journal = Journal(job="job", settings="", schema="", round=0, ranks=0, workers=[])

    def advance(self) -> Any:
        self.journal = msgspec.structs.replace(self.journal, round=self.journal.round + 1)
        return self.journal

    def save(self) -> None:
        JournalFile(self.path, lambda: self.journal, lambda: None).update()

    def load(self) -> Any:
        return read_journal(self.path)


class TrainerStates(Way):
    def __init__(self, kv: Any, folder: Path) -> None:
        self.path, net = folder / "states", model()
        self.trainer = Trainer(net, torch.optim.SGD(net.parameters(), 1.0), kvstore=kv)

    def advance(self) -> Any:
        self.trainer.set_learning_rate(self.trainer.learning_rate + 1)
        return self.trainer.learning_rate

    def save(self) -> None:
        self.trainer.save_states(self.path)

    def load(self) -> Any:
        self.trainer.load_states(self.path)
        return self.trainer.learning_rate


class Replicas(Way):
    """`LocalSteps.save_checkpoint`, at any step of a round."""

    def __init__(self, kv: Any, folder: Path, net: Any = None, **settings: Any) -> None:
        self.folder, self.net = folder, net or model()
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.01, momentum=0.5)
        self.saves_until_tidy = 2 if "delay" in settings else 1  # a round may still carry the news of a failure
        self.settings = {"sync_every": 2, "outer_momentum": 0.5, "compression_params": None} | settings
        self.local = LocalSteps(self.net, kvstore=kv, optimizer=self.optimizer, **self.settings)
        self.counter = Counter(self.local.kvstore.rank)
        self.local.register_state(self.optimizer, self.counter)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.net(torch.full((2, 4), float(self.counter.value)).sin()).sin().sum().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.counter.advance()
            self.local.step()

    def advance(self) -> Any:
        self.train(1)
        return self.state()

    def state(self) -> Any:
        weights = [getattr(weight, "to_local", weight.detach)().tolist() for weight in self.net.parameters()]
        return self.local.steps, self.counter.value, weights, serialize(self.optimizer).tobytes()

    def save(self) -> None:
        self.local.save_checkpoint(self.folder)

    def settle(self) -> None:
        self.train(self.settings["sync_every"] + self.settings.get("delay", 0))

    def load(self) -> Any:
        self.local.load_checkpoint(self.folder)
        return self.state()


class StoreOfReplicas(Replicas):
    def save(self) -> None:
        self.local.kvstore.save(self.folder / "saved")

    def settle(self) -> None:
        pass

    def load(self) -> Any:
        self.local.kvstore.load(self.folder / "saved")
        return self.state()


class Hook(Way):
    """The files that `CompressionCallback` and `compress_gradients` add to a framework's checkpoint."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.compressor = folder, Compressor({"type": "topk", "ratio": 0.1})
        self.ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256, bias=False))
        self.compressor.attach(self.ddp, "")

    def advance(self) -> Any:
        self.ddp(torch.randn(2, 256)).sin().sum().backward()
        return self.state()

    def state(self) -> Any:
        assert dist.get_rank() % 2 or self.compressor._hook.state_dict()["memory"]  # one per machine compresses
        return serialize(self.compressor._hook.state_dict()).tobytes()

    def save(self) -> None:
        self.compressor.save(self.folder)

    def load(self) -> Any:
        self.compressor.restore(self.folder)
        return self.state()


class Transformers(Way):
    """`LocalStepsCallback` must not spoil `resume_from_checkpoint=True`, which takes the latest directory."""

    def __init__(self, kv: Any, folder: Path) -> None:
        self.folder, self.step = folder, 0
        importlib.import_module("transformers.trainer")
        importlib.import_module("kvstore.bindings.huggingface")
        gc.freeze()  # each of the many runs collects garbage, and would walk these packages

    def advance(self) -> Any:
        return self.step + 1

    def save(self) -> None:
        self.step = self._train(self.step + 1, "steps")

    def load(self) -> Any:
        self.step = self._train(100, "no") - 1
        return self.step

    def is_ours(self, operation: str, path: Path) -> bool:
        """The Trainer's own save begins by creating the directory, and is not atomic. Our renames are part of it."""
        if path.parent.name.startswith("checkpoint-") and operation == "replace":
            return False
        return any(name in str(path.relative_to(self.folder)) for name in ("gradkv", "local_steps", "local-steps"))

    def _train(self, until: int, save_strategy: str) -> int:
        """Resume, take one step, and return its number."""
        import transformers

        from kvstore.bindings.huggingface import LocalStepsCallback

        class Model(torch.nn.Linear):
            def forward(self, inputs: Any) -> Any:
                return {"loss": super().forward(inputs).sin().sum()}

        class OneStep(transformers.TrainerCallback):
            def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
                control.should_training_stop = True

        arguments = transformers.TrainingArguments(
            str(self.folder), max_steps=until, save_strategy=save_strategy, save_steps=1, save_total_limit=1,
            use_cpu=True, report_to=[], disable_tqdm=True,
        )  # fmt: skip
        data = [{"inputs": torch.ones(4)}] * 8
        trainer = transformers.Trainer(Model(4, 1), arguments, train_dataset=data, callbacks=[OneStep()])
        callback = LocalStepsCallback(sync_every=2, kvstore=kvstore.create("device"), compression_params=None)
        callback.attach(trainer)
        trainer.train(resume_from_checkpoint=self.step > 0)
        assert callback.local.steps == trainer.state.global_step
        return int(trainer.state.global_step)


def _sharded() -> Any:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("machine", "device"))
    return fully_shard(model(), mesh=mesh["device"])


def _ddp(folder: Path) -> Way:
    ddp = torch.nn.parallel.DistributedDataParallel(model())
    return Replicas("dist_sync", folder / f"machine {dist.get_rank() // 2}", ddp, ddp=ddp)


IN_PROCESSES = {
    "save_checkpoint of DDP replicas": _ddp,
    "save_checkpoint of shards": lambda folder: Replicas("dist_sync", folder, _sharded()),
    "kv.save of shards": lambda folder: StoreOfReplicas("dist_sync", folder, _sharded()),
    "the hook's files": Hook,
}
"""Four processes play two machines."""


def main(folder: Path, name: str, fault: str) -> None:
    def all_gather(value: Any) -> list[Any]:
        """Through the store, which takes fewer messages than `all_gather_object`."""
        call = next(calls)
        keys = [f"test/{call}/{other}" for other in range(size)]
        store.set(keys[rank], json.dumps(value))
        return [json.loads(text) for text in store.multi_get(keys)]

    calls = itertools.count()
    store, rank, size = next(dist.rendezvous("env://"))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
    os.environ |= {"NODE_RANK": str(dist.get_rank() // 2), "DMLC_NUM_SERVER": "1"}
    disk = Disk(folder)
    disk.rank = dist.get_rank()
    way = IN_PROCESSES[name](disk.folder)
    with disk.intercepted():
        check_each_write(way, disk, fault, disk.rank, all_gather)
    if isinstance(way, Replicas):
        way.local.close()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
