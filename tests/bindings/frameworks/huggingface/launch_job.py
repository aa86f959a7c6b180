"""Checks of `LocalStepsCallback` under `gradkv launch`, where each worker has a Trainer of its own."""

import pytest
import torch
import transformers
from probes import run_checks, warnings_logged, weights
from shared_data_job import AccelerateScript, Events
from trainer_job import DATA, local_steps, trainer_for

import kvstore

kv = kvstore.create("dist_sync")


def trained(resume=None, codec=None, **options):
    """The final weights, which each worker also saves for the test to compare."""
    trainer = trainer_for(
        local_steps(compression_params=codec), name=f"out{kv.rank}", data=DATA[kv.rank :: 2], **options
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
    trainer = trainer_for(local_steps(), events, name=f"out{kv.rank}", data=DATA[kv.rank :: 2])
    trainer.train("out0/checkpoint-4" if kv.rank == 0 else None)
    assert events.rates == pytest.approx({step: 0.01 * (1 - step / 10) for step in range(4, 10)})
    assert_same_on_both(weights(trainer.model))


def check_a_checkpoint_that_the_first_machine_lacks_is_not_used():
    trained(save_steps=4)
    events = Events()
    trainer = trainer_for(local_steps(share_data=True, compression_params=None), events, name=f"out{kv.rank}")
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


def check_workers_may_save_at_different_steps():
    with warnings_logged() as warnings:
        assert torch.equal(trained(**{"save_steps": 3} if kv.rank == 0 else {}), trained())
    assert not any("is incomplete" in text for text in warnings)


def check_all_end_with_the_best_model_of_rank_0():
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": kv.rank == 0}
    trained(eval_strategy="steps", eval_steps=4, save_steps=4, **best)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    run_checks(globals())
