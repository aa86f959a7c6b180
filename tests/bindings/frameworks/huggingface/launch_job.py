"""Checks of `LocalStepsCallback` under `gradkv launch`, where each worker has a Trainer of its own."""

import torch
import transformers
from probes import run_checks, weights
from trainer_job import DATA, local_steps, trainer_for

import kvstore

kv = kvstore.create("dist_sync")


def trained(resume=None, codec=None, **options):
    """The final weights, which each worker also saves for the test to compare."""
    trainer = trainer_for(
        local_steps(compression_params=codec), name=f"out{kv.rank}", data=DATA[kv.rank :: 2], **options
    )
    trainer.train(resume and f"out{kv.rank}/checkpoint-{resume}")
    torch.save(weights(trainer.model), f"weights{kv.rank}.pt")
    kv.barrier()
    assert torch.equal(torch.load(f"weights{1 - kv.rank}.pt"), weights(trainer.model))
    kv.barrier()
    return weights(trainer.model)


def check_resuming_between_rounds_is_exact():
    whole = trained(codec={"type": "auto"}, save_steps=3)
    assert torch.equal(trained(6, {"type": "auto"}), whole)


def check_workers_may_save_at_different_steps():
    assert torch.equal(trained(**{"save_steps": 3} if kv.rank == 0 else {}), trained())


def check_all_end_with_the_best_model_of_rank_0():
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": kv.rank == 0}
    trained(eval_strategy="steps", eval_steps=4, save_steps=4, **best)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    run_checks(globals())
