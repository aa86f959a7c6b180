"""A job with `max_steps` says that it ends no sooner, and its advice works."""

import pytest

pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

from tests.bindings.frameworks.huggingface.test_accumulation import (
    Generating,
    run_job,
    threads_always_step,  # noqa: F401
    trainer_of,
)

pytestmark = pytest.mark.slow

LINE = "with max_steps=12, more machines train on more data and end no sooner. To end sooner, "
LIMITED = {"max_steps": 12, "gradient_accumulation_steps": 2}


@pytest.fixture
def told(caplog):
    return lambda: [text for text in caplog.messages if "max_steps" in text]


@pytest.mark.parametrize("accumulation", [1, 2])
@pytest.mark.parametrize("optim", ["adamw_torch", "sgd"])
@pytest.mark.costly
def test_the_named_setting_leaves_each_of_three_machines_a_third(make_job, tmp_path, told, accumulation, optim):
    arguments = LIMITED | {"gradient_accumulation_steps": accumulation, "optim": optim}
    assert sum(run_job(make_job, tmp_path, arguments=arguments).batches) == 12 * accumulation
    divided = run_job(make_job, tmp_path, arguments=arguments, divide_accumulation=True)
    assert 4 * accumulation <= sum(divided.batches) < 5 * accumulation  # the last step is a whole one
    assert told() == [LINE + "pass divide_accumulation=True"]


@pytest.mark.parametrize("settings", [{"auto_scale": False}, {"outer_lr": 0.5}, {"kind": Generating}])
@pytest.mark.costly
def test_a_job_that_would_refuse_the_setting_does_not_name_it(make_job, tmp_path, told, settings):
    run_job(make_job, tmp_path, arguments=LIMITED, **settings)
    assert told() == [LINE + "lower max_steps"]


@pytest.mark.costly
def test_epochs_a_single_machine_and_an_explicit_choice_get_no_line(make_job, tmp_path, told):
    run_job(make_job, tmp_path, arguments={"num_train_epochs": 0.1})
    run_job(make_job, tmp_path, arguments=LIMITED, divide_accumulation=False)
    trainer_of(tmp_path, make_job(1).stores[0], arguments=LIMITED).train()
    assert told() == []
