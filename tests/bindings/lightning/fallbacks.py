"""A Lightning without a member that only avoids a broadcast: one warning, unless the job would go wrong."""

from unittest import mock

import pytest
from harness import check_one_trained_model, fit, make_trainer
from lightning.pytorch.strategies import ddp

from kvstore import torch_internals
from kvstore.bindings.lightning import LocalStepsCallback
from kvstore.errors import NotSupportedError


def check_without(owner, member):
    with mock.patch.object(torch_internals, "log") as log, pytest.MonkeyPatch.context() as patch:
        patch.delattr(owner, member)
        for _ in range(2):
            check_one_trained_model(fit(LocalStepsCallback(sync_every=2), max_steps=2))
        (warning,) = log.warning.call_args_list
        assert member in str(warning)


def broadcasts_stay():
    check_without(ddp, "_sync_module_states")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(NotSupportedError, match="_sync_module_states"):
        patch.delattr(ddp, "_sync_module_states")
        fit(LocalStepsCallback(exclude="head"), max_steps=1)  # the broadcast would overwrite each rank's own head

    # Lightning's own loop calls this one, as it would under a new name.
    loop, member = type(make_trainer([]).fit_loop.epoch_loop), "_broadcast_sigterm_tensor"
    broadcast, advance = getattr(loop, member), loop.advance

    def advance_with_broadcast(self, fetcher):
        with mock.patch.object(loop, member, broadcast, create=True):
            advance(self, fetcher)

    with mock.patch.object(loop, "advance", advance_with_broadcast):
        check_without(loop, member)
