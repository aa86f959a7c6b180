"""Which Trainers have their batches split, and how such a job compares with a plain Trainer."""

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

import peft  # noqa: E402
import torch  # noqa: E402

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.bindings.huggingface.known_trainers import may_split  # noqa: E402
from kvstore.errors import ConfigError, ParameterError  # noqa: E402
from tests.bindings.frameworks.huggingface.test_accumulation import threads_always_step  # noqa: E402, F401
from tests.bindings.frameworks.huggingface.test_claims import train_together  # noqa: E402

pytestmark = pytest.mark.slow

SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
TEXT = SIZES | {"vocab_size": 64, "num_key_value_heads": 1}
DATA = [{"input_ids": [index, 1, 2], "labels": [index, 1, 2]} for index in range(48)]


def llama(kind=transformers.LlamaForCausalLM):
    torch.manual_seed(0)
    return kind(transformers.LlamaConfig(**TEXT))


def trainer_of(folder, model, kind=transformers.Trainer, arguments=None, data=DATA, **options):
    defaults = {"per_device_train_batch_size": 4, "num_train_epochs": 1, "save_strategy": "no", "max_grad_norm": 0}
    args = transformers.TrainingArguments(str(folder), use_cpu=True, disable_tqdm=True, **defaults | (arguments or {}))
    return kind(model, args, train_dataset=data, **options)


class OwnModel(transformers.LlamaForCausalLM):
    pass


class OwnLoss(transformers.Trainer):
    def compute_loss(self, *args, **kwargs):
        return super().compute_loss(*args, **kwargs)


def with_own_loss_function():
    model = llama()
    model.loss_function = print
    return model


def mixtral(**config):
    return transformers.MixtralForCausalLM(transformers.MixtralConfig(**TEXT, num_local_experts=2, **config))


def clip():
    return transformers.CLIPModel(transformers.CLIPConfig(text_config=SIZES, vision_config=SIZES))


MODELS = {
    "causal": (llama, True),
    "classifier": (lambda: llama(transformers.LlamaForSequenceClassification), True),
    "LoRA": (lambda: peft.get_peft_model(llama(), peft.LoraConfig(task_type="CAUSAL_LM")), True),
    "experts": (mixtral, True),
    "balanced experts": (lambda: mixtral(output_router_logits=True), False),
    "contrastive": (clip, False),
    "subclass": (lambda: llama(OwnModel), False),
    "loss_function": (with_own_loss_function, False),
    "plain module": (lambda: torch.nn.Linear(1, 1), False),
}


@pytest.mark.parametrize(("model", "is_split"), MODELS.values(), ids=MODELS)
def test_only_the_librarys_own_losses_per_sample_are_split_by_default(tmp_path, model, is_split):
    trainer = trainer_of(tmp_path, model())
    assert may_split(trainer, False, None) is (None if is_split else False)
    assert [may_split(trainer, False, asked) for asked in (True, False)] == [True, False]


@pytest.mark.parametrize(
    "options", [{"kind": OwnLoss}, {"compute_loss_func": print}, {"arguments": {"auto_find_batch_size": True}}]
)
def test_a_trainer_with_another_step_keeps_whole_batches(tmp_path, options):
    assert may_split(trainer_of(tmp_path, llama(), **options), False, None) is False


@pytest.mark.parametrize(
    ("loss_type", "splits"), [("nll", None), (["sigmoid", "sft"], None), (["sigmoid", "aot"], False), ("kto", False)]
)
def test_a_loss_of_trl_that_compares_samples_keeps_whole_batches(tmp_path, loss_type, splits):
    trainer = trainer_of(tmp_path, llama())
    trainer.args.loss_type = loss_type
    assert may_split(trainer, False, None) is splits


class OwnPadding(transformers.DataCollatorWithPadding):
    pass


@pytest.mark.parametrize(
    ("collator", "splits"),
    [
        (torch.utils.data.default_collate, None),
        (transformers.DataCollatorWithFlattening(), None),
        (lambda samples: samples[1:] + samples[:1], False),
        (OwnPadding(None), False),
    ],
)
def test_a_collator_of_the_script_keeps_whole_batches(tmp_path, collator, splits):
    assert may_split(trainer_of(tmp_path, llama(), data_collator=collator), False, None) is splits


def test_the_setting_is_refused_where_it_cannot_apply(tmp_path):
    with pytest.raises(ConfigError, match=r"number of prompts.*remove divide_batch=True"):
        may_split(trainer_of(tmp_path, llama()), True, True)
    with pytest.raises(ParameterError, match=r"divide_batch.*share_data"):
        LocalStepsCallback("auto", divide_batch=True)


class Batches(transformers.TrainerCallback):
    """Records the samples of each batch, and the learning rate and the gradient's norm of each step."""

    def __init__(self, model):
        self.samples, self.rates, self.norms = [], [], []
        model.get_input_embeddings().register_forward_pre_hook(
            lambda _, ids: self.samples.append(ids[0][:, 0].tolist())
        )

    def on_pre_optimizer_step(self, args, state, control, model, **others):
        self.norms.append(model.lm_head.weight.grad.norm().item())

    def on_optimizer_step(self, args, state, control, optimizer, **others):
        self.rates.append(optimizer.param_groups[0]["lr"])


def run_job(make_job, folder, data=DATA, **settings):
    trainers, records = [], []
    for store in make_job(4, timings={"step": 1}).stores:
        records.append(Batches(model := llama()))
        trainers.append(trainer_of(folder / str(store.rank), model, data=data, callbacks=records[-1:]))
        LocalStepsCallback("auto", kvstore=store, share_data=True, **settings).attach(trainers[-1])
    assert train_together(trainers) == [None] * 4
    return trainers[0], records


@pytest.mark.costly
def test_four_machines_have_the_steps_samples_and_schedule_of_one(make_job, tmp_path):
    alone = Batches(model := llama())
    trainer_of(tmp_path, model, callbacks=[alone]).train()
    trainer, records = run_job(make_job, tmp_path)

    assert sorted(batch for record in records for batch in record.samples) == [[index] for index in range(48)]
    assert records[0].rates == pytest.approx(alone.rates)
    assert records[0].norms[0] == pytest.approx(alone.norms[0], rel=0.5), "a mean over the batch, and no quarter of it"

    summary = trainer.state.log_history[-1]
    assert (summary["step"], summary["epoch"]) == (12, 1)
    assert summary["train_samples_per_second"] == summary["train_steps_per_second"]


@pytest.mark.costly
def test_a_sample_without_labels_may_be_a_whole_batch(make_job, tmp_path):
    data = [sample | {"labels": [-100] * 3} for sample in DATA[:8]] + DATA[8:]
    trainer, _ = run_job(make_job, tmp_path, data)
    assert all(weight.isfinite().all() for weight in trainer.model.parameters())


@pytest.mark.costly
def test_the_setting_keeps_whole_batches(make_job, tmp_path):
    _, records = run_job(make_job, tmp_path, divide_batch=False)
    assert list(map(len, records[0].samples)) == [4] * 3
