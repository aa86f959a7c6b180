"""One run under the Hugging Face Trainer. Its processes are forked, since imports would take longer than training."""

from __future__ import annotations

import math
import multiprocessing
import os
import re
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from typing import Any

import peft
import torch
import transformers
from torch import Tensor
from transformers import PrinterCallback, Trainer

from kvstore.bindings.huggingface import LocalStepsCallback
from kvstore.config import environment_of
from scripts.accuracy.language import LENGTH, bible, verses
from scripts.accuracy.outer import servers
from scripts.accuracy.worth.tasks import Task

CHARACTERS = 1_400_000
VERSE_TOKENS = 24
DDP_WARMUP = 0.05
"""The share of its steps in which DDP warms up. Its scaled rate is too high for the first ones."""

Sample = dict[str, Tensor]


def language_model(task: Task) -> tuple[Any, list[Sample]]:
    tokens = transformers.AutoTokenizer.from_pretrained(task.model)(bible()[:CHARACTERS]).input_ids
    model = transformers.AutoModelForCausalLM.from_pretrained(task.model, dtype=torch.float32)
    rows = cut_vocabulary(model, torch.tensor(tokens)).unfold(0, LENGTH, LENGTH)
    return model, [{"input_ids": row, "labels": row} for row in rows]


def classifier(task: Task) -> tuple[Any, list[Sample]]:
    numbered = verses()[::4]
    books = [re.sub(r"\d+:\d+$", "", number) for number, _ in numbered]
    labels = {book: label for label, book in enumerate(dict.fromkeys(books))}
    encoded = transformers.AutoTokenizer.from_pretrained(task.model)(
        [text for _, text in numbered], max_length=VERSE_TOKENS, padding=True, truncation=True, return_tensors="pt"
    )
    model = transformers.AutoModelForSequenceClassification.from_pretrained(task.model, num_labels=len(labels))
    rows = zip(cut_vocabulary(model, encoded.input_ids), encoded.attention_mask, books, strict=True)
    return model, [
        {"input_ids": row, "attention_mask": mask, "labels": torch.tensor(labels[book])} for row, mask, book in rows
    ]


def cut_vocabulary(model: Any, tokens: Tensor) -> Tensor:
    """Keep only the tokens that occur, since the others would take most of a CPU's time. Return their new ids."""
    used, renumbered = tokens.unique(return_inverse=True)
    layers = filter(None, (model.get_input_embeddings(), model.get_output_embeddings()))
    for weight in {layer.weight for layer in layers}:  # the two may be tied
        weight.data = weight.data[used]
    model.config.vocab_size = len(used)
    return renumbered


def held_out_loss(model: Any, samples: list[Sample]) -> float:
    model.eval()
    with torch.no_grad():
        losses = [model(**batch).loss for batch in torch.utils.data.DataLoader(samples, batch_size=16)]
    return float(torch.stack(losses).mean())


@cache
def prepared(task: Task, seed: int) -> tuple[Any, list[Sample], list[Sample]]:
    """Return the model, the training samples and the held-out ones."""
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)
    transformers.set_seed(seed)
    model, samples = classifier(task) if task.classifier else language_model(task)
    order = torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))
    samples = [samples[index] for index in order]
    split = 1024 if task.classifier else 128
    held_out, samples = samples[:split], samples[split : split + task.samples]
    if task.lora:
        config = peft.LoraConfig(r=task.lora, lora_alpha=task.lora, target_modules="all-linear")
        model = peft.get_peft_model(model, config)
    return model, samples, held_out


def train(task: Task, method: str, count: int, seed: int, folder: str, variables: dict[str, str]) -> dict[str, float]:
    os.environ.update(variables)
    model, samples, held_out = prepared(task, seed)
    rate, batch, warmup_steps = task.rate, task.batch, 0
    if method == "alone":
        samples = samples[: len(samples) // count]
    elif method == "ddp":  # one process with all workers' batches computes the same
        rate, batch = rate * math.sqrt(count), batch * count
        warmup_steps = math.ceil(DDP_WARMUP * len(samples) / batch)
    arguments = transformers.TrainingArguments(
        folder,
        num_train_epochs=1,
        learning_rate=rate,
        warmup_steps=warmup_steps,
        per_device_train_batch_size=batch,
        seed=seed,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=samples)
    trainer.remove_callback(PrinterCallback)
    callback = LocalStepsCallback(sync_every="auto", share_data=True)
    if method == "local":
        callback.attach(trainer)
    trainer.train()

    result: dict[str, float] = {"steps": trainer.state.global_step}
    if callback.local is not None:
        result["rounds"] = callback.local.stats()["rounds"]
        callback.local.kvstore.close()
        if callback.local.replica > 0:  # it has the same model
            return result
    return result | {"loss": held_out_loss(model, held_out)}


def run(task: Task, method: str, count: int, seed: int) -> dict[str, float]:
    """`count`: the workers, or for the method `alone` the divisor of the data."""
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # its threads would not survive the fork
    prepared(task, seed)

    def in_processes(variables: list[dict[str, str]]) -> dict[str, float]:
        context = multiprocessing.get_context("fork")
        with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(len(variables), context) as pool:
            futures = [pool.submit(train, task, method, count, seed, folder, own) for own in variables]
            results = [future.result() for future in futures]
        return results[0]

    if method != "local":
        return in_processes([{}])
    with servers(count) as settings:
        return in_processes([environment_of(worker_id=rank, **settings) for rank in range(count)])
