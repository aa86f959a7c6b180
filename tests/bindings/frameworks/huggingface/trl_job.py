"""Checks of TRL's trainers with LoRA, and of collectives in a training step. Of three ranks, two form one machine."""

import os
import pkgutil
from unittest import mock

import accelerate
import pytest
import torch
import torch.distributed as dist
import transformers
from datasets import Dataset
from peft import LoraConfig
from probes import add_callbacks, run_checks, same_on_all_ranks, warnings_logged, weights
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.torch_version import TorchVersion
from trainer_job import Small, Watch, trainer_for
from trl import (
    DPOConfig,
    DPOTrainer,
    GRPOConfig,
    GRPOTrainer,
    KTOConfig,
    KTOTrainer,
    RewardConfig,
    RewardTrainer,
    SFTConfig,
    SFTTrainer,
)

from kvstore.bindings.frameworks.local_training import _using_job
from kvstore.bindings.huggingface import CompressionCallback, LocalStepsCallback
from kvstore.bindings.huggingface.known_trainers import KNOWN_TRAINERS, is_known, may_split
from kvstore.bindings.torch import LocalSteps
from kvstore.errors import ConfigError

RANK = int(os.environ["RANK"])
REPLICA = [0, 1] if RANK < 2 else [2]
NOTICE = "replicas wait for each other between rounds"
WORDS = ["end", *"abcdefghijklmno"]
ROWS = [
    {"prompt": " ".join(WORDS[1 : 2 + row % 7]), "chosen": " m n o", "rejected": " o" * (1 + row % 3)}
    for row in range(48)
]
KINDS = {
    "sft": (SFTTrainer, SFTConfig, [{"text": row["prompt"] + row["chosen"]} for row in ROWS]),
    "dpo": (DPOTrainer, DPOConfig, ROWS),
    "kto": (KTOTrainer, KTOConfig, ROWS),
    "reward": (RewardTrainer, RewardConfig, ROWS),
    "grpo": (GRPOTrainer, GRPOConfig, [{"prompt": row["prompt"]} for row in ROWS]),
}


def trl_trainer(name, *callbacks, kind=None, arguments=None, data=None, **options):
    plain_kind, config, rows = KINDS[name]
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, "end"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end", pad_token="end")
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    architecture, task = transformers.LlamaForCausalLM, "CAUSAL_LM"
    if name == "reward":
        architecture, task = transformers.LlamaForSequenceClassification, "SEQ_CLS"
    model = architecture(transformers.LlamaConfig(vocab_size=16, eos_token_id=0, num_labels=1, **sizes))
    options = {"max_steps": 8, "logging_steps": 4, "learning_rate": 0.03, "gradient_checkpointing": False} | options
    quiet = {"disable_tqdm": True, "report_to": [], "save_strategy": "no"}
    trainer = (kind or plain_kind)(
        model,
        args=config("out", per_device_train_batch_size=2, use_cpu=True, bf16=False, **quiet, **options),
        train_dataset=data or Dataset.from_list(rows),
        eval_dataset=Dataset.from_list(rows[:12]),
        processing_class=tokenizer,
        peft_config=LoraConfig(r=4, target_modules="all-linear", task_type=task),
        **arguments or {},
    )
    add_callbacks(trainer, callbacks)
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def train(trainer):
    """Return the notices of collectives: that of `LocalSteps` for frequent ones, and that of the callback."""
    initial_broadcast = mock.patch("torch.nn.parallel.distributed._sync_module_states")
    with warnings_logged() as messages, initial_broadcast as broadcast:
        trainer.train()
    assert not broadcast.called and same_on_all_ranks(weights(trainer.model))
    return [NOTICE for message in messages if NOTICE in message]


def assert_gathers_from_all_and_says_so(trainer):
    assert train(trainer) == ([NOTICE] if RANK == 0 else [])


def assert_both_callbacks_train(name, metric):
    compressed, local = Watch(), Watch()
    train(trl_trainer(name, compressed, CompressionCallback()))
    trainer = trl_trainer(name, local, LocalStepsCallback(sync_every=4), eval_strategy="steps", eval_steps=4)
    assert train(trainer) == []
    assert len(set(local.collectives[:4])) == len(set(local.collectives[4:])) == 1, local.collectives
    assert len(set(compressed.collectives)) == 8
    expected, logs = ([log for log in watch.logs if "loss" in log] for watch in (compressed, local))
    assert expected[1]["loss"] < expected[0]["loss"] and logs[1]["loss"] < logs[0]["loss"]
    assert [log["num_tokens"] for log in logs] == [log["num_tokens"] for log in expected]
    assert logs[0]["loss"] == pytest.approx(expected[0]["loss"], rel=0.05)
    for values in ([log[metric] for log in logs], [log[f"eval_{metric}"] for log in local.logs if "eval_loss" in log]):
        assert len(values) == 2 and same_on_all_ranks(torch.tensor(values))


def check_sft_with_lora():
    assert_both_callbacks_train("sft", "entropy")


def check_dpo_with_lora():
    assert_both_callbacks_train("dpo", "rewards/margins")


def check_the_other_known_trainers_make_no_collective_between_rounds():
    for name in ("kto", "reward"):
        assert train(trl_trainer(name, watch := Watch(), LocalStepsCallback(sync_every=4), max_steps=4)) == []
        assert len(set(watch.collectives)) == 1, (name, watch.collectives)


def check_grpo_gathers_from_all_machines_and_says_so():
    arguments = {"reward_funcs": lambda completions, **others: [float(len(text)) for text in completions]}
    options = {"num_generations": 3, "max_completion_length": 3, "max_steps": 7, "logging_steps": 7}
    trainer = trl_trainer("grpo", LocalStepsCallback(sync_every=7), arguments=arguments, **options)
    assert_gathers_from_all_and_says_so(trainer)
    assert same_on_all_ranks(torch.tensor([trainer.state.num_input_tokens_seen]))


def check_grpo_divides_its_prompts_if_each_process_has_whole_groups():
    def reward(number, completions, **others):
        read.append(number)
        return [float(len(text)) for text in completions]

    def trainer(size):
        data = Dataset.from_list([{"prompt": "a", "number": number} for number in range(12)])
        options = {"num_generations": size, "max_completion_length": 1, "max_steps": -1, "num_train_epochs": 1}
        callback = LocalStepsCallback(sync_every=2, share_data=True)
        return trl_trainer("grpo", callback, arguments={"reward_funcs": reward}, data=data, **options)

    read, by_rank = [], [None] * 3
    with pytest.raises(ConfigError, match="whole groups of num_generations=3 completions, but it generates 2"):
        trainer(3).train()
    train(trainer(2))
    dist.all_gather_object(by_rank, read)
    assert sorted(group for groups in by_rank for group in groups) == [[number] * 2 for number in range(12)]


def check_only_losses_per_sample_or_pair_are_split():
    for name, splits in {"sft": None, "dpo": None, "reward": None, "kto": False}.items():
        assert may_split(trl_trainer(name), False, None) is splits, name
    assert may_split(trl_trainer("dpo", loss_type=["aot"]), False, None) is False

    callback = LocalStepsCallback(sync_every="auto", share_data=True)
    trainer = trl_trainer("sft", callback, max_steps=-1, num_train_epochs=0.25)
    train(trainer)
    assert callback.loader.batch_size == 1


def check_only_subclasses_that_leave_the_step_alone_are_known():
    class Logs(SFTTrainer):
        limit = 3

        def log(self, *args): ...
        def helper(self): ...

    class OwnLoss:
        def _compute_loss(self, *args): ...

    class Mixed(OwnLoss, DPOTrainer): ...

    class Derived(Mixed): ...

    assert all(is_known(pkgutil.resolve_name(name)) for name in KNOWN_TRAINERS) and is_known(Logs)
    assert not any(map(is_known, [Mixed, Derived, GRPOTrainer, Gathering, type("SFTTrainer", (), {})]))


def check_a_subclass_with_its_own_loss_logs_the_same_tokens_with_either_gather():
    class OwnLoss(SFTTrainer):
        def compute_loss(self, *args, **kwargs):
            return super().compute_loss(*args, **kwargs)

    slow = trl_trainer("sft", LocalStepsCallback(sync_every=8), kind=OwnLoss, logging_steps=8)
    assert_gathers_from_all_and_says_so(slow)
    fast = trl_trainer("sft", LocalStepsCallback(8, gather_within_replica=True), kind=OwnLoss, logging_steps=8)
    assert train(fast) == []
    assert slow.state.log_history[0]["num_tokens"] == fast.state.log_history[0]["num_tokens"] > 0


class Gathering(transformers.Trainer):
    def compute_loss(self, model, inputs, *args, **kwargs):
        accelerator, own = self.accelerator, self.own
        self.found = {
            "gather": accelerator.gather({"own": own})["own"].tolist(),
            "for metrics": accelerator.gather_for_metrics(own[None]).tolist(),
            "reduce": [accelerator.reduce(own, how).item() for how in ("sum", "mean", "max")],
            "pad": accelerator.pad_across_processes(torch.ones(int(own)), pad_index=-1, pad_first=True).tolist(),
        }
        return super().compute_loss(model, inputs, *args, **kwargs)


class Indexing(Gathering):
    def training_step(self, *args, **kwargs):
        loss = super().training_step(*args, **kwargs)
        assert self.own_part() == self.own
        return loss

    def own_part(self):
        return self.found["gather"][self.accelerator.process_index]


def gathering(kind, **settings):
    trainer = trainer_for(LocalStepsCallback(sync_every=8, **settings), kind=kind, model=Small(), max_steps=7)
    trainer.own = torch.tensor(RANK + 1.0)
    return trainer


def results_over(ranks):
    values = [rank + 1 for rank in ranks]
    reduced = [sum(values), sum(values) / len(values), max(values)]
    padded = [-1] * (max(ranks) - RANK) + [1] * (RANK + 1)
    return {"gather": values, "for metrics": values, "reduce": reduced, "pad": padded}


def check_a_training_step_gathers_within_the_replica_on_request():
    trainer = gathering(Gathering, gather_within_replica=True)
    assert train(trainer) == [] and trainer.found == results_over(REPLICA)
    assert "gather" not in vars(trainer.accelerator)


def check_a_trainer_that_indexes_by_rank_gathers_from_all():
    trainer = gathering(Indexing)
    assert_gathers_from_all_and_says_so(trainer)
    expected = results_over(range(3))
    if TorchVersion(accelerate.__version__) < "1.12":  # its own `reduce` takes "max" for "sum"
        expected["reduce"][2] = expected["reduce"][0]
    assert trainer.found == expected


def check_a_model_that_indexes_by_rank_gathers_from_all():
    """Also under a known trainer, whose own gathers stay within the replica."""

    def check_own_part(module, inputs):
        assert trainer.accelerator.gather(torch.tensor(RANK)).tolist() == [0, 1, 2]

    for make in (lambda: gathering(transformers.Trainer), lambda: trl_trainer("sft", LocalStepsCallback(8))):
        trainer = make()
        trainer.model.register_forward_pre_hook(check_own_part)
        assert_gathers_from_all_and_says_so(trainer)


def check_a_training_step_that_was_replaced_on_the_object_is_called():
    def training_step(*args):
        gathered.append(trainer.accelerator.gather(torch.tensor(RANK)).tolist())
        return transformers.Trainer.training_step(trainer, *args)

    trainer, gathered = gathering(transformers.Trainer), []
    trainer.training_step = training_step
    assert_gathers_from_all_and_says_so(trainer)
    assert gathered == [[0, 1, 2]] * 7


def bare_loop(collective, sync_every=100):
    """Return the notices."""
    while _using_job:
        _using_job.pop().close()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    local = LocalSteps(model, optimizer=(), sync_every=sync_every)
    with warnings_logged() as messages:
        for step in range(16):
            collective(step)
            local.step()
    local.finish()
    local.close()
    return [message for message in messages if NOTICE in message]


def check_a_loops_own_collective_is_reported_once():
    everyone = dist.new_group([0, 1, 2])
    notices = bare_loop(lambda step: dist.all_reduce(torch.ones(1), group=everyone))
    assert len(notices) == (RANK == 0)


def check_occasional_and_near_collectives_get_no_notice():
    near, _ = dist.new_subgroups_by_enumeration([[0, 1], [2]])

    def collective(step):
        dist.barrier(near)
        for _ in range(20 if step % 4 == 0 else 0):
            dist.barrier()

    assert bare_loop(collective) == []
    assert bare_loop(lambda step: step % 2 and dist.barrier(), sync_every=2) == []  # just before each round


if __name__ == "__main__":
    os.environ["GROUP_RANK"] = str(RANK // 2)
    dist.init_process_group("gloo")
    run_checks(globals())
