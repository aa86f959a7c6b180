"""`LocalSteps.share_data` with a sharded stream, in jobs of threads."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path
from types import SimpleNamespace

import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ConfigError, MismatchError, ParameterError
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
datasets = pytest.importorskip("datasets", reason="datasets is not installed: pip install '.[trl]' in a clone")

from datasets.distributed import split_dataset_by_node  # noqa: E402
from torch.utils.data import DataLoader, IterableDataset  # noqa: E402

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps.data import datasets_internals  # noqa: E402
from tests.launched import GRADKV, run_to_end  # noqa: E402

pytestmark = pytest.mark.slow

EVERY = 4
LENGTHS = [30, 0, 45, 21, 1, 38, 26, 0, 33, 40, 19, 27, 35, 24, 31, 30]
ALL = {1000 * shard + offset for shard, length in enumerate(LENGTHS) for offset in range(length)}


def rows(shards):
    for shard in shards:
        for offset in range(LENGTHS[shard]):
            yield {"id": 1000 * shard + offset}


def plain(shards=range(16)):
    return datasets.IterableDataset.from_generator(rows, gen_kwargs={"shards": list(shards)})


def shuffled():
    return plain().shuffle(seed=1, buffer_size=8)


class Numbers(IterableDataset):
    """A stream of another library. `reads` lists every sample that was read from any of its shards."""

    def __init__(self, shards, length, reads):
        self.shards, self.num_shards, self.length, self.reads = shards, len(shards), length, reads

    def shard(self, num_shards, index):
        return Numbers(self.shards[index::num_shards], self.length, self.reads)

    def __iter__(self):
        for shard in self.shards:
            for offset in range(self.length):
                self.reads.append(1000 * shard + offset)
                yield {"id": 1000 * shard + offset}


class Script:
    """`seen` and `epochs` are by step."""

    def __init__(self, store, stream=None, batch_size=2, steps=400, **settings):
        self.net, self.seen, self.epochs = torch.nn.Linear(1, 1), {}, {}
        self.local = LocalSteps(self.net, EVERY, store, None, optimizer=(), detect_edits=False, **settings)
        self.loader = self.local.share_data(DataLoader(stream or shuffled(), batch_size), steps=steps)

    def train(self, until=inf, epochs=inf, change=1.0):
        for batch in self.loader.batches(epochs):
            self.seen[self.local.steps] = batch["id"].tolist()
            self.net.weight.data += change
            self.local.step()
            self.epochs[self.local.steps] = self.loader.epoch
            if self.local.kvstore.checkpoints.periodic:
                wait_for_snapshot(self.local.kvstore)
            if self.local.steps >= until:
                break
        return self

    def ids(self, start=0, stop=inf):
        return [one for step, batch in self.seen.items() if start <= step < stop for one in batch]


def alone(stream, **arguments):
    return Script(kvstore.create("device"), stream, **arguments)


@pytest.mark.parametrize("settings", [{}, {"delay": 2, "fragments": 2}, {"balance": True}])
@pytest.mark.costly
def test_replicas_of_different_sizes_share_a_stream(make_job, settings):
    job = make_job(3, max_workers=3, initial_workers=2, min_workers=1, timings={"step": [1, 2]})
    small, large = job.parallel(lambda store: Script(store, None, 1 + 2 * store.rank, 2000, **settings).train(epochs=1))
    assert set(small.ids() + large.ids()) == ALL
    early = small.ids(stop=60) + large.ids(stop=60)
    assert len(set(early)) == len(early)
    epochs = list(small.epochs.values())
    assert epochs == sorted(epochs) and 1 <= epochs[-1] < 2 and len(set(epochs)) > 8
    if "balance" not in settings:
        assert small.epochs == large.epochs and len(small.loader) == 2000


def test_the_samples_of_a_killed_worker_and_of_a_faulty_round_are_read_again(make_job):
    def train(store):
        script = Script(store).train(10)
        if store.rank == 0:
            store._leave(failed=True)
            return script.ids(stop=8)
        script.train(11, change=float("nan") if store.rank == 1 else 1.0).train(epochs=1)
        assert script.local.times_left_out == (store.rank == 1) and script.local.steps < 100
        return script.ids(stop=8) + script.ids(start=12 if store.rank == 1 else 8)

    assert set().union(*make_job(4, min_workers=1).parallel(train)) == ALL


@pytest.mark.costly
def test_a_joiner_continues_the_shard_of_the_worker_that_it_replaces(make_job):
    job = make_job(2, min_workers=2)
    first, lost = job.parallel(lambda store: Script(store).train(24))
    joiner = Script(replace(job, 1))
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda script: script.train(epochs=1), [first, joiner]))
    early = first.ids(stop=72) + lost.ids() + joiner.ids(24, 72)  # its first step only catches up
    assert len(set(early)) == len(early) == 72 * 4
    assert set(first.ids() + lost.ids() + joiner.ids(24)) == ALL


def test_the_samples_of_a_late_worker_are_read_by_the_others(make_job):
    punctual, late = make_job(2).parallel(lambda store: Script(store, batch_size=8, round_deadline=0.05))
    assert set(punctual.train(epochs=1).ids()) == ALL
    assert late.train(EVERY).loader.epoch == punctual.loader.epoch


@pytest.mark.parametrize(("round_deadline", "reads"), [(None, 16 + 16), (600, 16)])
def test_with_a_deadline_discarded_samples_are_repeated_from_memory(make_job, round_deadline, reads):
    def train(store):
        script = Script(store, stream := Numbers(range(6), 100, []), round_deadline=round_deadline).train(4)
        script.train(8, change=float("nan") if store.rank == 1 else 1.0).train(12)
        return script, stream

    _, (faulty, stream), _ = make_job(3).parallel(train)
    assert faulty.ids(8, 12) == faulty.ids(4, 8) and len(stream.reads) == reads


@pytest.mark.parametrize(("step", "delay"), [(24, 0), (26, 0), (25, 2)])
@pytest.mark.costly
def test_a_checkpoint_continues_with_the_same_batches(make_job, tmp_path, step, delay):
    def save(store):
        script = Script(store, batch_size=5, steps=60, delay=delay).train(step)
        script.local.save_checkpoint(tmp_path)
        return script.train()

    def load(store):
        script = Script(store, batch_size=5, steps=60, delay=delay)
        script.local.load_checkpoint(tmp_path)
        return script.train()

    for whole, resumed in zip(make_job(2).parallel(save), make_job(2).parallel(load), strict=True):
        assert resumed.seen == {number: whole.seen[number] for number in range(step, 60)}


def test_a_prefetched_sample_that_is_gone_after_a_resume_is_an_error(tmp_path):
    script = alone(Numbers(range(2), 10, [])).train(2)
    next(iter(script.loader))
    script.local.save_checkpoint(tmp_path)
    resumed = alone(Numbers(range(2), 3, []))
    resumed.local.load_checkpoint(tmp_path)
    with pytest.raises(ConfigError, match="ends before its sample 4, which was read earlier"):
        resumed.train()


def test_a_job_resumes_from_a_periodic_checkpoint_with_fewer_workers(make_job, tmp_path):
    def job(workers, **resume):
        settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 5, "min_workers": 1}
        return make_job(3, max_workers=3, initial_workers=workers, **settings, **resume)

    one, other = job(2).parallel(lambda store: Script(store).train(46))
    for file in tmp_path.glob("*.worker-*"):
        file.unlink()
    (resumed,) = job(1, resume=resume_text(latest_whole(tmp_path))).parallel(lambda store: Script(store).train(160))
    assert sorted(one.ids(stop=40) + other.ids(stop=40) + resumed.ids()) == sorted(ALL)


def test_each_epoch_is_shuffled_again():
    ids = alone(shuffled(), batch_size=8, steps=100).train().ids()
    first, second = ids[: len(ALL)], ids[len(ALL) :]
    assert set(first) == set(second) == ALL and first != second


def from_files(folder):
    for shard in range(4):
        (folder / f"{shard}.jsonl").write_text("".join(json.dumps({"id": 10 * shard + n}) + "\n" for n in range(6)))
    files = sorted(map(str, folder.glob("*.jsonl")))
    return datasets.load_dataset("json", data_files=files, split="train", streaming=True, cache_dir=str(folder))


def mixed(strategy, weights=(0.3, 0.7)):
    return datasets.interleave_datasets([plain([0, 2]), plain([3, 5, 6])], weights, 0, stopping_strategy=strategy)


@pytest.mark.parametrize(("options", "files"), [({}, 10), ({"max_buffer_input_shards": 3}, 3), (None, 1)])
def test_a_batch_draws_on_as_many_files_as_without_sharing(options, files):
    if datasets.__version__ < "5" and options is not None:  # its shuffle reads one file at a time
        options, files = {}, 1
    read = []
    stream = datasets.Dataset.from_dict({"id": range(3200)}).to_iterable_dataset(16)
    if options is not None:
        stream = stream.shuffle(seed=0, buffer_size=10, **options)
    script = alone(stream.map(lambda row: read.append(row) or row), batch_size=20, steps=10).train()
    assert len({one // 200 for one in script.ids()}) == files
    assert all(len({one // 200 for one in batch}) > files / 2 for batch in script.seen.values())
    assert len(read) == 200, "no shard is opened twice"


@pytest.mark.parametrize(
    "make",
    [
        lambda _: plain().filter(lambda row: row["id"] % 3).map(lambda row: {"id": -row["id"]}),
        lambda _: plain().map(lambda rows: {"id": [*rows["id"], *(-1 - n for n in rows["id"])]}, batched=True),
        lambda _: datasets.concatenate_datasets([plain([0, 2]), plain([3])]).shuffle(seed=0),
        lambda _: datasets.concatenate_datasets([plain([0, 2]), *[plain([3])] * 3]).shuffle(seed=0),
        lambda _: datasets.Dataset.from_dict({"id": range(50)}).to_iterable_dataset(7).with_format("torch"),
        lambda _: Numbers(range(300), 2, []),
        lambda folder: from_files(folder).shuffle(seed=0),
        lambda _: mixed("all_exhausted_without_replacement", None),
    ],
    ids=["filter", "batched", "concatenate", "weighted", "table", "300 shards", "files", "interleave"],
)
def test_an_epoch_has_the_samples_of_the_whole_stream(make, tmp_path):
    expected = Counter(int(row["id"]) for row in make(tmp_path))
    script = alone(make(tmp_path), batch_size=1, steps=expected.total()).train()
    assert Counter(script.ids()) == expected


def test_interleaved_sources_of_equal_length_alternate():
    sources = [datasets.Dataset.from_dict({"id": range(first, 80, 2)}).to_iterable_dataset(4) for first in (0, 1)]
    stream = datasets.interleave_datasets(sources, stopping_strategy="all_exhausted_without_replacement")
    seen = alone(stream, batch_size=2, steps=40).train().seen
    assert sorted(seen.values()) == [batch["id"].tolist() for batch in DataLoader(stream, 2)]


class WithoutShards(IterableDataset):
    def __iter__(self):
        return iter(range(10))


class IgnoresShard(WithoutShards):
    num_shards = 4

    def shard(self, num_shards, index):
        return self


def positioned():
    stream = plain()
    stream.load_state_dict(stream.state_dict())
    return stream


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (WithoutShards, "num_shards. and a method"),
        (IgnoresShard, "returns no new iterable"),
        (lambda: plain([0]), "num_shards' is 1, allowed: at least 2.*reshard"),
        (lambda: plain().take(20).map(dict), "uses take"),
        (lambda: datasets.concatenate_datasets([plain(), plain().skip(20)]), "uses skip"),
        (lambda: plain().repeat(None), "uses repeat"),
        (lambda: split_dataset_by_node(plain(), 0, 2).map(dict), "split_dataset_by_node"),
        (lambda: plain().filter(lambda row, index: index > 9, with_indices=True), "with_indices"),
        (lambda: mixed("first_exhausted"), "interleave_datasets.*use concatenate_datasets"),
        (lambda: mixed("all_exhausted_without_replacement"), "proportions would be lost"),
        (lambda: mixed("first_exhausted", None), "would drop or repeat"),
        (lambda: mixed("all_exhausted", None), "would drop or repeat"),
        (positioned, "load_state_dict"),
    ],
)
def test_a_stream_that_shards_do_not_partition_is_refused_before_anything_changes(make, text):
    local = LocalSteps(torch.nn.Linear(1, 1), EVERY, kvstore.create("device"), optimizer=())
    with pytest.raises(ParameterError, match=text):
        local.share_data(DataLoader(make()), steps=5)
    assert len(local.share_data(DataLoader(plain()), steps=5)) == 5


def test_epochs_are_refused():
    local = LocalSteps(torch.nn.Linear(1, 1), EVERY, kvstore.create("device"), optimizer=())
    with pytest.raises(ParameterError, match="pass `steps`, or set the framework's `max_steps`"):
        local.share_data(DataLoader(plain()), epochs=1)


@pytest.mark.parametrize(
    "make", [lambda rank: plain().shuffle(), lambda rank: plain().shard(2, rank)], ids=["no seed", "sharded by rank"]
)
def test_workers_must_have_the_same_shards(make_job, make):
    def start(store):
        with pytest.raises(MismatchError, match=r"file names.*shuffle\(seed=\)"):
            Script(store, make(store.rank))

    make_job(2).parallel(start)


def test_machines_may_have_the_files_in_different_directories(make_job, tmp_path):
    streams = []
    for name in "ab":
        (tmp_path / name).mkdir()
        streams.append(from_files(tmp_path / name))
    one, other = make_job(2).parallel(lambda store: Script(store, streams[store.rank], 1, 8).train())
    assert len(set(one.ids() + other.ids())) == 16


def test_a_run_without_a_position_in_the_stream_continues_only_on_request(monkeypatch):
    def restart():
        local = LocalSteps(torch.nn.Linear(1, 1), EVERY, kvstore.create("device"), optimizer=())
        local.share_data(DataLoader(plain(), 3, collate_fn=len), steps=5)
        local.restart(2)
        return local.steps

    with pytest.raises(kvstore.CheckpointError, match="step 2 has no position in the shared stream"):
        restart()
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    assert restart() == 2


def test_a_stream_is_read_without_loader_workers(caplog):
    caplog.set_level("DEBUG", "kvstore")
    local = LocalSteps(torch.nn.Linear(1, 1), EVERY, kvstore.create("device"), optimizer=())
    loader = local.share_data(DataLoader(plain(), 3, num_workers=1, collate_fn=len), steps=5)
    assert next(iter(loader)) == 3 and caplog.text.count("num_workers=1 has no effect") == 1


def test_a_replica_whose_shards_are_empty_gets_one_in_the_first_round(make_job):
    scripts = make_job(2).parallel(lambda store: Script(store, plain([2, 7, 1, 0]), steps=12).train())
    first, second = (set(script.ids(start=EVERY)) for script in scripts)
    assert len(first) == len(second) == 16 and first.isdisjoint(second)


def test_a_stream_with_fewer_filled_shards_than_workers_is_refused(make_job):
    def work(store):
        with store, pytest.raises(kvstore.KVStoreError) as refusal:
            Script(store, plain([1, 7, 1, 0]), steps=20).train()
        return "has samples in only 1 of its shards" in str(refusal.value)

    assert sorted(make_job(2).parallel(work)) == [False, True]


def test_replicas_of_two_processes_and_of_one(tmp_path, preloaded):
    """Replica 1 gets NaN in its second round. Each of the five processes reports its samples."""
    program = str(Path(__file__).with_name("stream_replica.py"))
    output = run_to_end(*GRADKV, "launch", "-n", "3", "--", *preloaded, program, tmp_path)
    assert "worker 1 was left out of a round at step 8" in output, output
    results = [json.loads((tmp_path / f"result{rank}").read_text()) for rank in range(5)]
    assert len({(result["epoch"], len(result["seen"])) for result in results}) == 1 and results[0]["epoch"] >= 1
    for result in results[2:4]:
        del result["seen"][4:8]
    seen = {one for result in results for step in result["seen"] for one in step}
    assert seen == {100 * shard + offset for shard in range(24) for offset in range(shard * 7 % 40)}
    early = [one for result in results for step in result["seen"][:20] for one in step]
    assert len(set(early)) == len(early)


def test_the_interleaving_within_the_shuffle_of_datasets_5_0_is_accepted(monkeypatch):
    monkeypatch.setattr(datasets_internals, "_shuffle_groups_files", lambda: True)
    stream, files = Numbers([0, 1], 1, []), SimpleNamespace(stopping_strategy="all_exhausted")
    stream._ex_iterable = SimpleNamespace(buffer_size=8, ex_iterable=files)
    assert datasets_internals.check_stream(stream) == ""
    files.probabilities = [0.9, 0.1]
    with pytest.raises(ParameterError, match="It uses interleave_datasets"):
        datasets_internals.check_stream(stream)
