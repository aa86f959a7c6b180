"""Checks of `share_data` with a stream under the Trainer, TRL and accelerate. Two ranks run this program."""

import pytest
import torch
import transformers
from accelerate import Accelerator
from datasets import Dataset, IterableDataset
from probes import run_checks, same_on_all_ranks, weights
from shared_data_job import Events, Model, counts
from torch.utils.data import DataLoader
from trainer_job import local_steps, trainer_for
from trl_job import WORDS, trl_trainer

from kvstore.bindings.accelerate import use_local_steps
from kvstore.errors import ParameterError

LENGTHS = [7, 0, 12, 5, 9, 3, 10, 6, 8, 4]
ALL = {20 * shard + offset for shard, length in enumerate(LENGTHS) for offset in range(length)}


def rows(shards):
    for shard in shards:
        for offset in range(LENGTHS[shard]):
            yield {"number": torch.tensor([20.0 * shard + offset])}


def stream():
    return IterableDataset.from_generator(rows, gen_kwargs={"shards": list(range(10))}).shuffle(seed=0, buffer_size=4)


def assert_shared(seen, early):
    assert set(counts(seen)) == ALL and set(counts(seen[:early]).values()) == {1}


def train(resume=None, **options):
    events = Events()
    trainer = trainer_for(local_steps(share_data=True), events, model=Model(), data=stream(), max_steps=30, **options)
    trainer.train(resume)
    assert same_on_all_ranks(weights(trainer.model)) and trainer.state.global_step == 30
    return trainer, events


def check_the_trainer_reads_a_stream_until_max_steps_and_resumes_exactly():
    whole, events = train(save_steps=13)
    assert_shared(whole.model.seen, 20)
    assert list(events.rates.values()) == pytest.approx([0.01 * (1 - step / 30) for step in range(30)])
    (first_end, epoch), (last_end, _) = events.epoch_ends
    assert 16 <= first_end < last_end == 30 and 1 <= epoch < 2
    resumed, _ = train("out/checkpoint-13")
    assert resumed.model.seen == whole.model.seen[2 * 13 :]
    assert torch.equal(weights(resumed.model), weights(whole.model))


def check_the_trainer_needs_max_steps():
    with pytest.raises((ParameterError, ValueError), match="max_steps"):
        trainer_for(local_steps(share_data=True), model=Model(), data=stream(), max_steps=-1).train()


def check_an_accelerate_loop_reads_a_stream():
    for prepare_loader in (False, True):
        accelerator, inner = Accelerator(cpu=True), Model()
        model, optimizer = accelerator.prepare(inner, torch.optim.AdamW(inner.parameters(), 0.01))
        loader = DataLoader(stream(), 2)
        if prepare_loader:
            loader = accelerator.prepare(loader)
        local = use_local_steps(accelerator, model, optimizer, sync_every=4)
        for batch in local.share_data(loader, steps=30):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
        assert_shared(inner.seen, 20)
        assert local.steps == 30 and same_on_all_ranks(weights(model))


def check_sft_packs_each_shard():
    texts = [f"{one} {other} {one}" for one in WORDS[1:9] for other in WORDS[1:13]]
    data = Dataset.from_dict({"text": texts}).to_iterable_dataset(num_shards=12)
    seen = []

    def record(model, arguments, inputs):
        tokens = inputs["input_ids"].flatten().tolist()  # each text has three words and the end token
        seen.extend(
            f"{WORDS[a]} {WORDS[b]} {WORDS[c]}" for a, b, c in zip(*(tokens[n::4] for n in range(3)), strict=True)
        )

    options = {"packing": True, "max_length": 8, "shuffle_dataset": True, "max_steps": 12}
    trainer = trl_trainer("sft", local_steps(share_data=True), data=data, **options)
    trainer.model.register_forward_pre_hook(record, with_kwargs=True)
    trainer.train()
    assert counts(seen) == dict.fromkeys(texts, 1) and same_on_all_ranks(weights(trainer.model))


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    run_checks(globals())
