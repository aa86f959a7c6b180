"""One fine-tuning job on spot machines, in every framework, and a short soak. They share the imports of `python`."""

import os
import subprocess

import pytest

from scripts.tools.spot import checks, driver
from scripts.tools.spot.history import MACHINE, Gate, History
from scripts.tools.spot.machines import environment
from scripts.tools.spot.plan import FIRST, LOOPS, PYTHON, Event, Plan, plan_of
from tests.scripts.test_network import needs_root

pytestmark = pytest.mark.slow

EVENTS = (
    Event("preempt", machine=2, share=0.1),
    Event("join", machine=3, share=0.2, size=1),
    Event("reboot", FIRST, share=0.45, moment="at a checkpoint"),
)


@needs_root
@pytest.mark.parametrize("loop", LOOPS)
def test_a_job_survives_a_preemption_a_join_and_a_reboot(loop, python, tmp_path):
    outcome = driver.run(Plan(loop, sizes=(2, PYTHON, 2), epochs=3, events=EVENTS), tmp_path, python)

    assert checks.violations(outcome) == [], checks.summary(outcome)
    assert outcome.exit_codes == {0: 0, 1: 0, 3: 0}
    assert list(outcome.models) == [0, 1, 3]
    first_steps = [steps[0] for steps in outcome.history.steps_by_process()]
    assert {first.updates for first in first_steps if first.run == 0} == {1}, "the joiner has read another's disk"
    resumed = [first for first in first_steps if first.run == 1]
    assert {first.machine for first in resumed} == {0, 1, 3}
    assert all(first.step > 0 for first in resumed), "the job must resume, not start over"
    assert all(first.updates > 1 for first in resumed), "each machine must find its optimizer's state on its own disk"


@pytest.mark.parametrize("loop", LOOPS)
def test_the_same_script_runs_under_torchrun(loop, python, tmp_path):
    plan, history = Plan(loop, sizes=(2,), epochs=1), History(tmp_path)
    Gate(plan.epochs, plan.settings, step=driver.NO_LIMIT, may_finish=True).write(tmp_path)
    variables = os.environ | environment(tmp_path) | {MACHINE: "0"}
    command = driver.training_command(loop, 2, python)
    subprocess.run(command, cwd=tmp_path, env=variables, timeout=driver.STUCK, check=True)

    history.update()
    [model] = driver.evaluate(loop, [tmp_path / "model"], tmp_path, python)
    outcome = checks.Outcome(plan, history, models={0: model})
    assert checks.violations(outcome) == [], checks.summary(outcome)
    assert len(history.steps_by_process()) == 2


@needs_root
def test_a_short_soak(python, tmp_path):
    plan = plan_of(43, 3)
    assert [event.kind for event in plan.events] == ["nan", "freeze", "join", "leave"], "choose another seed"
    outcome = driver.run(plan, tmp_path, python)
    assert checks.violations(outcome) == [], checks.summary(outcome)
