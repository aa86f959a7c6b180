"""The seeded soak: its plans and its command. test_scenario.py has a short run."""

from click.testing import CliRunner

from scripts.tools import soak
from scripts.tools.spot.plan import FINISH, FIRST, KINDS, LOOPS, MOMENTS, plan_of


def test_a_seed_gives_the_same_plan():
    assert plan_of(5, 6) == plan_of(5, 6) != plan_of(6, 6)


def test_twenty_seeds_cover_all_loops_events_and_settings():
    plans = [plan_of(number, 6) for number in range(1, 21)]
    events = [event for plan in plans for event in plan.events]
    assert {plan.loop for plan in plans} == set(LOOPS)
    assert {event.kind for event in events} == set(KINDS)
    assert {event.moment for event in events} == {*MOMENTS, FINISH}
    for name in ("fragments", "delay", "round_deadline", "balance", "compression_params"):
        assert len({str(plan.settings[name]) for plan in plans}) > 1, name


def test_a_long_run_lets_two_machines_live_long_enough_to_show_a_leak():
    for number in range(20):
        plan = plan_of(number, 6, seconds=1800)
        during = [event for event in plan.events if event.moment != FINISH]
        assert len(during) == 30
        assert not [event for event in during if event.share > 0.3 and event.machine in (FIRST, 1)]


def test_the_command_takes_seeds_and_ranges():
    shown = CliRunner().invoke(soak.main, ["2-4", "9", "--loop", "sft", "--show"])
    heads = [line.partition(",")[0] for line in shown.output.splitlines() if line.startswith("seed")]
    assert heads == ["seed 2: sft", "seed 3: sft", "seed 4: sft", "seed 9: sft"]
    refused = CliRunner().invoke(soak.main, ["4-2"])
    assert refused.exit_code == 2 and "a range such as 1-20" in refused.output
