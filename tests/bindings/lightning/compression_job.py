"""Checks of `CompressionCallback`, which run on both ranks of a job. The first argument is a folder."""

import life_cycles
import lightning.pytorch as pl
import pytest
import torch
from harness import FOLDER, Net, Recorder, check_one_trained_model, fit, held_out_loss, run_checks, warns

from kvstore.bindings.lightning import CompressionCallback
from kvstore.errors import ConfigError, ParameterError


def with_error_feedback():
    return CompressionCallback({"type": "topk", "ratio": 0.1})


def check_it_sends_less_and_logs_it():
    plain = fit(net=Net(1024), max_epochs=2)
    run = fit(CompressionCallback(), net=Net(1024), max_epochs=2, logger=(logger := Recorder()), log_every_n_steps=4)
    check_one_trained_model(run)
    assert held_out_loss(run.net) == pytest.approx(held_out_loss(plain.net), rel=0.02)  # 20 % below the initial loss
    assert plain.watcher.traffic > 8 * run.watcher.traffic > 0
    assert [row["step"] for row in logger.rows] == [3, 7, 10]
    sent = sum(row["gradkv/sent_bytes"] for row in logger.rows)
    assert 2 * sent == pytest.approx(run.watcher.traffic, rel=0.15)
    assert all(8 < row["gradkv/compression_ratio"] < 16 for row in logger.rows)
    assert all(0 < row["gradkv/communication_fraction"] < 1 for row in logger.rows)


def check_exempt_parameters_are_sent_uncompressed():
    run = fit(CompressionCallback(exempt=["backbone.*", "head.*"]), max_steps=3)
    torch.testing.assert_close(run.weights, fit(max_steps=3).weights, atol=1e-6, rtol=0)
    with pytest.raises(ParameterError, match="such as 'head"):
        fit(CompressionCallback(exempt="head.weights"), max_steps=1)


def check_resuming_is_exact():
    life_cycles.resumes_exactly(CompressionCallback, "auto", [3], max_epochs=2)
    whole = life_cycles.resumes_exactly(with_error_feedback, "topk", [1, 5, 7], max_epochs=2)
    with warns("written with the codec 'topk'"):
        switched = fit(CompressionCallback(), max_epochs=2, ckpt_path=FOLDER / "topk" / "7.ckpt")
    check_one_trained_model(switched)
    assert not torch.equal(switched.weights, whole.weights)


def check_a_stored_checkpoint_of_version_1_resumes():
    life_cycles.stored_checkpoint(with_error_feedback, "compression_v1.ckpt")


def check_resuming_is_exact_with_other_optimizers_and_precisions():
    life_cycles.optimizers_and_precision(with_error_feedback)
    life_cycles.grad_scaler(with_error_feedback)


def check_unusual_models_end_equal_on_all_ranks():
    life_cycles.models(CompressionCallback)


def check_a_parameter_that_ddp_would_not_average_is_refused():
    with pytest.raises(ConfigError, match="the backbone of BackboneFinetuning was frozen when Lightning wrapped"):
        fit(CompressionCallback(), pl.callbacks.BackboneFinetuning(1), max_epochs=2, batches=2)
    check_one_trained_model(fit(CompressionCallback(), pl.callbacks.BackboneFinetuning(2), max_epochs=2, batches=2))

    toggle = pl.callbacks.LambdaCallback(
        setup=lambda trainer, net, stage: net.backbone.requires_grad_(False),
        on_train_epoch_end=lambda trainer, net: net.backbone.requires_grad_(True),
    )
    with pytest.raises(ConfigError, match=r"parameter 'backbone\.0\.weight' was frozen"):
        fit(CompressionCallback(), toggle, max_epochs=2, batches=2)


def check_other_stages_leave_training_unchanged():
    life_cycles.other_stages(with_error_feedback)


def check_a_deleted_trainer_is_freed():
    life_cycles.a_deleted_trainer_is_freed(with_error_feedback)


def check_what_cannot_work_is_refused():
    life_cycles.refusals(CompressionCallback)


def check_the_tuner_and_weight_averaging_work():
    life_cycles.tuner(with_error_feedback)
    life_cycles.weight_averaging(CompressionCallback)
    life_cycles.weights_only(CompressionCallback)


def check_a_checkpoint_after_an_exception_resumes_with_a_warning():
    life_cycles.exception_on_one_rank(
        with_error_feedback, "lacks their error feedback", "resumes without its error feedback"
    )


def check_only_weights_that_differ_are_sent_at_the_start():
    life_cycles.initial_weights(CompressionCallback)


def check_a_changed_lightning_is_refused():
    life_cycles.changed_lightning(CompressionCallback)


if __name__ == "__main__":
    run_checks(dict(globals()))
