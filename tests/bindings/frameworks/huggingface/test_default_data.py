"""What `share_data=None` means under the Trainer, in jobs of threads that count as launched."""

import gc

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

import torch  # noqa: E402

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.checkpoint.periodic import latest_whole, resume_text  # noqa: E402
from kvstore.errors import ConfigError, MismatchError  # noqa: E402
from tests.kvstore.conftest import wait_for_snapshot  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.costly]

SAMPLES = list(range(32))
ROWS = [{"x": torch.tensor([float(number)])} for number in SAMPLES]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(ROWS)


class Reader(transformers.Trainer):
    """Lists the samples that it trains on in `read`."""

    interrupted_at = None

    def compute_loss(self, model, inputs, **_):
        wait_for_snapshot(self.store)
        if self.state.global_step == self.interrupted_at:
            raise InterruptedError
        self.read += map(int, inputs["x"])
        return model(inputs["x"]).square().mean()


@pytest.fixture
def trainers_of(tmp_path, monkeypatch):
    """Makes a Trainer for each worker of a job, for one epoch of `data(rank)`."""
    monkeypatch.setattr("kvstore.bindings.huggingface.entry_points.worker_name", lambda: "launched")
    gc.freeze()  # each run collects, which is slow among the objects of transformers

    def make(job, data=lambda rank: ROWS, **settings):
        trainers = []
        for store in job.stores:
            arguments = transformers.TrainingArguments(
                tmp_path / f"out{store.rank}", use_cpu=True, disable_tqdm=True, remove_unused_columns=False,
                report_to="none", per_device_train_batch_size=2, num_train_epochs=1, save_steps=4,
                max_steps=4 if isinstance(data(0), Stream) else -1,
            )  # fmt: skip
            model = torch.nn.Linear(1, 1)
            for parameter in model.parameters():
                torch.nn.init.ones_(parameter)
            trainers.append(trainer := Reader(model, arguments, train_dataset=data(store.rank)))
            trainer.store, trainer.read = store, []
            trainer.add_callback(LocalStepsCallback(2, kvstore=store, compression_params=None, **settings))
        return trainers

    return make


def shard(rank):
    return ROWS[rank::2]


def read_by(job, trainers, checkpoint=lambda rank: None):
    job.parallel(lambda store: trainers[store.rank].train(checkpoint(store.rank)))
    return sorted(sample for trainer in trainers for sample in trainer.read)


def test_the_workers_train_on_each_sample_once(make_job, trainers_of):
    job = make_job(2)
    assert read_by(job, trainers_of(job)) == SAMPLES


def test_a_scripts_own_shards_need_share_data_false(make_job, trainers_of):
    job = make_job(2)
    trainers = trainers_of(job, shard)
    for error in job.errors(lambda store: trainers[store.rank].train()):
        assert isinstance(error, MismatchError) and str(error).endswith("pass share_data=False to the callback")
    assert [trainer.read for trainer in trainers] == [[], []]

    job = make_job(2)
    assert read_by(job, trainers_of(job, shard, share_data=False)) == SAMPLES


def test_a_stream_needs_a_choice_only_with_several_workers(make_job, trainers_of):
    job = make_job(2)
    trainers = trainers_of(job, lambda rank: Stream())
    for error in job.errors(lambda store: trainers[store.rank].train()):
        assert isinstance(error, ConfigError) and "the training data is a stream" in str(error)

    job = make_job(1)
    assert read_by(job, trainers_of(job, lambda rank: Stream())) == SAMPLES[:8]


@pytest.mark.parametrize("source", ["job", "trainer"])
@pytest.mark.parametrize("was_shared", [False, True], ids=["own data", "shared data"])
def test_a_resume_reads_the_data_as_its_checkpoint_did(make_job, trainers_of, tmp_path, source, was_shared):
    data = (lambda rank: ROWS) if was_shared else shard
    saved = tmp_path / "saved"
    saved.mkdir()
    job = make_job(2, checkpoint_dir=str(saved), checkpoint_every=1)
    trainers = trainers_of(job, data, share_data=was_shared)
    for trainer in trainers:
        trainer.interrupted_at = 5
    errors = job.errors(lambda store: trainers[store.rank].train())
    assert list(map(type, errors)) == [InterruptedError] * 2, errors
    before = [sample for trainer in trainers for sample in trainer.read[:8]]

    # Of the Trainer's checkpoints, only the first machine's is left.
    job = make_job(2, resume=resume_text(latest_whole(saved))) if source == "job" else make_job(2)
    checkpoint = str(tmp_path / "out0/checkpoint-4") if source == "trainer" else None
    after = read_by(job, trainers_of(job, data), lambda rank: None if rank else checkpoint)
    assert sorted(before + after) == SAMPLES
