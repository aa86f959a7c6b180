"""The program of test_one_port.py: gradient compression in a framework, on machines of two processes and of one."""

import copy
import os
import sys
from importlib.metadata import version
from importlib.util import find_spec

import pytest
import torch
from torch import nn
from torch.torch_version import TorchVersion
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

import kvstore
from kvstore.bindings.torch import rank_in_job
from tests.bindings.torch.ddp.job.one_port import Report

EXACT = {"type": "auto", "min_elements": 10**6}  # no parameter is large enough to be compressed
TOPK = {"type": "topk", "ratio": 0.05}
INPUTS = torch.randn(24, 64, generator=torch.Generator().manual_seed(0))
DATA = [{"number": number} for number in range(24)]
"""Three processes with two batches of two samples in each step take two steps for an epoch."""


class Net(nn.Module):
    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.layers = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 1))
        self.seen = []

    def forward(self, number):
        self.seen += number.tolist()
        return {"loss": nn.functional.mse_loss(self.layers(INPUTS[number]), INPUTS[number, :1])}


def flat(net):
    return nn.utils.parameters_to_vector(net.parameters()).detach()


def check_trained_as_one_process(net, seed, rates, name):
    """Two epochs. Each process has its share of the samples, and all have the weights of one that trains on all."""
    orders = [torch.randperm(24, generator=torch.Generator().manual_seed(seed + epoch)) for epoch in range(2)]
    rank, size = rank_in_job()
    assert size == 3 and net.seen == torch.cat(orders)[rank::3].tolist()
    wanted = Net(0)
    for batch, rate in zip(torch.cat(orders).view(4, 12), rates, strict=True):
        wanted.zero_grad()
        wanted(batch)["loss"].backward()
        nn.utils.clip_grad_norm_(wanted.parameters(), 0.5)
        torch.optim.SGD(wanted.parameters(), rate).step()
    torch.testing.assert_close(flat(net), flat(wanted))
    report.same_everywhere(name, flat(net))


def check_trainer():
    from transformers import Trainer, TrainingArguments

    from kvstore.bindings.huggingface import CompressionCallback

    def trained(codec, resume=None, share_data=None, **options):
        arguments = TrainingArguments(
            report.folder / "out", use_cpu=True, per_device_train_batch_size=2, gradient_accumulation_steps=2,
            num_train_epochs=2, optim="sgd", learning_rate=0.1, max_grad_norm=0.5, save_steps=3, seed=7, report_to=[],
            disable_tqdm=True, **options,
        )  # fmt: skip
        trainer = Trainer(Net(machine), arguments, train_dataset=DATA)
        CompressionCallback(codec, share_data=share_data).attach(trainer)
        trainer.train(resume)
        return trainer.model

    check_trained_as_one_process(trained(EXACT), 7, [0.1, 0.075, 0.05, 0.025], "exact")
    whole, saved = flat(trained(TOPK)), str(report.folder / "out/checkpoint-3")
    report.same_everywhere("topk", whole)
    assert torch.equal(flat(trained(TOPK, saved)), whole)
    with pytest.raises(kvstore.CheckpointError, match="rank 1 at step 3, rank 2 at step 0"):
        trained(TOPK, None if machine else saved)
    with pytest.raises(kvstore.MismatchError, match=r"rank 1: 6 steps .* rank 2: 12 steps .* share_data=True"):
        trained(EXACT, share_data=False)
    unshared = flat(trained(TOPK, share_data=False, max_steps=5))
    report.same_everywhere("unshared", unshared)
    assert torch.equal(flat(trained(TOPK, saved, max_steps=5)), unshared)  # the default follows the checkpoint

    check_weights_of_tokens(Trainer, TrainingArguments)
    if find_spec("trl"):
        from datasets import Dataset
        from trl import SFTConfig, SFTTrainer

        check_weights_of_tokens(SFTTrainer, SFTConfig, Dataset.from_list, dataset_kwargs={"skip_prepare_dataset": True})
    with pytest.raises(kvstore.MismatchError, match="average_tokens_across_devices"):
        trained(EXACT, average_tokens_across_devices=bool(machine))


def check_weights_of_tokens(trainer_class, arguments_class, dataset=list, **options):
    """One step on 12 samples. Those of ranks 0, 1 and 2 have 1, 3 and 15 labelled tokens each."""
    from transformers import ByT5Tokenizer, LlamaConfig, LlamaForCausalLM, default_data_collator

    from kvstore.bindings.huggingface import CompressionCallback

    tokens = torch.randint(64, (12, 16), generator=torch.Generator().manual_seed(0))
    order, labels = torch.randperm(12, generator=torch.Generator().manual_seed(7)), tokens.clone()
    shares = [order[rank::3] for rank in range(3)]
    for share, count in zip(shares, [1, 3, 15], strict=True):
        labels[share, 1 + count :] = -100
    old_trainer = TorchVersion(version("transformers")) < "5.4"
    if old_trainer:  # it counts each row's first label, which has no loss
        labels[:, 0] = -100
    rows = [
        {"input_ids": tokens[n].tolist(), "labels": labels[n].tolist(), "attention_mask": [1] * 16} for n in range(12)
    ]
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    for across_devices, batches in [(True, [order]), (False, shares)]:
        torch.manual_seed(0)
        model = LlamaForCausalLM(LlamaConfig(vocab_size=64, **sizes))
        wanted = copy.deepcopy(model)
        torch.stack([wanted(tokens[batch], labels=labels[batch]).loss for batch in batches]).mean().backward()
        torch.optim.SGD(wanted.parameters(), 1).step()
        arguments = arguments_class(
            str(report.folder / "tokens"), use_cpu=True, per_device_train_batch_size=2, gradient_accumulation_steps=2,
            max_steps=1, optim="sgd", learning_rate=1, max_grad_norm=0, save_strategy="no", seed=7, report_to=[],
            disable_tqdm=True, bf16=False, average_tokens_across_devices=across_devices,
            remove_unused_columns=False, **options,
        )  # fmt: skip
        trainer = trainer_class(
            model, arguments, default_data_collator, dataset(rows), processing_class=ByT5Tokenizer()
        )
        if old_trainer:  # else it divides by the number of batches twice
            trainer.accelerator.gradient_accumulation_steps = 1
        CompressionCallback(EXACT, share_data=True).attach(trainer)
        trainer.train()
        torch.testing.assert_close(flat(model), flat(wanted))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(14))


def check_accelerate():
    from accelerate import Accelerator

    from kvstore.bindings.accelerate import compress_gradients, share_data

    accelerator, net = Accelerator(cpu=True, gradient_accumulation_steps=2), Net(machine)
    optimizer, loader = torch.optim.SGD(net.parameters(), 0.1), DataLoader(DATA, 2, shuffle=True)
    steps = 2 * len(loader) // 2  # of the whole loader, as is usual in accelerate
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
    model, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, loader, scheduler)
    compress_gradients(accelerator, model, EXACT)
    loader = share_data(accelerator, loader, seed=5 + machine)
    for epoch in range(2):
        for batch in loader:
            with accelerator.accumulate(model):
                loss = model(**batch)["loss"]
                accelerator.backward(loss) if epoch else (loss / 2).backward()
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
    check_trained_as_one_process(net, 5, [0.1, 0.075, 0.05, 0.025], "accelerate")
    if machine:  # a copy trains alone
        copy.deepcopy(net)(torch.tensor([0]))["loss"].backward()

    rank = rank_in_job().rank
    accelerator.save_state(report.folder / "state")
    assert (report.folder / f"state/codec_hook.0.{rank}.safetensors").exists()
    accelerator.wait_for_everyone()
    accelerator.load_state(report.folder / "state")
    accelerator.backward(model(torch.tensor([rank]))["loss"])
    report.same_everywhere("resumed", net.layers[0].weight.grad)

    batches = [batch.tolist() for batch in share_data(accelerator, DataLoader(Stream(), 2))]
    assert batches == [[rank, rank + 3], [rank + 6, rank + 9]]
    with pytest.raises(kvstore.ConfigError, match="cannot divide the order of a WeightedRandomSampler"):
        share_data(accelerator, DataLoader(DATA, sampler=WeightedRandomSampler([1] * 24, 24)))
    with pytest.raises(kvstore.MismatchError, match=r"samples=24.*samples=23"):
        share_data(accelerator, DataLoader(DATA[machine:]))


def check_lightning():
    import lightning

    from kvstore.bindings.lightning import CompressionCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(machine)

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def trained(codec, resume=None, share_data=None):
        saver = lightning.pytorch.callbacks.ModelCheckpoint(report.folder, "{epoch}", save_top_k=-1)
        trainer = lightning.Trainer(
            accelerator="cpu", devices=2 - machine, max_epochs=2, accumulate_grad_batches=2, gradient_clip_val=0.5,
            callbacks=[CompressionCallback(codec, share_data=share_data), saver], logger=False,
            enable_progress_bar=False, enable_model_summary=False,
        )  # fmt: skip
        trainer.fit(module := Module(), DataLoader(DATA, 2), ckpt_path=resume)
        return module.net

    whole, saved = flat(trained(TOPK)), report.folder / "epoch=0.ckpt"
    report.same_everywhere("topk", whole)
    assert torch.equal(flat(trained(TOPK, saved)), whole)
    check_trained_as_one_process(trained(EXACT), 0, [0.1] * 4, "lightning")
    with pytest.raises(kvstore.CheckpointError, match="rank 1 at step 2, rank 2 at step 0"):
        trained(TOPK, None if machine else saved)
    with pytest.raises(kvstore.MismatchError, match="share_data=True"):
        trained(EXACT, share_data=False)


report, machine = Report(), int(os.environ["DMLC_WORKER_ID"])
is_leader = os.environ.get("LOCAL_RANK", "0") == "0"
for name in sys.argv[2:]:
    globals()[f"check_{name}"]()
report.write()
