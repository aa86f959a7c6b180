"""Frozen parameters that change, as an EMA teacher's do, are saved, resumed, and given to workers that lack them."""

import copy
import math
from pathlib import Path
from unittest import mock

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import CheckpointError, NonFiniteError
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace, together

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Trainer  # noqa: E402
from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState  # noqa: E402
from kvstore.bindings.torch.checkpoint.serialize import deserialize  # noqa: E402
from kvstore.bindings.torch.edits import modified  # noqa: E402
from kvstore.distributed.group import StoreGroup  # noqa: E402
from tests.bindings.torch.saving.test_sigterm import NEVER, save  # noqa: E402

pytestmark = pytest.mark.slow

nn = torch.nn


def network():
    """Threads share the random number generator, so it is not used."""
    net = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4))
    for weight in net.parameters():
        weight.data.copy_(torch.arange(weight.numel()).cos().view_as(weight) / 2)
    return net


class Run:
    """The teacher is part of the loss, and counts its updates in a buffer.

    `place`: it is in the model, or registered by itself ('apart'), or in a registered module that has the model too
    ('beside'), or belongs to the rank ('excluded'). `late`: it is updated after `LocalSteps.step`.
    """

    def __init__(self, store, place="model", late=False, nan_at=None, factor=math.nan, **settings):
        self.store, self.late, self.fault = store, late, {nan_at: factor}
        self.student = network()
        self.teacher = torch.optim.swa_utils.AveragedModel(self.student, avg_fn=lambda old, new, _: old.lerp(new, 0.2))
        self.teacher.requires_grad_(place == "apart")
        self.net = nn.ModuleDict({"student": self.student, "teacher": self.teacher})
        self.optimizer = torch.optim.SGD(self.student.parameters(), 0.05, momentum=0.5)
        model = self.student if place in ("apart", "beside") else self.net
        self.bind(model, {"apart": [self.teacher], "beside": [self.net]}.get(place, []), place, settings)

    def bind(self, model, registered, place, settings):
        settings = {"compression_params": None, "exclude": "teacher" if place == "excluded" else None} | settings
        self.local = LocalSteps(model, 4, self.store, optimizer=self.optimizer, **settings)
        self.local.register_state(self.optimizer, *registered)

    def backward(self, step):
        inputs = (torch.arange(32) * (1 + step + 20 * self.store.rank)).cos().view(8, 4)
        self.student.zero_grad()
        loss = (self.student(inputs) - inputs - self.teacher(inputs).detach() / 2).square().mean()
        (loss * self.fault.pop(step, 1)).backward()

    def train(self, until):
        while self.local.steps < until:
            self.backward(self.local.steps)
            self.optimizer.step()
            if self.late:
                self.local.step()
            self.teacher.update_parameters(self.student)
            if not self.late:
                self.local.step()
        return self

    def values(self):
        return {name: value.tolist() for name, value in self.net.state_dict().items()}

    def teacher_values(self):
        return {name: value.tolist() for name, value in self.teacher.state_dict().items()}


class OptimizerRun(Run):
    def bind(self, model, registered, place, settings):
        self.optimizer = DistributedOptimizer(self.optimizer, model, self.store)
        self.optimizer.register_state(*registered)

    def train(self, until):
        while self.store.round < until:
            self.backward(self.store.round)
            self.optimizer.step()
            self.teacher.update_parameters(self.student)
        return self


class TrainerRun(Run):
    """The servers hold the weights and the optimizer."""

    def bind(self, model, registered, place, settings):
        self.trainer = Trainer(model, "sgd", {"learning_rate": 0.05}, kvstore=self.store)

    def train(self, until):
        while self.store.round < until:
            self.backward(self.store.round)
            self.trainer.step(1)
            self.teacher.update_parameters(self.student)
        return self


def periodic_job(make_job, folder, work, workers=2, every=2):
    """Return the results of a job, and the setting that resumes its last checkpoint."""

    def checkpointed(store):
        result = work(store)
        wait_for_snapshot(store)
        return result

    job = make_job(workers, 1, checkpoint_dir=str(folder), checkpoint_every=every)
    results = job.parallel(checkpointed)
    return results, resume_text(latest_whole(folder))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"late": True},
        {"sync_frozen": False},
        {"place": "apart", "late": True},
        {"place": "excluded"},
        {"fragments": 2, "late": True},
    ],
    ids=str,
)
@pytest.mark.costly
def test_a_resumed_job_ends_with_the_teacher_of_the_undisturbed_one(make_job, tmp_path, caplog, options):
    wanted, resume = periodic_job(make_job, tmp_path, lambda store: Run(store, **options).train(14).values())

    def resumed(store):
        run = Run(store, **options)
        assert run.local.steps == 8
        return run.train(14).values()

    assert make_job(2, 1, resume=resume).parallel(resumed) == wanted
    assert wanted[0] != wanted[1] and "state of" not in caplog.text


@pytest.mark.parametrize("place", ["model", "apart"])
@pytest.mark.parametrize(("late", "stopped", "began"), [(False, 8, 8), (True, 5, 4), (True, 8, 4), (True, 9, 8)])
@pytest.mark.costly
def test_so_does_one_that_was_stopped_by_sigterm(make_job, tmp_path, place, late, stopped, began):
    """A round counts once its teacher has been updated."""
    job = make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=NEVER)
    runs = job.parallel(lambda store: Run(store, place, late).train(stopped))
    job.parallel(save)
    wanted = job.parallel(lambda store: runs[store.rank].train(11).values())

    def resumed(store):
        run = Run(store, place, late)
        assert run.local.steps == began
        return run.train(11).values()

    assert make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(resumed) == wanted


def test_a_checkpoint_of_the_round_that_equalizes_the_teachers(make_job, tmp_path):
    wanted, resume = periodic_job(make_job, tmp_path, lambda store: Run(store).train(7).values(), every=1)
    assert make_job(2, 1, resume=resume).parallel(lambda store: Run(store).train(7).values()) == wanted


@pytest.mark.parametrize("options", [{"delay": 2}, {"delay": 2, "late": True}, {"place": "beside"}], ids=str)
def test_a_resumed_worker_begins_with_its_teacher_of_that_step(make_job, tmp_path, options):
    def first(store):
        run = Run(store, **options)
        wanted = run.train(8).teacher.module[0].weight.tolist()
        run.train(13)
        return wanted

    wanted, resume = periodic_job(make_job, tmp_path, first)
    resumed = make_job(2, 1, resume=resume).parallel(lambda store: Run(store, **options))
    assert [run.teacher.module[0].weight.tolist() for run in resumed] == wanted


@pytest.mark.parametrize("kind", [OptimizerRun, TrainerRun])
def test_the_synchronous_bindings_resume_and_load_it(make_job, tmp_path, kind):
    def first(store):
        run = kind(store).train(5)
        store.save(tmp_path / "saved")
        return run.train(11).values()

    def loaded(store):
        run = kind(store)
        store.load(tmp_path / "saved")
        return run.train(11).values()

    (tmp_path / "periodic").mkdir()
    wanted, resume = periodic_job(make_job, tmp_path / "periodic", first, every=8)
    assert make_job(2, 1, resume=resume).parallel(lambda store: kind(store).train(11).values()) == wanted
    assert make_job(2, 1).parallel(loaded) == wanted


@pytest.mark.parametrize("settings", [{}, {"delay": 3, "sync_frozen": False}], ids=str)
@pytest.mark.costly
def test_explicit_checkpoints_have_it_and_pass_it_on(make_job, tmp_path, settings):
    def first(store):
        run = Run(store, **settings).train(9)
        run.local.save_checkpoint(tmp_path / "first")
        store.save(tmp_path / "saved")
        return run.train(18).values()

    def save_again(store):
        run = Run(store, **settings)
        run.local.load_checkpoint(tmp_path / "first")
        run.local.save_checkpoint(tmp_path / "second")

    def resumed(store, load):
        run = Run(store, **settings)
        load(run)
        return run.train(18).values()

    wanted = make_job(2, 1).parallel(first)
    make_job(2, 1).parallel(save_again)
    for load in lambda run: run.local.load_checkpoint(tmp_path / "second"), lambda r: r.store.load(tmp_path / "saved"):
        assert make_job(2, 1).parallel(lambda store, load=load: resumed(store, load)) == wanted


@pytest.mark.parametrize("place", ["model", "apart"])
def test_a_resumed_worker_without_a_file_gets_it_in_its_first_round(make_job, tmp_path, place):
    _, resume = periodic_job(make_job, tmp_path, lambda store: Run(store, place).train(10))
    teachers = make_job(3, 1, resume=resume).parallel(lambda store: Run(store, place).train(12).teacher_values())
    assert teachers[2] == teachers[0] != teachers[1] and teachers[2]["n_averaged"] == 12


class Quantized(nn.Parameter):
    pass


def test_an_unchanged_base_model_is_not_saved_and_is_read_once_for_each_checkpoint(make_job, tmp_path, monkeypatch):
    reads, fingerprint = [], modified.fingerprint
    monkeypatch.setattr(modified, "fingerprint", lambda tensor: reads.append(tensor.shape) or fingerprint(tensor))

    def work(store):
        net = nn.ModuleDict({"student": network(), "base": nn.Linear(512, 512).bfloat16().requires_grad_(False)})
        net.teacher = copy.deepcopy(net.student).requires_grad_(False)
        net.packed = Quantized(torch.ones(2**19, dtype=torch.uint8), requires_grad=False)
        net.mask = nn.Parameter(torch.full((512, 256), -math.inf).triu(), requires_grad=False)
        optimizer = torch.optim.SGD(net.student.parameters(), 0.1)
        local = LocalSteps(net, 4, store, optimizer=optimizer, sync_frozen=False)
        local.register_state(optimizer)
        before, adapter = net.base.weight.clone(), torch.randn(512, 512).bfloat16() / 200
        net.base.weight.add_(adapter).sub_(adapter)
        net.packed.data = net.packed.data[::2]  # as quantizing does
        assert not torch.equal(net.base.weight, before)
        for _ in range(14):
            optimizer.step()
            local.step()
            net.teacher[0].bias.data += 1
        # Once at the start. Then each of the three rounds is copied, since SIGTERM may make it a checkpoint.
        assert reads.count((512, 512)) == 1 + 3
        local.save_checkpoint(tmp_path / "explicit")
        assert reads.count((512, 512)) == 1 + 3 + 1
        store.save(tmp_path / "saved")

    periodic_job(make_job, tmp_path, work, workers=1)
    assert max(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file()) < 20_000


def test_a_half_precision_teacher_counts_however_little_it_has_moved():
    student = nn.Linear(256, 256).bfloat16()
    teacher = copy.deepcopy(student).requires_grad_(False)
    tracker = modified.ModifiedFrozen(dict(teacher.named_parameters()), student.parameters)
    tracker.record(["weight", "bias"])
    teacher.weight[0, 0] += 1e-3
    assert tracker.find() == ["weight"]


def test_version_1_of_the_saved_state_loads_and_others_are_refused():
    teacher = nn.Linear(2, 1).requires_grad_(False)
    frozen = FrozenState(modified.ModifiedFrozen(dict(teacher.named_parameters()), list), teacher)
    state = deserialize(Path(__file__).with_name("frozen_state_v1.safetensors").read_bytes())
    with pytest.raises(CheckpointError, match="such as 'gone', are not loaded"):
        frozen.load_state_dict(state)
    assert teacher.weight.tolist() == [[1, 2]] and frozen.notes == {"settled": ["weight"]}
    with pytest.raises(CheckpointError, match="version 2"):
        frozen.load_state_dict(state | {"version": 2})


def with_a_replacement(make_job, rank=1, **options):
    """Return an original worker, and a replacement that has entered the rounds at step 12."""
    job = make_job(2, 2, min_workers=1)
    original = job.parallel(lambda store: Run(store, **options).train(12))[1 - rank]
    joiner = Run(replace(job, rank), **options)
    joiner.local.step()
    return original, joiner


@pytest.mark.parametrize(
    ("rank", "options"), [(1, {}), (0, {"sync_frozen": False}), (1, {"place": "apart"}), (0, {"delay": 2})], ids=str
)
def test_a_replacement_gets_it_with_its_first_round(make_job, rank, options):
    runs = with_a_replacement(make_job, rank, **options)
    until = 16 + options.get("delay", 0)
    original, joiner = together(*(lambda run=run: run.train(until).teacher_values() for run in runs))
    assert joiner == original and joiner["n_averaged"] == until
    original, joiner = together(*(lambda run=run: run.train(until + 8).teacher_values() for run in runs))
    assert joiner != original, "it is sent only once"


def test_a_request_that_is_not_served_is_repeated(make_job, monkeypatch, caplog):
    caplog.set_level("INFO", "kvstore")
    runs = with_a_replacement(make_job)
    with monkeypatch.context() as patch:
        patch.setattr(StoreGroup, "post", lambda *_: None)
        patch.setattr(runs[1].store.group, "_patience", 0.1)
        original, joiner = together(*(lambda run=run: run.train(16).teacher_values() for run in runs))
    assert joiner != original and "worker 1 did not get the frozen parameters from worker 0" in caplog.text
    original, joiner = together(*(lambda run=run: run.train(20).teacher_values() for run in runs))
    assert joiner == original


def test_a_parcel_of_many_pieces_is_fetched_while_it_is_posted(make_job):
    data = torch.arange(5 * 2**20, dtype=torch.int32).view(torch.uint8).numpy()
    sender, receiver = (store.group_at_round() for store in make_job(2, 2).stores)
    _, fetched = together(lambda: sender.post("a", lambda: data), lambda: receiver.fetch("a", lambda: True))
    assert fetched.tobytes() == data.tobytes()
    assert receiver.fetch("b", lambda: False) is None


def test_a_job_without_joiners_or_faults_posts_nothing(make_job, monkeypatch):
    posts = []
    monkeypatch.setattr(StoreGroup, "post", lambda *arguments: posts.append(arguments))
    make_job(3, 1, min_workers=1).parallel(lambda store: Run(store).train(10).local.finish())
    assert posts == []


@pytest.mark.parametrize(
    ("options", "most"),
    [
        ({"nan_at": 5}, 1),
        ({"nan_at": 1}, 1),
        ({"nan_at": 5, "late": True, "place": "apart"}, 1),
        ({"nan_at": 5, "factor": 1e6}, 2),
        ({"nan_at": 9, "delay": 1, "fragments": 2}, 2),
    ],
    ids=str,
)
@pytest.mark.costly
def test_a_faulty_worker_gets_a_healthy_one(make_job, options, most):
    def work(store):
        run = Run(store, **options | ({"nan_at": None} if store.rank else {})).train(26)
        return run.local.times_left_out, nn.utils.parameters_to_vector(run.teacher.parameters()).abs().max()

    times, sizes = zip(*make_job(3).parallel(work), strict=True)
    assert 1 <= times[0] <= most and times[1:] == (0, 0)
    assert all(size < 2 for size in sizes)


def test_a_fault_just_when_the_teacher_begins_to_move_is_no_edit(make_job):
    def work(store):
        run = Run(store, nan_at=None if store.rank else 9)
        with mock.patch.object(run.teacher, "update_parameters"):
            run.train(8)
        return run.train(24).local.times_left_out

    assert make_job(3).parallel(work) == [1, 0, 0]


def test_loading_an_earlier_step_repeats_the_training(make_job, tmp_path):
    def work(store):
        run = Run(store).train(5)
        run.local.save_checkpoint(tmp_path)
        run.train(8).local.load_checkpoint(tmp_path)
        return run.train(18).values()

    assert make_job(2).parallel(work) == make_job(2).parallel(lambda store: Run(store).train(18).values())


def test_finish_takes_each_tensor_from_the_lowest_rank_without_nan(make_job):
    def work(store):
        run = Run(store, outlier_factor=None).train(8)
        first, second = run.teacher.module[0], run.teacher.module[2]
        first.weight.fill_([math.nan, 1, 2][store.rank])
        first.bias.fill_([math.nan, math.nan, 2][store.rank])
        second.bias.fill_([-math.inf, 1, 2][store.rank])
        run.student[0].bias.data.fill_([math.nan, 1, 1][store.rank])
        run.local.finish()
        return [tensor.unique().tolist() for tensor in (first.weight, first.bias, second.bias, run.student[0].bias)]

    assert make_job(3).parallel(work) == [[[1], [2], [-math.inf], [1]]] * 3


def test_finish_does_not_take_the_teacher_of_a_worker_that_its_round_leaves_out(make_job):
    def work(store):
        run = Run(store, nan_at=None if store.rank else 8, factor=1e6).train(10)
        before = run.teacher_values()
        run.local.finish()
        return before, run.teacher_values()

    before, after = zip(*make_job(3).parallel(work), strict=True)
    assert after == (before[1],) * 3


@pytest.mark.parametrize("compression", [None, "auto"])
@pytest.mark.parametrize(("workers", "settings"), [(2, {}), (3, {"outlier_factor": None})])
def test_finish_does_not_spread_nan_that_no_round_can_leave_out(make_job, workers, settings, compression):
    def work(store):
        run = Run(store, nan_at=None if store.rank else 8, compression_params=compression, **settings).train(10)
        with pytest.raises(NonFiniteError, match="of worker 0"):
            run.local.finish()
        return bool(nn.utils.parameters_to_vector(run.net.parameters()).isfinite().all())

    assert make_job(workers).parallel(work) == [False] + [True] * (workers - 1)


def test_a_teacher_in_half_precision_may_move_in_other_rounds_on_each_rank(make_job):
    def script(store):
        net = nn.ModuleDict({"student": network(), "teacher": network().requires_grad_(False)}).bfloat16()
        optimizer = torch.optim.SGD(net.student.parameters())
        local = LocalSteps(net, 1, store, None, optimizer=optimizer)
        for step in range(6):
            optimizer.step()
            if step % 2 == store.rank:  # in the other steps, the update is lost in rounding
                net.teacher[0].bias.mul_(1.02)
            local.step()
        local.finish()
        return net.teacher[0].bias.tolist()

    first, second = make_job(2).parallel(script)
    assert first == second == pytest.approx((network()[0].bias * 1.02**3).tolist(), rel=0.02)


def test_a_saved_shape_is_given_to_buffers_but_not_to_parameters():
    tensors = {"queue": torch.zeros(1), "weight": nn.Parameter(torch.zeros(1), requires_grad=False)}
    frozen = FrozenState(modified.ModifiedFrozen(tensors, list), None)
    with pytest.raises(CheckpointError, match="such as 'weight', are not loaded"):
        frozen.load_state_dict({"version": 1, "notes": {}, "tensors": [(name, torch.ones(2)) for name in tensors]})
    assert [tensor.tolist() for tensor in tensors.values()] == [[1, 1], [0]]


def test_a_new_parameter_and_any_change_of_an_integer_count_as_modified():
    tensors = {"count": nn.Parameter(torch.tensor([1000]), requires_grad=False)}
    tracker = modified.ModifiedFrozen(tensors, list)
    tracker.record(tensors)
    tensors["count"] += 1
    tensors["new"] = nn.Parameter(torch.ones(1), requires_grad=False)
    assert tracker.find() == ["count", "new"]


def test_a_replacement_that_saves_before_it_has_the_teacher_gets_it_after_loading(make_job, tmp_path):
    def resume(store):
        run = Run(store)
        run.local.load_checkpoint(tmp_path)
        return run.train(16).teacher_values()

    for run in with_a_replacement(make_job):
        run.local.save_checkpoint(tmp_path, strict=False)
    original, joiner = make_job(2).parallel(resume)
    assert joiner == original and joiner["n_averaged"] == 16


def test_the_teacher_of_a_replacement_that_is_left_alone_becomes_the_jobs(make_job):
    original, joiner = with_a_replacement(make_job)
    original.store._leave(failed=True)
    assert joiner.local._link.worker.untrained.is_stale
    assert not joiner.train(20).local._link.worker.untrained.is_stale


def test_a_sender_that_has_just_become_faulty_sends_no_teacher(make_job, caplog):
    caplog.set_level("INFO", "kvstore")
    job = make_job(3, min_workers=1)
    runs = job.parallel(lambda store: Run(store, nan_at=None if store.rank else 15, factor=1e6, late=True).train(12))
    runs[2] = Run(replace(job, 2), late=True)
    runs[2].local.step()
    job.parallel(lambda store: runs[store.rank].train(16))
    assert "worker 2 did not get the frozen parameters from worker 0" in caplog.text
