"""`OwnRandomness`, for machines that the script gives one seed. `tests/whole_job` has it in real jobs."""

import json
import random

import numpy as np
import torch

from kvstore.bindings.frameworks.randomness import OwnRandomness
from kvstore.bindings.torch.checkpoint.random_state import seed_globally

CPU = torch.device("cpu")


def draw():
    return random.random(), np.random.random(), torch.rand(1).item()


def train(replica, steps, seed=42):
    seed_globally(seed, CPU)
    randomness, drawn = OwnRandomness(replica, CPU, lambda own: [own]), []
    for step in steps:
        for stage in ("loading", "training", "training"):
            randomness.before(stage, step)
            drawn += draw()
    return randomness, drawn


def test_the_first_machine_draws_what_it_would_alone():
    seed_globally(42, CPU)
    alone = [number for _ in range(9) for number in draw()]
    assert train(0, range(3))[1] == alone


def test_no_number_repeats_between_machines_steps_or_seeds():
    drawn = [number for replica in range(3) for seed in (1, 2) for number in train(replica, range(3), seed)[1]]
    assert len(set(drawn)) == len(drawn)


def test_a_resumed_machine_continues_its_stream():
    assert train(1, [2])[1] == train(1, range(3))[1][-9:]


def test_after_training_the_machines_draw_alike_unless_their_seeds_differ():
    note, of_first = json.loads(json.dumps(train(0, range(3))[0].final_note())), draw()
    train(1, range(5))[0].after_training(note)
    assert draw() == of_first and torch.initial_seed() == 42
    train(1, range(5), seed=7)[0].after_training(note)
    assert draw() == tuple(train(0, [0], seed=7)[1][:3])
