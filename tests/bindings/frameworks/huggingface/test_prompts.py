"""GRPO and RLOO with shared data, in jobs of threads."""

from collections import Counter
from importlib.util import find_spec

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ConfigError
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = [
    pytest.mark.slow,
    pytest.mark.costly,
    pytest.mark.skipif(not find_spec("trl"), reason="pip install '.[trl]' in a clone"),
    pytest.mark.filterwarnings("ignore"),
]
PROMPTS, GROUP = [f"p{number}" for number in range(24)], 3
"""A step has three batches of two completions, and so two prompts."""


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Makes a trainer whose `read` lists the step and the prompt of each group."""
    monkeypatch.setenv("CI", "1")  # TRL then sends no telemetry
    import transformers
    import trl
    from datasets import Dataset
    from tokenizers import Tokenizer, models

    from kvstore.bindings.huggingface import LocalStepsCallback

    def make(store, kind="GRPO", interrupted_at=None, shards=None, divides=None, **options):
        def reward(prompts, completions, trainer_state, **_):
            wait_for_snapshot(store)
            if trainer_state.global_step == interrupted_at:
                raise KeyboardInterrupt
            assert prompts == [prompt for prompt in prompts[::GROUP] for _ in range(GROUP)]
            trainer.read += [(trainer_state.global_step, prompt) for prompt in prompts[::GROUP]]
            return [float(len(text)) for text in completions]

        words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(["end", *PROMPTS])}, "end"))
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end", pad_token="end")
        sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=25, eos_token_id=0, **sizes))
        options = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 3, "num_train_epochs": 1} | options
        arguments = getattr(trl, f"{kind}Config")(
            str(tmp_path / "out"), num_generations=GROUP, max_completion_length=1, beta=0.0, use_cpu=True, bf16=False,
            gradient_checkpointing=False, save_strategy="no", disable_tqdm=True, report_to=[], **options,
        )  # fmt: skip
        data = Dataset.from_dict({"prompt": PROMPTS})
        data = data.to_iterable_dataset(shards) if shards else data
        trainer = getattr(trl, f"{kind}Trainer")(model, reward, arguments, data, processing_class=tokenizer)
        trainer.read = []
        settings = {"kvstore": store, "compression_params": None, "share_data": True, "divide_accumulation": divides}
        LocalStepsCallback(2, **settings).attach(trainer)
        return trainer

    return make


def train(job, trainers):
    """Return how often each prompt was used."""
    job.parallel(lambda store: trainers[store.rank].train())
    return Counter(prompt for trainer in trainers for _, prompt in trainer.read)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"kind": "RLOO"},
        {"shuffle_dataset": False},
        {"max_steps": 6, "divides": False},
        {"max_steps": 6},
        {"max_steps": 12, "divides": True},
    ],
    ids=str,
)
def test_two_machines_use_each_prompt_once_in_half_of_the_steps(options, machine, make_job):
    job = make_job(2)
    trainers = [machine(store, **options) for store in job.stores]
    assert train(job, trainers) == dict.fromkeys(PROMPTS, 1)
    assert [(trainer.state.global_step, trainer.state.epoch) for trainer in trainers] == [(6, 1)] * 2


def test_machines_may_differ_in_their_accumulation(machine, make_job):
    job = make_job(2)
    trainers = [machine(store, num_train_epochs=2, gradient_accumulation_steps=3 << store.rank) for store in job.stores]
    assert train(job, trainers) == dict.fromkeys(PROMPTS, 2)
    assert [len(trainer.read) for trainer in trainers] == [16, 32]


def test_a_resume_with_another_machine_uses_the_remaining_prompts(machine, make_job, tmp_path):
    first = machine(make_job(checkpoint_dir=str(tmp_path), checkpoint_every=1).stores[0], interrupted_at=5)
    with pytest.raises(KeyboardInterrupt):
        first.train()
    job = make_job(2, resume=resume_text(latest_whole(tmp_path)))
    saved = Counter(prompt for step, prompt in first.read if step < 4)
    assert saved + train(job, [machine(store) for store in job.stores]) == dict.fromkeys(PROMPTS, 1)


def test_a_stream_that_is_read_in_order_keeps_its_groups(machine, make_job):
    job = make_job(2)
    trainers = [machine(store, shards=4, shuffle_dataset=False, max_steps=6) for store in job.stores]
    assert train(job, trainers) == dict.fromkeys(PROMPTS, 1)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"num_iterations": 2}, "num_iterations is 6 and gradient_accumulation_steps is 3"),
        ({"generation_batch_size": 12}, "generation_batch_size and num_iterations at their defaults"),
        ({"shards": 4, "max_steps": 6}, "without streaming"),
    ],
)
def test_other_settings_are_refused_by_name(options, text, machine, make_job):
    trainer = machine(make_job().stores[0], **options)
    with pytest.raises(ConfigError, match=text):
        trainer.train()
    assert trainer.read == []
