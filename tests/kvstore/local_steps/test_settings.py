"""Settings that differ between workers, or are assigned later."""

import inspect
import re

import numpy as np
import pytest

import kvstore
from kvstore.errors import MismatchError
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]

pytestmark = pytest.mark.slow

DEFAULTS = {"sync_every": 6, "outer_lr": 1.0, "outer_momentum": 0.0}


def arrays(rank, names="ab"):
    return {name: np.full(4, rank, np.float32) for name in names}


def values_by_rank(error):
    assert isinstance(error, MismatchError)
    return re.findall(r"; (workers? [^:]+): ([^;]*)", str(error))


@pytest.mark.parametrize(
    ("name", "value", "usual", "odd"),
    [
        ("sync_every", 12, "sync_every=6", "sync_every=12"),
        ("delay", 2, "delay=0", "delay=2"),
        ("fragments", 2, "fragments=1", "fragments=2"),
        ("balance", True, "balance=false", "balance=true"),
        ("outer_lr", 0.5, "outer_lr=1.0", "outer_lr=0.5"),
        ("outer_momentum", 0.5, "outer_momentum=0.0", "outer_momentum=0.5"),
        ("outer_merge", "spectral", "outer_merge=mean", "outer_merge=spectral"),
        ("compression_params", None, "compression_params.type=auto", "compression_params.type=none"),
    ],
)
def test_a_different_setting_is_named_on_all_ranks_and_changes_nothing(make_job, name, value, usual, odd):
    job, weights = make_job(3), [arrays(rank) for rank in range(3)]
    errors = job.errors(
        lambda kv: kvstore.LocalSteps(kv, weights[kv.rank], **DEFAULTS | ({name: value} if kv.rank == 2 else {}))
    )
    for error in errors:
        (ranks, first), (rank, second) = values_by_rank(error)
        assert (ranks, rank) == ("workers 0, 1", "worker 2")
        assert usual in first.split(", ") and odd in second.split(", ")
    assert [each["a"][0] for each in weights] == [0, 1, 2]

    # The stores are still usable, and have no optimizer, so they sum.
    job.parallel(lambda kv: kv.init("sum", np.zeros(1)))
    assert job.parallel(lambda kv: kv.pushpull("sum", np.ones(1), out=np.zeros(1))[0]) == [3, 3, 3]


def test_the_order_of_the_arrays_matters_only_to_fragments(make_job):
    def create(kv, fragments):
        kvstore.LocalSteps(
            kv, arrays(kv.rank, "ba" if kv.rank else "ab"), 6, compression_params=None, fragments=fragments
        )

    job = make_job(2)
    for error in job.errors(lambda kv: create(kv, 2)):
        assert [text.partition("=")[0] for _, text in values_by_rank(error)] == [
            "checksum of the arrays' names and order"
        ] * 2
    assert job.errors(lambda kv: create(kv, 1)) == [None, None]


def test_explicit_defaults_are_no_difference(make_job):
    settings = [
        {"outer_momentum": 0.9},
        {"sync_every": 100, "outer_momentum": 0.9, "outer_lr": 0.7, "compression_params": "auto"},
    ]
    assert make_job(2).errors(lambda kv: kvstore.LocalSteps(kv, arrays(0), **settings[kv.rank])) == [None, None]


def test_an_assigned_delay_and_deadline_are_checked_and_outlast_a_restart():
    local = kvstore.LocalSteps(kvstore.create("device"), arrays(0), 9, delay="auto")
    local.delay, local.round_deadline = 2, "2min"
    with pytest.raises(kvstore.ParameterError, match="round_deadline"):
        local.round_deadline = -5
    assert (local.delay, local.round_deadline) == (2, 120)
    local.restart(arrays(0))
    assert (local.delay, local.round_deadline) == (2, 120)


def assert_fixed(local, exceptions):
    for name in inspect.signature(type(local)).parameters.keys() - exceptions:
        with pytest.raises(AttributeError, match=f"pass {name}=2 when"):
            setattr(local, name, 2)


def test_other_settings_cannot_be_assigned():
    assert_fixed(kvstore.LocalSteps(kvstore.create("device"), arrays(0)), {"kv", "arrays", "delay", "round_deadline"})


def test_no_setting_can_be_assigned_under_pytorch():
    torch = pytest.importorskip("torch")
    from kvstore.bindings.torch import LocalSteps

    local = LocalSteps(torch.nn.Linear(2, 2), kvstore="device", optimizer=())
    assert_fixed(local, {"model", "optimizer", "ddp"})
    for name in ("share_data", "divide_accumulation"):
        with pytest.raises(AttributeError, match="call its method share_data"):
            setattr(local, name, True)
    local.share_data = print  # wrapping the method is no setting


def test_a_subclass_may_use_the_name_of_a_setting():
    class Own(kvstore.LocalSteps):
        pass

    local = Own(kvstore.create("device"), arrays(0))
    local.outer_momentum = 0.5
    assert local.outer_momentum == 0.5
