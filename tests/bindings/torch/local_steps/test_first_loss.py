"""A rise of the loss is measured against the progress of the whole training run, also after a resume."""

import pytest

torch = pytest.importorskip("torch")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.checkpoint.periodic import latest_whole, resume_text  # noqa: E402

pytestmark = pytest.mark.slow

ALARM = "well above its best"


def start(store):
    model = torch.nn.Linear(2, 1)
    return LocalSteps(model, 2, store, optimizer=torch.optim.SGD(model.parameters(), 0.1))


def train(local, losses):
    for loss in losses:
        local.record_loss(loss)
        local.step()


@pytest.mark.parametrize("way", ["periodic", "save_checkpoint"])
@pytest.mark.parametrize(("last", "alarms"), [(0.002, 0), (0.5, 1)])
def test_a_resumed_job_knows_its_first_loss(make_job, tmp_path, caplog, way, last, alarms):
    settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 1} if way == "periodic" else {}

    def first_part(store):
        local = start(store)
        train(local, [2.0, 2.0, *[0.001] * 6])
        if way == "save_checkpoint":
            local.save_checkpoint(tmp_path)

    def second_part(store):
        local = start(store)
        if way == "save_checkpoint":
            local.load_checkpoint(tmp_path)
        assert local.steps >= 2
        train(local, [*[0.001] * 32, *[last] * 8])
        local.finish()

    make_job(2, **settings).parallel(first_part)
    if way == "periodic":
        settings["resume"] = resume_text(latest_whole(tmp_path))
    make_job(2, **settings).parallel(second_part)
    assert caplog.text.count(ALARM) == alarms


def test_a_second_run_is_not_compared_with_the_first(make_job, caplog):
    def two_runs(store):
        local = start(store)
        train(local, [*[100.0] * 4, *[0.1] * 36])
        local.finish()
        local.restart()
        train(local, [*[1.0] * 32, *[2.0] * 8])
        local.finish()

    make_job(2).parallel(two_runs)
    assert caplog.text.count(f"ends at 2, {ALARM}, 1 after") == 1
