"""A store refuses the default parameters of a codec that would ruin training with its optimizer, and nothing else."""

import numpy as np
import pytest

import kvstore
from kvstore.compression.optimizers import check_optimizer
from kvstore.errors import ConfigError
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]

OPTIMIZERS = {"sgd": ("sgd", {}), "momentum": ("sgd", {"momentum": 0.9}), "adam": ("adam", {})}
REFUSED = {
    ("1bit", "momentum"), ("randomk", "momentum"), ("dgc", "momentum"), ("dgc", "adam"), ("topsum", "momentum"),
    ("topsum", "adam"),
}  # fmt: skip


def configure(store, codec, optimizer, codec_first=True, per_key=None):
    name, params = OPTIMIZERS[optimizer]
    calls = [lambda: store.set_gradient_compression(codec, per_key), lambda: store.set_optimizer(name, **params)]
    for call in calls if codec_first else reversed(calls):
        call()


@pytest.mark.parametrize("codec_first", [True, False])
def test_exactly_the_measured_pairs_are_refused(codec_first):
    refused = set()
    for codec in {"auto", *kvstore.CompressionType} - {"none"}:
        for optimizer in OPTIMIZERS:
            with kvstore.create("device") as store:
                try:
                    configure(store, codec, optimizer, codec_first)
                except ConfigError:
                    refused.add((codec, optimizer))
    assert refused == REFUSED


@pytest.mark.parametrize(
    "codec", ["1bit,Bucket-Size=1024", "randomk,ratio=0.25", "dgc,momentum=0.9", "topsum,momentum=0"]
)
def test_an_explicit_parameter_is_the_choice_of_the_user(codec):
    with kvstore.create("device") as store:
        configure(store, codec, "momentum")


def test_other_parameters_and_patterns_are_no_such_choice():
    with kvstore.create("device") as store, pytest.raises(ConfigError, match=r"dgc applies a momentum.*'momentum'"):
        configure(store, "auto", "adam", per_key={"w": "DGC,ratio=0.5"})


def test_the_settings_of_a_pytorch_optimizer_are_understood():
    check_optimizer(None, {"momentum": 0.9})
    check_optimizer("dgc", {"momentum": 0, "betas": (0.0, 0.999)})
    with pytest.raises(ConfigError):
        check_optimizer("dgc", {"betas": (0.9, 0.999)})


@pytest.mark.slow
@pytest.mark.parametrize(("codec_first", "expected"), [(True, 2.0), (False, -0.02)])
def test_all_ranks_get_the_refusal_and_keep_the_earlier_setting(make_job, codec_first, expected):
    def work(store):
        with pytest.raises(ConfigError, match="1bit delays"):
            configure(store, "1bit", "momentum", codec_first)
        store.init("w", np.zeros(100, np.float32))
        return store.pushpull("w", np.ones(100, np.float32))[0]

    assert make_job(2, 1).parallel(work) == pytest.approx([expected] * 2)
