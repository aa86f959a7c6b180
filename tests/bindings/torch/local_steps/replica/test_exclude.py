"""Parameters that belong to one rank, and embeddings that renormalize themselves. machines.py has those under DDP."""

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import NO_WAITS, wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


class Run:
    def __init__(self, store, rows=20, max_norm=None, frozen=False, **settings):
        nn, self.rank, self.rows = torch.nn, store.rank, rows
        self.net = nn.Sequential(nn.Embedding(rows, 4, max_norm=max_norm), nn.BatchNorm1d(4), nn.Linear(4, 1))
        for weight in self.net.parameters():
            weight.data.copy_(torch.arange(weight.numel()).add(self.rank).cos().view_as(weight))
        self.net[0].requires_grad_(not frozen)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.05, momentum=0.5)
        self.local = LocalSteps(
            self.net, 4, store, outer_momentum=0, compression_params=None, optimizer=self.optimizer, **settings
        )
        self.local.register_state(self.optimizer)

    def train(self, until):
        while self.local.steps < until:
            ids = (torch.arange(3) + self.local.steps * (1 + self.rank) + 7 * self.rank) % self.rows
            self.optimizer.zero_grad()
            self.net(ids).sub(ids[:, None].sin()).square().mean().backward()
            self.optimizer.step()
            self.local.step()
        return self

    def values(self):
        return {name: value.tolist() for name, value in self.net.state_dict().items()}


def sharded(store):
    """The ranks' tables differ in size."""
    return Run(store, rows=20 + store.rank, exclude=["0", "1.running_*"])


def test_excluded_tensors_stay_on_their_rank(make_job, caplog):
    def work(store):
        run = sharded(store)
        before = run.train(6).values()
        run.local.finish()
        assert all(run.values()[name] == before[name] for name in run.local.excluded)
        return run.values()

    first, second = make_job(2, 1, timings=NO_WAITS).parallel(work)
    assert [name for name in first if first[name] != second[name]] == ["0.weight", "1.running_mean", "1.running_var"]
    assert not caplog.text


@pytest.mark.parametrize("way", ["save_checkpoint", "kv.save", "periodic"])
def test_checkpoints_have_the_excluded_tensors_of_each_rank(make_job, tmp_path, way):
    def first(store):
        run = sharded(store).train(6)
        run.local.save_checkpoint(tmp_path / "own")
        store.save(tmp_path / "store")
        run.train(13)
        wait_for_snapshot(store)
        return run.values()

    def second(store):
        run = sharded(store)
        if way == "save_checkpoint":
            run.local.load_checkpoint(tmp_path / "own")
        elif way == "kv.save":
            store.load(tmp_path / "store")
        assert run.local.steps == (8 if way == "periodic" else 6)
        return run.train(13).values()

    whole = make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=2).parallel(first)
    resume = {"resume": resume_text(latest_whole(tmp_path))} if way == "periodic" else {}
    assert make_job(2, 1, **resume).parallel(second) == whole


def test_a_rank_without_a_file_does_not_get_the_excluded_tensors_of_rank_0(make_job, tmp_path, caplog):
    def load(store):
        run = Run(store, exclude="0.weight")
        run.local.load_checkpoint(tmp_path)
        return run.values()["0.weight"]

    def save(store):
        run = Run(store, exclude="0.weight").train(2)
        run.local.save_checkpoint(tmp_path)
        return run.values()["0.weight"]

    initial = torch.arange(80).add(1).cos().view(20, 4).tolist()
    assert [*make_job(1, 1).parallel(save), initial] == make_job(2, 1).parallel(load)
    assert "rank 1 keeps the current values of its excluded parameters, such as '0.weight'" in caplog.text


def test_fewer_replicas_keep_their_own_excluded_tensors(make_job, tmp_path):
    def save(store):
        run = Run(store, exclude="0.weight").train(2)
        run.local.save_checkpoint(tmp_path)
        return run.values()["0.weight"]

    def load(store):
        run = Run(store, exclude="0.weight")
        run.local.load_checkpoint(tmp_path)
        return run.values()["0.weight"]

    saved = make_job(3, 1).parallel(save)
    assert make_job(2, 1).parallel(load) == saved[:2] and saved[0] != saved[1]

    (tmp_path / "local_steps.1.0.safetensors").unlink()
    assert all("excluded parameters cannot be loaded" in str(error) for error in make_job(2, 1).errors(load))


@pytest.mark.parametrize("frozen", [False, True])
def test_max_norm_is_training_and_no_edit(make_job, frozen, caplog):
    def work(store, detect_edits):
        run = Run(store, max_norm=0.5, frozen=frozen, detect_edits=detect_edits).train(14)
        run.local.finish()
        return run.values()

    detected = make_job(2, 1, timings=NO_WAITS).parallel(lambda store: work(store, True))
    undetected = make_job(2, 1, timings=NO_WAITS).parallel(lambda store: work(store, False))
    assert detected[0] == detected[1] == undetected[0]
    assert not caplog.text


def test_without_edit_detection_a_step_reads_no_weights(make_job, monkeypatch):
    def work(store):
        run = Run(store, detect_edits=False)
        for function in ("detector.fingerprints", "frozen.fingerprint"):
            monkeypatch.setattr(f"kvstore.bindings.torch.edits.{function}", None)
        return run.train(9).local.stats()["rounds"]

    assert make_job(1, 1).parallel(work) == [2]
