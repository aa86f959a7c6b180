"""What the descriptions of models, data and optimizers notice, and what they let pass."""

import copy
import os
import random

import numpy as np
import pytest

from kvstore.group.description import Part, differences

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.optim import lr_scheduler  # noqa: E402
from torch.utils.data import DataLoader, Subset  # noqa: E402

from kvstore.bindings.torch.description import data  # noqa: E402
from kvstore.bindings.torch.description.model import describe_configuration, describe_weights  # noqa: E402
from kvstore.bindings.torch.description.optimizer import Hyperparameters  # noqa: E402
from kvstore.bindings.torch.model.parameters import Parameters  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _no_time_limit(monkeypatch):
    monkeypatch.setattr(data, "SECONDS", 1000)


def classifier(seed=0, labels=("no", "yes"), **lora):
    """The base is always the same. The seed decides on the head and on the adapters."""
    peft, transformers = pytest.importorskip("peft"), pytest.importorskip("transformers")
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=20, id2label=dict(enumerate(labels)), **sizes)
    config.name_or_path, config.transformers_version = f"/home/{seed}/model", f"5.{seed}"
    torch.manual_seed(0)
    model = transformers.LlamaForSequenceClassification(config)
    torch.manual_seed(seed)
    model.score.reset_parameters()
    return peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", **lora))


def model_differences(one, other):
    found = differences(describe_configuration(one), describe_configuration(other))
    return found + differences(describe_weights(Parameters(one).frozen), describe_weights(Parameters(other).frozen))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_another_seed_path_version_and_precision_are_the_same_model(dtype):
    assert model_differences(classifier(1).to(dtype), classifier(2).half()) == []


def test_quantized_weights_are_left_out():
    model = classifier()
    quantized = copy.deepcopy(model)
    quantized.model.model.layers[0].mlp.up_proj.weight = torch.nn.Parameter(torch.ones(512, 1).byte(), False)
    assert model_differences(quantized, model) == []


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"labels": ("yes", "no")}, 'id2label={"0": "yes", "1": "no"}, not {"0": "no", "1": "yes"}'),
        ({"lora_alpha": 32}, "lora_alpha=32, not 8"),
        ({"target_modules": ["q_proj"]}, 'layers with adapters=["q_proj"], not ["q_proj", "v_proj"]'),
    ],
)
def test_another_configuration(options, expected):
    assert model_differences(classifier(**options), classifier()) == [expected]


def test_a_random_decomposition_of_the_base():
    found = model_differences(*(classifier(seed, init_lora_weights="pissa_niter_4") for seed in (1, 2)))
    assert len(found) == 4 and all("base_layer.weight" in text for text in found)


def test_a_random_row_for_an_added_token():
    model = classifier()
    model.get_input_embeddings().weight[-1].normal_(std=0.02)
    assert model_differences(model, classifier()) == ["other values in 'base_model.model.model.embed_tokens.weight'"]


class Samples:
    def __init__(self, read, size=10_000_000):
        self.read, self.size, self.reads = read, size, 0

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        self.reads += 1
        return self.read(index)


def described(read, **options):
    return Part(samples=data.summarize_samples(DataLoader(Samples(read), **options)))


def image(index):
    return torch.arange(12.0).view(3, 4) + index % 50


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (lambda i: {"ids": [i, 1]}, lambda i: {"ids": torch.tensor([i, 1]).int(), "newer column": 1}),
        (lambda i: f"/data/{i}.png", lambda i: f"/home/ada/{i}.png"),
        (image, lambda i: image(i).bfloat16() + 0.01),
        (lambda i: (image(i) * random.random(), i),) * 2,
        (lambda i: (image(i) * (np.random.random() < 0.99), i),) * 2,
        (lambda i: (image(i) * os.urandom(1)[0], i, object()),) * 2,
    ],
    ids=["types", "paths", "precision", "augmentation", "rare augmentation", "unseeded augmentation"],
)
def test_the_same_data(one, other):
    first = described(one, batch_size=2)
    assert first.samples and differences(first, described(other, batch_size=7)) == []


@pytest.mark.parametrize(
    ("one", "other", "field"),
    [
        (lambda i: {"text": f"line {i}"}, lambda i: {"text": f"line {i + 1}"}, "sample['text']"),
        (lambda i: (torch.rand(3), i % 4), lambda i: (torch.rand(3), (0, 1, 3, 2)[i % 4]), "sample[1]"),
        (image, lambda i: image(i) / 255, "sample"),
        (lambda i: [{"role": "user", "text": "a"}], lambda i: [{"role": "user", "text": "b"}], "sample[0]['text']"),
    ],
)
def test_other_data(one, other, field):
    (found,) = differences(described(one), described(other))
    assert found.startswith(f"another {field} in ")


def test_reading_changes_no_generator():
    def draws(describes):
        random.seed(1), np.random.seed(1), torch.manual_seed(1)
        own = [random.Random(2), np.random.default_rng(2), np.random.RandomState(2), torch.Generator().manual_seed(2)]

        def draw(_):
            of_torch = [torch.rand(1, generator=generator).item() for generator in (None, own[3])]
            return of_torch + [generator.random() for generator in (random, np.random, *own[:3])]

        dataset = Samples(draw)
        dataset.generators = own
        if describes:
            data.summarize_samples(DataLoader(Subset(dataset, range(100))))
        return dataset[0]

    assert draws(describes=True) == draws(describes=False)


@pytest.mark.parametrize(("seconds", "workers", "reads"), [(1000, 0, 64), (-1, 0, 8), (1000, 1, 0)])
def test_few_samples_are_read_and_none_here_if_the_loader_has_workers(monkeypatch, seconds, workers, reads):
    monkeypatch.setattr(data, "SECONDS", seconds)
    dataset = Samples(int)
    assert data.summarize_samples(DataLoader(dataset, num_workers=workers))["sample"]
    assert dataset.reads == reads


def hyperparameters(schedule=lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 50), size="8", **options):
    optimizer = torch.optim.AdamW(torch.nn.Linear(1, 1).parameters(), **options)
    found = Hyperparameters()
    found.add([optimizer, schedule(optimizer)])
    return found.describe(size)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"fused": True}, []),
        ({"lr": 0.02, "betas": (0.9, 0.95)}, ["lr=0.02, not 0.001", "betas=[0.9, 0.95], not [0.9, 0.999]"]),
        ({"schedule": lambda one: lr_scheduler.CosineAnnealingLR(one, 25)}, ["scheduler: T_max=25, not 50"]),
        ({"schedule": lambda one: lr_scheduler.CosineAnnealingLR(one, 25), "size": "16"}, []),
        ({"schedule": lr_scheduler.LinearLR, "size": "16"}, ['scheduler="LinearLR", not "CosineAnnealingLR"']),
    ],
)
def test_hyperparameters(options, expected):
    assert differences(hyperparameters(**options), hyperparameters()) == expected


def test_the_function_of_a_schedule():
    def with_warm_up(steps):
        return hyperparameters(lambda one: lr_scheduler.LambdaLR(one, lambda step: min(step / steps, 1)))

    (found,) = differences(with_warm_up(20), with_warm_up(10))
    assert found.endswith("=[0.05, 0.5, 1.0, 1.0], not [0.1, 1.0, 1.0, 1.0]")


def test_a_scheduler_that_is_given_twice_is_described_once():
    optimizer, found = torch.optim.AdamW(torch.nn.Linear(1, 1).parameters()), Hyperparameters()
    found.add([optimizer, lr_scheduler.CosineAnnealingLR(optimizer, 50)] * 2)
    assert found.describe("8") == hyperparameters()
