"""One worker of elastic.py: the training of scripts/examples/finetune.py, in a job that workers join and leave.

It loads the model, and joins the job at the first line on its standard input. A later line makes it send garbage in
one round. It reports to the driver in lines of JSON.
"""

from __future__ import annotations

import json
import os
import select
import sys

import torch
import transformers
from safetensors.torch import load_file
from torch.utils.data import DataLoader

from kvstore.bindings.torch import ElasticSampler, LocalSteps
from scripts.examples.finetune import WARMUP, evaluate, train_step

GARBAGE = 1e4
"""The factor on the learning rate of one step."""


def main(model_name: str, tokens: str, steps: int, sync_every: int, batch: int, lr: float, seed: int) -> None:
    reports = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # what libraries print is no report

    def report(**fields: float) -> None:
        print(json.dumps(fields), file=reports)

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)
    sequences, rank = load_file(tokens), int(os.environ["DMLC_WORKER_ID"])
    model = transformers.AutoModelForCausalLM.from_pretrained(model_name).float()
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    schedule = transformers.get_inverse_sqrt_schedule(optimizer, WARMUP)
    torch.manual_seed(1000 * seed + rank)  # for dropout
    report(rank=rank)
    input()

    local = LocalSteps(model, optimizer=optimizer, sync_every=sync_every)
    local.register_state(optimizer, schedule)
    sampler = ElasticSampler(sequences["train"], local, samples_per_step=batch, seed=seed)
    for sequence_batch in DataLoader(sequences["train"], batch_size=batch, sampler=sampler):
        if (local.steps + 1) % sync_every == 0 and select.select([sys.stdin], [], [], 0)[0]:
            input()
            optimizer.param_groups[0]["lr"] *= GARBAGE  # the schedule resets it
        train_step(model, optimizer, sequence_batch)
        schedule.step()
        local.step()
        if local.steps and local.steps % sync_every == 0:
            report(round=local.steps // sync_every, left_out=local.times_left_out)
        if local.steps >= steps:
            break
    local.finish()
    report(loss=evaluate(model, sequences["held_out"]))


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
