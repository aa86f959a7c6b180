"""What `plan` predicts for a job of `launch`, whose traffic all crosses the first machine's link."""

import pytest

from kvstore.server.measure import launched, plan

MBIT = 125_000
AUTO = plan.CodecCost(share=2.1 / 32, encode=1e-9, decode=3e-10)


@pytest.mark.parametrize(
    ("machines", "first", "measured", "is_limit"),
    [(2, None, 2.4, False), (4, None, 5.5, True), (8, None, 11.5, True), (8, 500 * MBIT, 2.2, False)],
)
def test_rounds_on_home_links(monkeypatch, machines, first, measured, is_limit):
    monkeypatch.setattr(launched, "measure_merge", lambda: 2e-9)
    job = plan.PlannedJob(machines, 12.6e6, 0.5, 20 * MBIT, 0.04, 0.005, 100 * MBIT, first_bandwidth=first)
    assert plan.launched_round(job, AUTO, AUTO) == pytest.approx(measured, rel=0.3)
    assert ("That link is the limit" in plan.launch_verdict(job, "auto", AUTO, AUTO)) == is_limit


def test_the_length_of_the_rounds_and_the_traffic(monkeypatch):
    monkeypatch.setattr(launched, "measure_merge", lambda: 2e-9)
    job = plan.PlannedJob(8, 40e6, 12, 100 * MBIT, 0.15, 0.001)
    text = plan.launch_verdict(job, "auto", AUTO, AUTO)
    assert "rounds of about 3 steps" in text
    assert "sends 1.1 GB per hour, and the first one 7.8 GB per hour" in text  # 100 rounds of 10.5 MB, and headers
    assert plan.launched_length(job, exchange_seconds=360) == 39, "in three fragments"


def test_a_divided_accumulation_has_more_rounds_and_more_traffic(monkeypatch):
    monkeypatch.setattr(launched, "measure_merge", lambda: 2e-9)
    text = plan.launch_verdict(
        plan.PlannedJob(8, 40e6, 12, 100 * MBIT, 0.15, 0.001, accumulation=8), "auto", AUTO, AUTO
    )
    assert "rounds of about 6 steps, each with 1 of the 8 batches" in text
    assert "the first one 30 GB per hour" in text  # 390 rounds of 7 times 10.5 MB, and headers


@pytest.mark.parametrize(
    ("exchange", "length", "wait"), [(0.5, 3, 0), (1.1, 3, 0.1), (8, 9, 0)], ids=["hidden", "late", "in-fragments"]
)
def test_a_round_costs_its_copies_and_what_the_delay_does_not_hide(monkeypatch, exchange, length, wait):
    monkeypatch.setattr(launched, "launched_round", lambda *_: exchange)
    job, way = plan.PlannedJob(4, 10e6, 4, 100 * MBIT, 0.1, accumulation=4), plan.LocalStepsMethod("auto", AUTO, AUTO)
    assert way.length(job) == length
    assert way.seconds(job) == pytest.approx(4 * (length + 0.06 + wait) / length)


def test_the_codec_with_the_shortest_rounds_is_recommended():
    job = plan.PlannedJob(8, 40e6, 1, 20 * MBIT, 0.15)
    found = plan.ways(job, {"2bit": (AUTO, plan.CodecCost()), "auto": (AUTO, AUTO)})
    assert plan.best_first(found, job)[0].name == "local steps, 2bit", "its long rounds copy less often"
    assert plan.recommended(found, job).name == "local steps, auto"
