"""`OwnRandomness`, for machines that the script gives one seed. `tests/whole_job` has it in real jobs."""

import json
import random

import numpy as np
import pytest
import torch

from kvstore.bindings.frameworks.randomness import OwnRandomness
from kvstore.bindings.torch.checkpoint.random_state import global_state, seed_globally, set_global_state

CPU = torch.device("cpu")


def draw():
    return random.random(), np.random.random(), torch.rand(1).item()


def train(replica, steps, seed=42):
    seed_globally(seed, CPU)
    randomness, drawn = OwnRandomness(replica, CPU, lambda own: [own]), []
    for step in steps:
        for stage in ("loading", "training", "training"):
            randomness.seed_stage(stage, step)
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


def test_a_second_finish_sends_the_generators_only_if_they_have_changed():
    other, first = train(1, [0])[0], train(0, [0])[0]
    note = first.final_note()
    first.after_training(note)
    repeated, of_first = first.final_note(), draw()
    assert repeated == (42, "") and first.final_note()[1]
    other.after_training(note)
    draw()
    other.after_training(repeated)
    assert draw() == of_first


def machine(seed_process, draw=draw, device=CPU):
    """Return what two processes of the second machine draw, in a step and after training. They seed late."""
    sent, drawn, note = {}, {}, train(0, [0])[0].final_note()
    for process in (0, 1, 0, 1):  # the first pass collects what they send

        def all_gather(own, process=process):
            sent[process] = own
            return list(sent.values())

        seed_globally(42, device)
        randomness = OwnRandomness(1, device, all_gather)
        seed_process(process)
        randomness.seed_stage("loading", 0)
        randomness.seed_stage("training", 0)
        drawn[process] = draw()
        randomness.after_training(note)
        drawn[process] += draw()
    return drawn.values()


@pytest.mark.parametrize(
    ("seed_process", "differs"),
    [
        (lambda process: seed_globally(7, CPU), [False, False, False]),
        (lambda process: seed_globally(42 + process, CPU), [True, True, True]),
        (random.seed, [True, False, False]),
        (np.random.seed, [False, True, False]),
    ],
)
def test_processes_differ_in_the_generators_that_the_script_seeds_by_rank(seed_process, differs):
    assert [one != other for one, other in zip(*machine(seed_process), strict=True)] == differs * 2


def test_a_late_seed_acts_as_an_early_one():
    drawn, _ = machine(lambda process: torch.manual_seed(2**63 + 7))
    other, _ = machine(lambda process: torch.manual_seed(7))
    assert drawn[:3] != other[:3] == tuple(train(1, [0], seed=7)[1][3:6])


def test_generators_from_a_checkpoint_are_not_taken_for_a_new_seed():
    expected = train(1, range(3))[1][-9:-6]
    train(1, range(2))
    saved = global_state()
    randomness, _ = train(1, [])
    set_global_state(saved)
    randomness.seed_stage("loading", 2)
    assert list(draw()) == expected and torch.initial_seed() == 42


@pytest.mark.parametrize("seeds_by_rank", [False, True])
def test_all_gpus_are_seeded(monkeypatch, seeds_by_rank):
    """Generators of the CPU stand in for those of two GPUs."""
    gpus = torch.Generator(), torch.Generator()
    monkeypatch.setattr(torch.cuda, "default_generators", gpus)
    monkeypatch.setattr(torch.cuda, "manual_seed", gpus[0].manual_seed)
    monkeypatch.setattr(torch.cuda, "manual_seed_all", lambda seed: [gpu.manual_seed(seed) for gpu in gpus])
    first, second = machine(
        lambda process: gpus[1].manual_seed(42 + process * seeds_by_rank),
        lambda: [gpu.initial_seed() for gpu in gpus],
        torch.device("cuda"),
    )
    assert first[0] == first[1] == second[0] != 42 and (second[1] != first[1]) == seeds_by_rank
    assert first[2:] + second[2:] == [42, 42, 42, 42 + seeds_by_rank]
