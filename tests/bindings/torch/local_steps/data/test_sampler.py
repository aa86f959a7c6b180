"""`ElasticSampler` with a real `DataLoader`, in jobs of threads."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ConfigError, MismatchError, ParameterError
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import ElasticSampler, LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

SIZE, BATCH, ACCUMULATION, EVERY = 1500, 3, 2, 4
PER_STEP = BATCH * ACCUMULATION


def prefetched(loader, depth):
    """As a `DataLoader` with worker processes does, which must not be forked from a job of threads."""
    batches = iter(loader)
    queue = [next(batches) for _ in range(depth)]
    for batch in batches:
        queue.append(batch)
        yield queue.pop(0)


class Script:
    """`seen` has the indices of each step."""

    def __init__(self, store, depth=2, size=SIZE, **settings):
        self.net, self.seen, self.depth = torch.nn.Linear(1, 1), [], depth
        self.local = LocalSteps(self.net, EVERY, store, None, detect_edits=False, optimizer=(), **settings)
        self.sampler = ElasticSampler(range(size), self.local, samples_per_step=PER_STEP, seed=3)
        self.loader, self.batches = torch.utils.data.DataLoader(range(size), BATCH, sampler=self.sampler), None

    def step(self, change=1.0):
        self.batches = self.batches or prefetched(self.loader, self.depth)
        self.seen.append([index for _ in range(ACCUMULATION) for index in next(self.batches).tolist()])
        self.net.weight.data += change
        self.local.step()

    def train(self, steps):
        while self.local.steps < steps:
            self.step()
        return self

    def complete_epoch(self):
        while not self.sampler.epoch:
            self.step()
            assert self.local.steps < 400
        return self


def indices(*steps):
    return [index for some in steps for step in some for index in step]


@pytest.mark.parametrize("settings", [{}, {"delay": 2, "fragments": 2}])
def test_workers_share_an_epoch_and_go_on_into_the_next(make_job, settings):
    scripts = make_job(3).parallel(lambda store: Script(store, **settings).complete_epoch())
    early = indices(*(script.seen[:68] for script in scripts))
    assert len(set(early)) == len(early) == 68 * 18
    assert set(indices(*(script.seen for script in scripts))) == set(range(SIZE))
    assert len({script.local.steps for script in scripts}) == 1 and scripts[0].local.steps < 100


def test_the_samples_of_a_killed_worker_and_of_a_faulty_round_are_drawn_again(make_job):
    job = make_job(4, min_workers=1)

    def train(store):
        script = Script(store, size=600).train(10)
        if store.rank == 0:
            store._leave(failed=True)
            return script.seen[:8]
        script.step(float("nan") if store.rank == 1 else 1.0)
        script.complete_epoch()
        assert script.local.times_left_out == (store.rank == 1)
        return script.seen[:8] + script.seen[12:] if store.rank == 1 else script.seen

    assert set(indices(*job.parallel(train))) == set(range(600))


def test_a_joiner_continues_from_the_ledger(make_job):
    job = make_job(2, min_workers=2)
    first, lost = job.parallel(lambda store: Script(store).train(40))
    joiner = Script(replace(job, 1))
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda script: script.train(80), [first, joiner]))
    discarded, *counted = joiner.seen  # its first step only catches up
    seen = indices(first.seen, lost.seen, counted)
    assert len(set(seen)) == len(seen) == 160 * PER_STEP
    assert set(discarded) <= set(seen)


def test_the_samples_of_a_late_worker_are_drawn_again(make_job):
    punctual, late = make_job(2).parallel(lambda store: Script(store, size=300, round_deadline=0.05))
    punctual.complete_epoch()
    assert set(indices(punctual.seen)) == set(range(300))
    late.train(EVERY)
    assert late.sampler.epoch == 1


@pytest.mark.parametrize(("step", "delay"), [(8, 0), (10, 0), (9, 2)])
def test_save_checkpoint_continues_with_the_same_samples(make_job, tmp_path, step, delay):
    def save(store):
        script = Script(store, delay=delay).train(step)
        script.local.save_checkpoint(tmp_path)
        return script.train(24).seen[step:]

    def load(store):
        script = Script(store, delay=delay)
        script.local.load_checkpoint(tmp_path)
        return script.train(24).seen

    assert make_job(2).parallel(save) == make_job(2).parallel(load)


@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("periodic", [False, True])
@pytest.mark.costly
def test_a_job_with_other_workers_reads_the_rest(make_job, tmp_path, periodic, workers):
    def save(store):
        script = Script(store).train(24)
        if periodic:
            wait_for_snapshot(store)
        else:
            script.local.save_checkpoint(tmp_path)
        return script.seen

    def resume(store):
        script = Script(store)
        if not periodic:
            script.local.load_checkpoint(tmp_path)
        return script.local.steps, script.complete_epoch().seen

    before = make_job(2, **({"checkpoint_dir": str(tmp_path), "checkpoint_every": "3"} if periodic else {})).parallel(
        save
    )
    after = make_job(workers, **({"resume": resume_text(latest_whole(tmp_path))} if periodic else {})).parallel(resume)
    counted = indices(*(seen[: after[0][0]] for seen in before))
    assert counted and set(counted + indices(*(seen for _, seen in after))) == set(range(SIZE))
    soon = counted + indices(*(seen[:40] for _, seen in after))
    assert len(set(soon)) == len(soon)


def test_a_checkpoint_of_another_dataset_starts_the_sampler_anew(tmp_path, caplog):
    Script(kvstore.create("device")).train(8).local.save_checkpoint(tmp_path)
    script = Script(kvstore.create("device"), size=600)
    script.local.load_checkpoint(tmp_path)
    assert sorted(indices(script.train(108).seen)) == list(range(600))
    assert "its epochs start from the beginning" in caplog.text


def test_a_checkpoint_with_another_seed_is_refused(tmp_path):
    def start(seed):
        local = LocalSteps(torch.nn.Linear(1, 1), 4, kvstore.create("device"), optimizer=())
        ElasticSampler(range(40), local, samples_per_step=1, seed=seed)
        return local

    start(1).save_checkpoint(tmp_path)
    start(1).load_checkpoint(tmp_path)
    with pytest.raises(kvstore.CheckpointError, match="shuffled with the seed 1, not 2"):
        start(2).load_checkpoint(tmp_path)


def test_a_new_iterator_continues_after_the_last_step():
    whole, interrupted = (Script(kvstore.create("device")) for _ in range(2))
    old, interrupted.batches = interrupted.train(6).batches, None
    assert interrupted.train(12).seen == whole.train(12).seen
    assert interrupted.local.kvstore.user_state == {}
    with pytest.raises(ConfigError, match="out of date"):
        next(old)


@pytest.mark.parametrize(("declared", "text"), [(2, "draws more"), (4, "draws fewer")])
def test_a_wrong_samples_per_step_is_refused(declared, text):
    local = LocalSteps(torch.nn.Linear(1, 1), EVERY, "device", optimizer=())
    sampler = ElasticSampler(range(SIZE), local, samples_per_step=declared)
    with pytest.raises(ConfigError, match=text):
        for _ in zip(
            range(40), prefetched(torch.utils.data.DataLoader(range(SIZE), 3, sampler=sampler), 4), strict=False
        ):
            local.step()


def test_wrong_use_is_refused(make_job):
    local = LocalSteps(torch.nn.Linear(1, 1), EVERY, "device", optimizer=())
    for dataset, per_step in [(iter([]), 1), (range(1), 1), (range(9), 0)]:
        with pytest.raises(ParameterError):
            ElasticSampler(dataset, local, samples_per_step=per_step)
    local.step()
    with pytest.raises(ConfigError, match="before the first step"):
        ElasticSampler(range(9), local, samples_per_step=1)
    errors = make_job(2).errors(lambda store: Script(store, size=100 + store.rank))
    assert all(isinstance(error, MismatchError) and "len(dataset)" in str(error) for error in errors)


def test_the_store_s_own_load_goes_back_to_the_saved_samples(make_job, tmp_path):
    def run(store):
        script = Script(store).train(10)
        store.save(tmp_path / "saved")
        first = script.train(24).seen[10:]
        store.load(tmp_path / "saved")
        script.seen, script.batches = [], None
        return first == script.train(24).seen, store.round

    assert make_job(2).parallel(run) == [(True, 6)] * 2


def test_a_restarted_run_goes_on_with_new_samples(make_job):
    def run(store):
        script = Script(store).train(8)
        script.local.restart()
        return script.train(8).seen

    seen = indices(*make_job(2).parallel(run))
    assert len(set(seen)) == len(seen) == 32 * PER_STEP
