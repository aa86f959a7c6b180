"""accelerate loops that count their own steps, as the one worker of a job of threads, or without a job."""

from itertools import islice

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ParameterError
from tests.bindings.frameworks.huggingface.test_accelerate import Script, in_job, pytestmark, torch  # noqa: F401
from tests.kvstore.conftest import wait_for_snapshot


@pytest.fixture
def start(in_job):  # noqa: F811
    def make(job=None, **arguments):
        script = in_job(**job or {})
        return script, script.local.share_data(torch.utils.data.DataLoader(range(10)), **arguments or {"epochs": 1})

    return make


@pytest.mark.parametrize("end", [{"epochs": 1}, {"steps": 10}])
def test_a_loop_that_never_exhausts_its_last_pass_has_finished(start, end):
    script, loader = start(**end)
    batches, participation = iter(loader), script.local.local.kvstore.participation
    script.train(islice(batches, 9))
    assert not participation.has_finished
    script.train(islice(batches, 1))
    assert participation.has_finished and participation.tally.trained == 10


def test_an_empty_pass_after_a_break_waits_for_no_other_machine(start, monkeypatch):
    script, loader = start()
    script.train(islice(loader, 10))
    monkeypatch.setattr(script.local.local, "finish", lambda **_: pytest.fail("finish is a collective"))
    assert script.train(loader) == []


def test_skip_first_batches_leaves_the_position_to_the_job(start, tmp_path):
    script, loader = start()
    before = script.train(islice(loader, 6))
    script.accelerator.save_state(tmp_path)
    script, loader = start()
    script.accelerator.load_state(tmp_path)
    assert sorted(before + script.train(script.accelerator.skip_first_batches(loader, 6))) == [[i] for i in range(10)]
    assert list(script.accelerator.skip_first_batches(torch.utils.data.DataLoader(range(3)), 2)) == [2]


def test_the_function_skip_first_batches_names_the_method(start):
    from accelerate import skip_first_batches

    with pytest.raises(AttributeError, match="call skip_first_batches as a method of the accelerator"):
        skip_first_batches(start()[1], 3)


@pytest.mark.parametrize(("end", "skipped"), [({"epochs": 1}, 7), ({"steps": 30}, 27)])
def test_a_single_process_skips_the_batches(end, skipped):
    script = Script()
    loader = script.local.share_data(torch.utils.data.DataLoader(range(10)), **end)
    assert script.train(islice(script.accelerator.skip_first_batches(loader, skipped), 3)) == [[7], [8], [9]]
    script.accelerator.free_memory()


def test_a_checkpoint_of_the_script_that_is_later_than_the_periodic_one_is_used(start, tmp_path):
    script, loader = start({"checkpoint_dir": str(tmp_path), "checkpoint_every": 2}, steps=20)
    script.train(islice(loader, 13))
    script.accelerator.save_state(tmp_path / "step_13")
    wait_for_snapshot(script.local.local.kvstore)
    job = {"resume": resume_text(latest_whole(tmp_path))}

    resumed, rest = start(job, steps=20)
    assert resumed.local.steps == 8
    resumed.accelerator.load_state(tmp_path / "step_13")
    assert resumed.train(rest) == script.train(loader)
    assert resumed.model.bias == script.model.bias


def test_the_count_of_batches_in_a_checkpoint_of_a_divided_step_does_not_shorten_the_first_step(in_job, tmp_path):  # noqa: F811
    script = in_job()
    accelerator = script.accelerator
    accelerator.gradient_accumulation_steps, accelerator.step = 4, 2
    loader = script.local.share_data(torch.utils.data.DataLoader(range(8)), epochs=1)
    accelerator.save_state(tmp_path)
    accelerator.load_state(tmp_path)
    steps = []
    for _ in loader:
        with accelerator.accumulate(script.model):
            script.step()
        steps.append(script.local.steps)
    accelerator.gradient_accumulation_steps = 1  # all accelerators share it
    assert steps == [0, 0, 0, 1, 1, 1, 1, 2]


def test_a_loop_may_accumulate_without_the_accelerator(start):
    script, loader = start(epochs=1, accumulation_steps=2)
    for index, _ in enumerate(loader):
        if (index + 1) % 2 == 0:
            script.step()
    assert script.rates == pytest.approx({step: 0.9**step for step in range(5)})


def test_only_the_accumulation_of_the_accelerator_can_be_divided(start):
    with pytest.raises(ParameterError, match="accumulation_steps: got 2, expected the accelerator's"):
        start(epochs=1, accumulation_steps=2, divide_accumulation=True)


def test_a_loop_that_asks_for_split_batches_needs_a_loader_that_only_shuffles(in_job):  # noqa: F811
    loader = torch.utils.data.DataLoader(range(4), 2, sampler=[3, 2, 1, 0])
    with pytest.raises(ParameterError, match=r"divide_batch.*sampler chooses the batches"):
        in_job().local.share_data(loader, epochs=1, divide_batch=True)
