"""Workers whose weights differ in dtype; real stores, in threads."""

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ArrayError
from tests.kvstore.conftest import NO_WAITS, wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace, together

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

F32, BF16, F16 = torch.float32, torch.bfloat16, torch.float16
PAIRS = pytest.mark.parametrize("dtypes", [(F32, BF16), (BF16, F32), (BF16, F16)], ids=str)
SCHEDULES = pytest.mark.parametrize("schedule", [{}, {"delay": 1, "fragments": 2}], ids=str)
START = torch.linspace(1.5, 1.75, 8192).view(64, 128)
STEP = 2**-6
"""Between 1 and 2, half of it is exact in all three dtypes."""


class Run:
    def __init__(self, store, dtype, **settings):
        self.store, self.net = store, torch.nn.Module()
        for name in "a", "b", "frozen":
            self.net.register_parameter(name, torch.nn.Parameter(START + store.rank, name != "frozen"))
        self.net.register_buffer("seen", torch.zeros(()))
        self.net.to(dtype)
        self.optimizer = torch.optim.SGD([self.net.a, self.net.b], 1.0)
        settings = {"compression_params": None, "outer_momentum": 0, "outer_lr": 1} | settings
        self.local = LocalSteps(self.net, 4, store, optimizer=self.optimizer, **settings)
        self.local.register_state(self.optimizer)

    def train(self, until, step=STEP):
        while self.local.steps < until:
            for weight in self.net.a, self.net.b:
                weight.grad = torch.full_like(weight, step)
            self.optimizer.step()
            self.net.seen += 1 + self.store.rank
            self.local.step()
        return self

    def finish(self):
        self.local.finish()
        return self


def assert_weights(runs, dtypes, expected):
    for run, dtype in zip(runs, dtypes, strict=True):
        for weight in run.net.a, run.net.b:
            torch.testing.assert_close(weight.data, expected.to(dtype), rtol=0, atol=0)


@PAIRS
@SCHEDULES
def test_rounds_average_the_steps_and_not_the_rounding(make_job, dtypes, schedule, caplog):
    job = make_job(2, timings=NO_WAITS)
    runs = job.parallel(lambda kv: Run(kv, dtypes[kv.rank], **schedule).train(10, kv.rank * STEP).finish())
    assert_weights(runs, dtypes, START.to(dtypes[0]) - 5 * STEP)
    assert torch.equal(runs[1].net.frozen, START.to(dtypes[0]).to(dtypes[1]))
    assert runs[1].net.seen == 10
    assert not caplog.records


@PAIRS
def test_idle_workers_leave_compressed_weights_alone_and_finish_sends_only_buffers(make_job, dtypes, monkeypatch):
    job, sent = make_job(2), set()
    transfer = type(job.stores[0].group).transfer

    def record(group, data, sizes, *others):
        sent.update(sizes.values())
        return transfer(group, data, sizes, *others)

    monkeypatch.setattr(type(job.stores[0].group), "transfer", record)
    runs = job.parallel(lambda kv: Run(kv, dtypes[kv.rank], compression_params="auto", delay=1).train(9, 0).finish())
    assert_weights(runs, dtypes, START.to(dtypes[0]))
    assert sent == {dtypes[0].itemsize}


def test_steps_below_the_jobs_precision_add_up(make_job):
    dtypes = BF16, F32
    runs = make_job(2).parallel(lambda kv: Run(kv, dtypes[kv.rank]).train(64, kv.rank * STEP / 32))
    assert_weights(runs, dtypes, START.to(BF16) - STEP)


@PAIRS
@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.costly
def test_a_joiner_of_another_dtype_trains(make_job, dtypes, lost):
    job = make_job(2, 2, min_workers=2, chunk_elements=4096)
    other = job.parallel(lambda kv: Run(kv, dtypes[0]).train(4))[1 - lost]
    joiner = Run(replace(job, lost), dtypes[1])
    runs = together(lambda: other.train(12, 0).finish(), lambda: joiner.train(12).finish())
    assert_weights(runs, dtypes, START.to(dtypes[0]) - 8 * STEP)


@PAIRS
@SCHEDULES
@pytest.mark.costly
def test_a_job_resumes_with_the_dtypes_swapped(make_job, tmp_path, dtypes, schedule):
    job = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=2)
    job.parallel(lambda kv: wait_for_snapshot(Run(kv, dtypes[kv.rank], **schedule).train(11).store))
    job = make_job(2, resume=resume_text(latest_whole(tmp_path)))
    runs = job.parallel(lambda kv: Run(kv, dtypes[1 - kv.rank], **schedule))
    assert [run.local.steps for run in runs] == [8, 8]
    job.parallel(lambda kv: runs[kv.rank].train(12).finish())
    assert_weights(runs, dtypes[::-1], START.to(dtypes[0]).to(dtypes[1]) - 12 * STEP)


@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize(
    ("saved", "loaded"),
    [((F32, BF16), (F32, F32)), ((F32, F32), (F32, BF16)), ((BF16, F32), (F32, F32)), ((F32, F32), (BF16, BF16))],
    ids=str,
)
@pytest.mark.costly
def test_a_checkpoint_between_rounds_keeps_each_workers_progress(make_job, tmp_path, saved, loaded, delay):
    def save(kv):
        Run(kv, saved[kv.rank], delay=delay).train(6, kv.rank * STEP).local.save_checkpoint(tmp_path)

    def load(kv):
        run = Run(kv, loaded[kv.rank], delay=delay)
        run.local.load_checkpoint(tmp_path)
        return run.train(10, kv.rank * STEP).finish()

    make_job(2).parallel(save)
    assert_weights(make_job(2).parallel(load), loaded, START.to(saved[0]) - 5 * STEP)


@PAIRS
def test_loaded_weights_reach_all_workers(make_job, dtypes):
    def work(kv):
        run = Run(kv, dtypes[kv.rank]).train(4)
        run.net.load_state_dict({"a": -START, "b": -START}, strict=False)
        return run.train(8).finish()

    assert_weights(make_job(2).parallel(work), dtypes, -START.to(dtypes[0]) - 4 * STEP)


@pytest.mark.parametrize("dtypes", [(F32, BF16), (BF16, F32)], ids=str)
def test_the_final_model_may_be_cast_on_some_workers_as_peft_does_to_the_best_one(make_job, dtypes):
    def work(kv):
        run = Run(kv, dtypes[kv.rank], delay=1).train(6).finish()
        run.net.float()
        return run.finish().train(10).finish()

    assert_weights(make_job(2).parallel(work), (F32, F32), START.to(dtypes[0]) - 10 * STEP)


def test_the_store_itself_refuses_another_dtype(make_job):
    _, error = make_job(2).errors(lambda kv: kv.broadcast("w", START.to((F32, BF16)[kv.rank])))
    assert isinstance(error, ArrayError) and "dtype bfloat16" in str(error)
