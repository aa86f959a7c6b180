"""The description is compared at the start, at a join and at a resume."""

import re

import msgspec
import pytest

from kvstore.checkpoint.periodic import latest_whole, named, resume_text
from kvstore.distributed.store import DistStore
from kvstore.errors import ConfigError, MismatchError
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

REFUSED = pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"base": 2.0}, r"frozen model of .* other values in 'weight'.*manual_seed.*KVSTORE_ALLOW_MISMATCH=1"),
        ({"first": 1}, r"data of .* another sample in 32 of 32 compared samples.*seed every split"),
        ({"size": 396}, r"len\(dataset\)=396, not 400"),
        ({"size": 440}, r"len\(dataset\)=440, not 400"),
    ],
)


class Run:
    def __init__(self, store, base=1.0, first=0, size=400, rate=0.1, batch=2, steps=12, rows=None, shares_data=True):
        self.net = torch.nn.Linear(1, 1)
        self.net.weight.requires_grad_(False).fill_(base)
        self.optimizer = torch.optim.SGD([self.net.bias], rate)
        self.local = LocalSteps(self.net, 4, store, None, optimizer=self.optimizer, sync_frozen=False)
        self.local.register_state(self.optimizer)
        loader = torch.utils.data.DataLoader(rows or range(first, first + size), batch)
        self.loader = self.local.share_data(loader, steps=steps) if shares_data else loader

    def train(self, moves_base=False):
        for batch in self.loader:
            self.net(batch[:, None].float()).mean().backward()
            self.optimizer.step()
            if moves_base:
                self.net.weight += 1
            self.local.step()
            wait_for_snapshot(self.local.kvstore)
        self.local.finish()
        return self.local.steps


@pytest.fixture
def resumed(make_job, tmp_path):
    def start(is_named=False, **options):
        settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 2}
        make_job(**settings).parallel(lambda store: Run(store).train(**options))
        resume = resume_text(latest_whole(tmp_path))
        return make_job(resume=named(resume) if is_named else resume, **settings).stores[0]

    return start


@REFUSED
def test_all_workers_of_the_start_are_refused(make_job, change, text):
    for error in make_job(2).errors(lambda store: Run(store, **change if store.rank else {})):
        assert isinstance(error, MismatchError) and re.search(text, str(error))
        assert "of worker 1 differs from that of worker 0" in str(error)


@REFUSED
def test_the_job_continues_without_a_joiner_that_is_refused(make_job, caplog, change, text):
    job = make_job(2, max_workers=2, initial_workers=1, min_workers=1, heartbeat=0.05)
    first = Run(job.stores[0])
    for _ in zip(range(4), first.loader, strict=False):
        first.local.step()
    job.stores.append(DistStore("dist_sync", msgspec.structs.replace(job.config, worker_id=1)))
    with pytest.raises(MismatchError, match=text):
        Run(job.stores[1], **change)
    assert first.train() == 12
    assert any("of worker 1 differs" in record.message for record in caplog.records if record.name == "kvstore.server")


@REFUSED
def test_a_resume_is_refused_and_leaves_the_checkpoint(resumed, tmp_path, change, text):
    store = resumed()
    before = {path: path.read_bytes() for path in tmp_path.glob("round-*")}
    with pytest.raises(MismatchError, match=text) as raised:
        Run(store, **change)
    store.close()
    assert "choose an empty checkpoint directory" in str(raised.value)
    assert before and before == {path: path.read_bytes() for path in tmp_path.glob("round-*")}


def test_a_named_checkpoint_continues_with_all_of_a_grown_dataset(resumed, caplog):
    run, seen = Run(resumed(is_named=True), size=440, batch=20, steps=8 + 22), []
    for batch in run.loader:
        seen += batch.tolist()
        run.local.step()
    assert sorted(seen) == list(range(440))
    assert re.search(r"len\(dataset\)=440, not 400", caplog.text)


def test_a_resume_with_fewer_steps_than_the_checkpoint_has_is_refused(resumed):
    with pytest.raises(ConfigError, match=r"trained for 8 steps, but this run asks for only 7.*--checkpoint-dir"):
        Run(resumed(), steps=7)


def test_the_switch_accepts_a_difference(resumed, make_job, monkeypatch, caplog):
    store = resumed()
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    assert Run(store, first=1).train() == 12
    assert make_job(2).parallel(lambda store: Run(store, base=store.rank).train()) == [12, 12]
    assert "the data of this run differs" in caplog.text and "the frozen model of worker 1 differs" in caplog.text


@pytest.mark.parametrize("shares_data", [True, False])
def test_the_command_counts_only_if_the_script_does_not_share_its_data(resumed, shares_data):
    store = resumed()
    store.checkpoints.command_difference = "it is another script"
    run = Run(store, steps=20, shares_data=shares_data)
    if shares_data:
        assert run.train() == 20
    else:
        with pytest.raises(MismatchError, match=r"it is another script.*--resume"):
            run.train()


def test_another_rate_is_refused_on_a_resume(resumed):
    with pytest.raises(MismatchError, match=r"its checkpoint: it has lr=0.5, not 0.1.*--resume"):
        Run(resumed(), rate=0.5).train()


def test_a_worker_with_another_rate_than_the_first_to_step_is_refused(make_job):
    runs = make_job(2).parallel(lambda store: Run(store, rate=1 + store.rank))
    for run in runs:
        next(iter(run.loader))
    runs[0].local.step()
    with pytest.raises(MismatchError, match=r"optimizer of worker 1 differs .* lr=2, not 1.*KVSTORE_ALLOW_MISMATCH"):
        runs[1].local.step()


def test_more_steps_another_batch_and_a_teacher_from_the_checkpoint_are_no_difference(resumed, caplog):
    run = Run(resumed(moves_base=True), base=-3.0, batch=3, steps=20)
    assert (run.net.weight.item(), run.train()) == (9, 20)
    assert "differs" not in caplog.text


def test_a_checkpoint_that_the_script_loads_may_differ(make_job, tmp_path, caplog):
    Run(make_job().stores[0]).local.save_checkpoint(tmp_path)
    Run(make_job().stores[0], first=1).local.load_checkpoint(tmp_path)
    assert "the data of this run differs from that of its checkpoint" in caplog.text


def scored(column, score, first=0):
    return [{"prompt_ids": [number], column: score} for number in range(first, first + 100)]


@pytest.mark.parametrize("column", ["ref_chosen_logps", "ref_rejected_logps", "ref_logps", "reference_KL_logps"])
def test_precomputed_log_probabilities_may_differ_as_by_quantization(make_job, caplog, column):
    make_job(2).parallel(lambda store: Run(store, rows=scored(column, -1.0 - 0.2 * store.rank)))
    assert "differ" not in caplog.text
    errors = make_job(2).errors(lambda store: Run(store, rows=scored(column, -1.0 - store.rank)))
    assert all(isinstance(error, MismatchError) and f"another sample['{column}']" in str(error) for error in errors)


@pytest.mark.parametrize(("column", "shift", "field"), [("ref_chosen_logps", 1, "prompt_ids"), ("reward", 0, "reward")])
def test_other_columns_may_not_differ(make_job, column, shift, field):
    errors = make_job(2).errors(
        lambda store: Run(store, rows=scored(column, -1.0 - 0.2 * store.rank, shift * store.rank))
    )
    assert [re.findall(r"another sample\['(\w+)'\]", str(error)) for error in errors] == [[field]] * 2
