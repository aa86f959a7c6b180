"""Checks of `LocalStepsCallback` under `gradkv launch`, where each worker has a Trainer of its own."""

import pytest
import torch
import transformers
from probes import run_checks, warnings_logged, weights
from safetensors.torch import load_file
from shared_data_job import AccelerateScript, Events
from trainer_job import DATA, local_steps, trainer_for

import kvstore

kv = kvstore.create("dist_sync")


def trained(resume=None, codec=None, **options):
    """The final weights, which each worker also saves for the test to compare."""
    trainer = trainer_for(
        local_steps(share_data=False, compression_params=codec),
        name=f"out{kv.rank}",
        data=DATA[kv.rank :: 2],
        **options,
    )
    trainer.train(resume and f"out{kv.rank}/checkpoint-{resume}")
    assert_same_on_both(weights(trainer.model))
    return weights(trainer.model)


def assert_same_on_both(tensor):
    torch.save(tensor, f"weights{kv.rank}.pt")
    kv.barrier()
    assert torch.equal(torch.load(f"weights{1 - kv.rank}.pt"), tensor)
    kv.barrier()


def check_resuming_between_rounds_is_exact():
    whole = trained(codec={"type": "auto"}, save_steps=3)
    assert torch.equal(trained(6, {"type": "auto"}), whole)


def check_a_machine_without_the_checkpoint_resumes_with_the_first():
    trained(save_steps=4)
    events = Events()
    trainer = trainer_for(local_steps(share_data=False), events, name=f"out{kv.rank}", data=DATA[kv.rank :: 2])
    trainer.train("out0/checkpoint-4" if kv.rank == 0 else None)
    assert events.rates == pytest.approx({step: 0.01 * (1 - step / 10) for step in range(4, 10)})
    assert_same_on_both(weights(trainer.model))


def check_a_checkpoint_that_the_first_machine_lacks_is_not_used():
    trained(save_steps=4)
    events = Events()
    callback = local_steps(share_data=True, divide_accumulation=False, compression_params=None)
    trainer = trainer_for(callback, events, name=f"out{kv.rank}")
    with warnings_logged() as warnings:
        trainer.train("out1/checkpoint-4" if kv.rank == 1 else None)
    assert any("out1/checkpoint-4 is not used" in text for text in warnings) == (kv.rank == 1)
    assert list(events.rates) == list(range(10))
    assert_same_on_both(weights(trainer.model))


def check_accelerate_resumes_where_the_first_machine_does():
    whole = AccelerateScript(save_at=6, folder=f"state{kv.rank}").train()
    resumed = AccelerateScript()
    if kv.rank == 0:
        resumed.accelerator.load_state("state0")
    resumed.train()
    assert min(resumed.rates) == 6 and resumed.rates[6] == pytest.approx(whole.rates[6])
    assert_same_on_both(weights(resumed.model))


def check_accelerate_needs_the_checkpoint_of_its_command_only_on_the_first_machine():
    AccelerateScript(save_at=6, folder=f"state{kv.rank}").train()
    resumed = AccelerateScript()
    resumed.accelerator.load_state("missing" if kv.rank else "state0")
    assert min(resumed.train().rates) == 6
    assert_same_on_both(weights(resumed.model))


def check_accelerate_refuses_an_unprepared_schedule():
    AccelerateScript().train()
    with pytest.raises(kvstore.ConfigError, match="does not set this learning-rate schedule"):
        AccelerateScript(prepare_schedule=False).train()


def check_workers_may_save_at_different_steps():
    with warnings_logged() as warnings:
        assert torch.equal(trained(**{"save_steps": 3} if kv.rank == 0 else {}), trained())
    assert not any("is incomplete" in text for text in warnings)


def check_all_end_with_the_best_model_of_rank_0():
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": kv.rank == 0}
    trainer = own_trainer(eval_strategy="steps", eval_steps=3, save_steps=3, **best)
    trainer.train()
    assert_same_on_both(weights(trainer.model))
    assert_same_on_both(torch.tensor(trainer.state.best_global_step))
    assert_best_is_the_model(trainer)


def own_trainer(*callbacks, **options):
    callback = local_steps(share_data=False, compression_params=None)
    return trainer_for(callback, *callbacks, name=f"out{kv.rank}", data=DATA[kv.rank :: 2], **options)


def assert_best_is_the_model(trainer):
    assert trainer.state.best_metric == trainer.evaluate()["eval_loss"]
    for name, saved in load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors").items():
        assert torch.equal(trainer.model.state_dict()[name], saved)


def check_the_last_evaluation_is_that_of_the_merged_model_after_an_early_stop():
    class GoodEnough(transformers.TrainerCallback):
        def on_evaluate(self, args, state, control, **others):
            control.should_training_stop |= kv.rank == 0

    for loads_best in (False, True):
        options = {"eval_strategy": "steps", "eval_steps": 3, "save_steps": 3, "load_best_model_at_end": loads_best}
        trainer = own_trainer(GoodEnough(), **options)
        assert trainer.train().global_step == 4
        assert trainer.state.log_history[-2]["eval_loss"] == trainer.evaluate()["eval_loss"]
    assert_best_is_the_model(trainer)


def check_the_summary_counts_the_work_of_all_workers():
    options = {"max_steps": -1, "num_train_epochs": 1, "include_num_input_tokens_seen": "all", "logging_steps": 1}
    alone = trainer_for(name=f"out{kv.rank}", **options)
    expected = alone.train()
    trainer = own_trainer(**options)
    output = trainer.train()
    for name in ("total_flos", "num_input_tokens_seen"):
        assert output.metrics[name] == getattr(trainer.state, name) == expected.metrics[name]
    losses = kv.group.all_gather([log["loss"] for log in trainer.state.log_history[:-1]], "the losses")
    assert output.training_loss == output.metrics["train_loss"] == pytest.approx(sum(losses[0] + losses[1]) / 22)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    run_checks(globals())
