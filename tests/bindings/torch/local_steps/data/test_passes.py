"""A shared loader in loops that count batches, steps and epochs themselves, in jobs of threads."""

from collections import Counter
from itertools import islice

import pytest

from kvstore.errors import ConfigError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps.data import passes  # noqa: E402

pytestmark = pytest.mark.slow

SIZE, EPOCHS, ACCUMULATION = 96, 2, 2
ALONE = SIZE // 2
"""The batches of an epoch on one machine."""


class Loop:
    """It takes its last step and its place after a resume from `len(loader)`, as the published scripts do."""

    def __init__(self, store, has_schedule=True, accumulation=ACCUMULATION):
        self.store, self.net, self.seen, self.lengths, self.count = store, torch.nn.Linear(1, 1), Counter(), [], 0
        self.optimizer = torch.optim.SGD(self.net.parameters(), 1.0)
        self.local = LocalSteps(self.net, 4, store, None, optimizer=self.optimizer)
        self.schedules = [torch.optim.lr_scheduler.LinearLR(self.optimizer, 1.0, 0.0, ALONE)] if has_schedule else []
        self.loader = self.local.share_data(
            torch.utils.data.DataLoader(range(SIZE), 2),
            epochs=EPOCHS,
            scheduler=self.schedules,
            accumulation_steps=accumulation,
        )
        self.length = len(self.loader)

    def step(self):
        self.net.bias.grad = torch.ones(1)
        self.optimizer.step()
        for schedule in self.schedules:
            schedule.step()
        self.local.step()
        self.count += 1

    def train(self, until=None, has_limit=True):
        first_epoch, skipped = divmod(self.count * ACCUMULATION, self.length)
        for epoch in range(first_epoch, EPOCHS):
            batches = 0
            for index, batch in enumerate(self.loader):
                if epoch == first_epoch and index < skipped:
                    continue
                self.seen.update(batch.tolist())
                batches += 1
                if (index + 1) % ACCUMULATION == 0:
                    self.step()
                if self.count == until:
                    return self
                if has_limit and self.count >= EPOCHS * self.length // ACCUMULATION:
                    break
            self.lengths.append((len(self.loader), batches))
        self.local.finish()
        return self

    def continuing(self, steps):
        self.local.restart(steps)
        self.count = steps
        return self


def with_lost_worker(make_job, **options):
    def train(store):
        loop = Loop(store, **options).train(until=4 if store.rank else None)
        if store.rank:
            store._leave(failed=True)
        return loop

    return make_job(2, min_workers=1).parallel(train)


@pytest.mark.parametrize(("settings", "length"), [({}, ALONE // 2), ({"min_workers": 1}, ALONE)])
def test_the_length_is_an_upper_bound_before_training_and_exact_after_a_pass(make_job, settings, length):
    for loop in make_job(2, **settings).parallel(lambda store: Loop(store).train()):
        assert (loop.length, loop.lengths) == (length, [(ALONE // 2, ALONE // 2)] * 2)


def test_a_limit_from_the_length_leaves_room_for_the_data_of_a_lost_worker(make_job):
    left, lost = with_lost_worker(make_job)
    assert left.seen + lost.seen == dict.fromkeys(range(SIZE), EPOCHS)
    assert [logged for logged, _ in left.lengths] == [true for _, true in left.lengths]
    assert str(left.store.participation.tally) == "192 samples trained, 192 asked for"


@pytest.mark.parametrize(("workers", "min_workers", "acted"), [(2, 0, 2), (1, 1, 2), (2, 1, 0)])
@pytest.mark.costly
def test_a_loop_that_reads_the_length_once_trains_on_all_data(make_job, workers, min_workers, acted):
    def train(store):
        loop = Loop(store, accumulation=1)
        last_batches = 0
        for _ in range(EPOCHS):
            for index, _ in enumerate(loop.loader):
                loop.step()
                last_batches += index == loop.length - 1
        loop.local.finish()
        return loop.count, last_batches

    assert make_job(workers, min_workers=min_workers).parallel(train) == [(EPOCHS * ALONE // workers, acted)] * workers


def test_a_loop_that_calls_next_for_the_length_is_told_what_to_write(make_job):
    def train(store):
        loop = Loop(store, accumulation=1)
        batches = iter(loop.loader)
        with pytest.raises(StopIteration, match="while batches := "):
            for _ in range(loop.length):
                next(batches)
                loop.step()
        return loop.count

    assert make_job(2, min_workers=1).parallel(train) == [ALONE // 2] * 2


def test_a_stop_at_a_limit_that_has_become_too_low_is_a_shortfall(make_job, caplog):
    left, _ = with_lost_worker(make_job, has_schedule=False)
    assert left.length == ALONE // 2, "the script may have derived a schedule from it"
    assert left.store.participation.tally.falls_short
    assert "the job has fallen short: its script stopped it early, with 112 samples trained" in caplog.text


@pytest.mark.parametrize(("steps", "falls_short"), [(23, False), (24, True), (25, False)])
@pytest.mark.costly
def test_only_an_exit_at_the_limit_is_a_shortfall(make_job, steps, falls_short):
    def train(store):
        return Loop(store).continuing(10).train(until=steps, has_limit=False)

    for loop in make_job(2).parallel(train):
        assert loop.store.participation.tally.falls_short == falls_short


def test_a_script_that_resumes_beyond_its_limit_falls_short(make_job):
    for loop in make_job(2).parallel(lambda store: Loop(store).continuing(30).train()):
        assert not loop.seen and loop.store.participation.tally.falls_short


def test_a_script_whose_first_epoch_is_ahead_by_repeated_steps_sees_the_rest_of_the_data(make_job):
    loop = Loop(make_job(min_workers=1).stores[0])
    loop.count = ALONE // ACCUMULATION
    loop.local.restart(loop.count, epoch=0.75)
    assert loop.train(has_limit=False).seen.total() == 1.25 * SIZE


def test_a_script_whose_first_epoch_is_ahead_by_a_shorter_length_falls_short(make_job):
    for loop in make_job(2).parallel(lambda store: Loop(store).continuing(14).train(has_limit=False)):
        assert loop.loader.epoch == 1 and loop.store.participation.tally.falls_short


def test_a_resume_from_an_epoch_whose_last_samples_were_lost_falls_short(make_job, tmp_path):
    def save(store):
        loop = Loop(store).train(until=8 if store.rank else 12)
        store._leave(failed=True) if store.rank else loop.local.save_checkpoint(tmp_path, strict=False)

    make_job(2, min_workers=1).parallel(save)
    loop = Loop(make_job(min_workers=1).stores[0])
    loop.local.load_checkpoint(tmp_path, strict=False)
    assert loop.loader.epoch == 1
    loop.count = ALONE // ACCUMULATION
    assert loop.train().store.participation.tally.falls_short


@pytest.mark.parametrize("saved_at", [7, 18])
def test_skipping_batches_after_a_resume_loses_no_data(make_job, tmp_path, saved_at):
    def save(store):
        loop = Loop(store).train(until=saved_at)
        loop.local.save_checkpoint(tmp_path)
        return loop.seen

    def resume(store):
        loop = Loop(store)
        loop.local.load_checkpoint(tmp_path)
        loop.count = saved_at
        return loop.train().seen

    parts = [seen for run in (save, resume) for seen in make_job(2, min_workers=1).parallel(run)]
    assert sum(parts, Counter()) == dict.fromkeys(range(SIZE), EPOCHS)


@pytest.mark.parametrize(
    ("accumulation", "fast_forwards", "has_loss", "repeats"),
    [(1, False, True, 0), (2, False, True, 0), (2, True, True, 0), (1, False, False, ALONE)],
)
def test_a_resumed_loop_gets_past_a_bad_first_batch(make_job, tmp_path, accumulation, fast_forwards, has_loss, repeats):
    """It trains on the batches of the uninterrupted loop. Only without a loss does it see the bad one repeatedly."""

    def train(loop, skipped=0):
        dropped, trained = [], []
        for batch in islice(loop.loader, skipped, 200):
            if has_loss:
                loop.net(torch.ones(1))
            if not dropped or batch.tolist() in dropped:
                dropped.append(batch.tolist())
                continue
            trained.append(batch.tolist())
            if len(trained) % accumulation == 0:
                loop.step()
            if loop.local.steps == 15:
                break
        return loop.local.steps, len(dropped), trained

    first, resumed = (Loop(make_job().stores[0], accumulation=accumulation) for _ in range(2))
    for _ in islice(first.loader, accumulation - 1, 7 * accumulation, accumulation):
        first.step()
    first.local.save_checkpoint(tmp_path)
    resumed.local.load_checkpoint(tmp_path)
    assert train(resumed, 7 * accumulation * fast_forwards) == (15, 1 + repeats, train(first)[2])


def test_a_script_whose_count_is_ahead_of_the_job_skips_no_data(make_job):
    level, ahead = (Loop(make_job().stores[0]).continuing(3) for _ in range(2))
    ahead.count = 20
    assert ahead.train(has_limit=False).seen == level.train().seen


def test_a_look_at_the_first_batch_changes_no_count(make_job):
    def train(store):
        loop = Loop(store)
        next(iter(loop.loader))
        assert len(loop.loader) == ALONE
        return loop.train().seen

    assert sum(make_job(2, min_workers=1).parallel(train), Counter()) == dict.fromkeys(range(SIZE), EPOCHS)


def test_an_undeclared_accumulation_is_refused_in_the_fourth_step(make_job):
    loop = Loop(make_job().stores[0], accumulation=1)
    with pytest.raises(ConfigError, match="pass accumulation_steps=2 to share_data"):
        loop.train()
    assert loop.count == 3


def test_a_step_after_the_first_batch_is_refused(make_job):
    loop = Loop(make_job().stores[0])
    with pytest.raises(ConfigError, match=r"`index % 2 == 0` to `\(index \+ 1\) % 2 == 0`"):
        for _ in loop.loader:
            loop.step()
    assert loop.count == 0


def test_a_next_beyond_the_pass_says_what_to_write(make_job):
    loop = Loop(make_job().stores[0], accumulation=1)
    batches = iter(loop.loader)
    for _ in islice(batches, ALONE):
        loop.step()
    with pytest.raises(StopIteration, match="while batches := "):
        next(batches)


def test_endless_loops_without_a_step_are_ended(make_job, monkeypatch):
    monkeypatch.setattr(passes, "MAX_IDLE_ITERATIONS", 100)
    loop = Loop(make_job().stores[0]).continuing(5)
    with pytest.raises(ConfigError, match="remove the lines that skip batches"):
        list(loop.loader)
    loop.train()
    with pytest.raises(ConfigError, match=r"while not loader\.is_done"):
        for _ in range(101):
            assert not list(loop.loader)
