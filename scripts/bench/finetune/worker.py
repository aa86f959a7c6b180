"""One worker of the fine-tuning benchmark: the training of scripts/examples/finetune.py, with one of the systems.

It carries out the driver's orders, a line of JSON each, and answers each with a line. The driver keeps the time.
"""

from __future__ import annotations

import copy
import json
import os
import sys
from collections.abc import Callable
from typing import Any

import msgspec
import torch
import torch.distributed as dist
import transformers
from safetensors.torch import load_file

import kvstore
from kvstore.bindings.torch import DistributedOptimizer, LocalSteps
from kvstore.local_steps.unmerged import cancel_check
from scripts.bench.finetune.results import ALONE, WITH_WORKER_BATCH, Settings
from scripts.bench.network import FIRST
from scripts.bench.systems import wrap_in_ddp
from scripts.examples.finetune import WARMUP, evaluate


class Worker:
    """Its public methods are the orders. `tokens`: a safetensors file with the training and held-out sequences."""

    def __init__(self, system: str, rank: int, workers: int, settings: Settings, tokens: str) -> None:
        self._system, self._rank, self._workers, self._settings = system, rank, workers, settings
        sequences = load_file(tokens)
        batch = settings.batch * (settings.workers if system == "global" else 1)
        self._batches = sequences["train"][rank::workers].split(batch)
        self._held_out = sequences["held_out"][rank::workers]
        self._model = self._wrapped = transformers.AutoModelForCausalLM.from_pretrained(settings.model).float()
        lr = settings.worker_lr if settings.worker_lr and system in WITH_WORKER_BATCH else settings.lr
        self._optimizer: torch.optim.Optimizer = torch.optim.AdamW(self._model.parameters(), lr, fused=True)
        self._schedule = transformers.get_inverse_sqrt_schedule(self._optimizer, WARMUP)
        self._local: LocalSteps | None = None
        self._steps = 0
        self._paused_at: float | None = None
        torch.manual_seed(1000 * settings.seed + rank)  # for dropout

    def start(self, options: dict[str, Any], timing_only: bool) -> None:
        """Join the other workers. All have loaded the same weights, so no system sends them."""
        if self._system == "optimizer":
            kv, parameters = kvstore.create("dist_sync"), self._model.named_parameters()
            self._optimizer = DistributedOptimizer(self._optimizer, parameters, kv, {"type": "auto"})
        elif self._system == "local":
            every = options["sync_every"]
            # With fragments, some round would always be in flight, and the clock could not stop for an evaluation.
            self._local = LocalSteps(self._model, every, optimizer=self._optimizer, delay="auto", fragments=1)
            cancel_check()  # The benchmark evaluates the global weights and keeps no model, so it needs no `finish`.
        elif self._system not in ALONE:
            dist.init_process_group("gloo", f"tcp://{FIRST}:29500", rank=self._rank, world_size=self._workers)
            self._wrapped = wrap_in_ddp(self._model, self._system, options["rank"], skip_warm_up=timing_only)

    def train(self, until: int) -> int:
        """Return the step count. Local steps ignore `until`, and train until the next round's result is applied."""
        if self._local is not None:
            self._train_round(self._local)
        else:
            while self._steps < until:
                self._train_step()
        return self._steps

    def _train_round(self, local: LocalSteps) -> None:
        worker = local._link.worker
        assert worker is not None
        if self._paused_at is not None:  # "auto" would take the driver's evaluations for slow steps
            worker.engine.note_pause(self._paused_at)
        has_result = False
        while not has_result:
            self._train_step()
            has_result = worker.engine.writes_next
            local.step()
        self._paused_at = worker.engine.clock()

    def _train_step(self) -> None:
        tokens = self._batches[self._steps % len(self._batches)]
        self._optimizer.zero_grad()
        self._wrapped.train()(tokens, labels=tokens).loss.backward()
        if isinstance(self._optimizer, DistributedOptimizer):
            self._optimizer.synchronize()  # so that the averaged gradients are clipped
        torch.nn.utils.clip_grad_norm_(self._wrapped.parameters(), 1.0)
        self._optimizer.step()
        self._schedule.step()
        self._steps += 1

    def evaluate(self) -> float:
        """Return the summed loss of this worker's share of the held-out sequences."""
        model = self._model if self._local is None else self._global_model(self._local)
        return evaluate(model, self._held_out) * len(self._held_out)

    def _global_model(self, local: LocalSteps) -> torch.nn.Module:
        """Return the result of the last round. The worker's own weights are some steps past it, and differ by rank."""
        model: torch.nn.Module = copy.deepcopy(self._model)
        weights = {name: weight.detach() for name, weight in model.named_parameters()}
        local.kvstore.pull(list(weights), out=list(weights.values()))  # it has them already, so none are sent
        return model


def main(system: str, rank: str, workers: str, settings: str, tokens: str) -> None:
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # what libraries print is no answer
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)
    worker = Worker(system, int(rank), int(workers), msgspec.json.decode(settings, type=Settings), tokens)
    orders: dict[str, Callable[..., Any]] = {"start": worker.start, "train": worker.train, "evaluate": worker.evaluate}
    for line in sys.stdin:
        order, *arguments = json.loads(line)
        print(json.dumps(orders[order](*arguments)), file=answers)


if __name__ == "__main__":
    main(*sys.argv[1:])
