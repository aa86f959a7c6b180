"""The binding for accelerate in this process: alone, and as the one worker of a job of threads."""

from importlib.util import find_spec

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("accelerate"), reason="pip install '.[huggingface]' in a clone"),
]


class Script:
    """`rates` has the learning rate of each update, by step."""

    def __init__(self, **settings):
        from accelerate import Accelerator

        from kvstore.bindings.accelerate import use_local_steps

        self.accelerator, self.rates = Accelerator(cpu=True), {}
        model = torch.nn.Linear(1, 1)
        self.adam = torch.optim.AdamW(model.parameters(), 1.0)
        self.adam.register_step_post_hook(self.record_rate)
        schedule = torch.optim.lr_scheduler.ExponentialLR(self.adam, 0.9)
        self.model, self.optimizer, self.schedule = self.accelerator.prepare(model, self.adam, schedule)
        self.local = use_local_steps(self.accelerator, self.model, self.optimizer, sync_every=4, **settings)

    def record_rate(self, *arguments):
        self.rates[self.local.steps] = self.adam.param_groups[0]["lr"]

    def step(self):
        self.accelerator.backward(self.model(torch.ones(1)).sum())
        self.optimizer.step()
        self.schedule.step()
        self.optimizer.zero_grad()


@pytest.mark.parametrize("has_file", [True, False])
def test_a_periodic_checkpoint_resumes_with_the_rate_of_its_step(make_job, tmp_path, has_file):
    def train(until, **resume):
        (store,) = make_job(1, checkpoint_dir=str(tmp_path), checkpoint_every=2, **resume).stores
        script = Script(kvstore=store)
        while script.local.steps < until:
            script.step()
            wait_for_snapshot(store)
        script.accelerator.free_memory()
        return script

    train(12)
    for file in () if has_file else tmp_path.glob("*.worker-*"):
        file.unlink()
    resumed = train(14, resume=resume_text(latest_whole(tmp_path)))
    assert resumed.rates == pytest.approx({step: 0.9**step for step in range(8, 14)})
    assert int(next(iter(resumed.adam.state.values()))["step"]) == (14 if has_file else 6)


@pytest.mark.parametrize(("length", "passes"), [({"epochs": 2}, [5, 5, 0]), ({"steps": 7}, [7, 0, 0])])
def test_a_single_process_has_the_passes_of_a_job(length, passes):
    script = Script()
    loader = script.local.share_data(torch.utils.data.DataLoader(range(10), 2), **length)
    assert script.local.local is None and len(loader) == passes[0]
    assert [sum(script.step() is None for _ in loader) for _ in passes] == passes
    assert loader.is_done
    script.accelerator.free_memory()
