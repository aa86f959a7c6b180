"""Code that was written for the first release runs through the adapters in `kvstore/compat/`."""

from __future__ import annotations

import importlib
import json
import sys

import numpy as np
import pytest
from click.testing import CliRunner

import kvstore
from kvstore.compression import registry
from kvstore.compression.codec import Codec, Context, Params, Payload, payload_bytes, payload_number
from kvstore.errors import ConfigError, ParameterError, PayloadError
from kvstore.optimizer import spec
from kvstore.server.cli import cli


class StepsParams(Params, frozen=True, tag="steps"):
    step: float = 0.25


class Steps:
    """Multiples of a step, in one byte each."""

    params_type = StepsParams
    unit = "chunk"
    unbiased = linear = accumulates = False
    contraction = feedback = True

    def __init__(self, params=None):
        self.params = params or StepsParams()

    def max_bytes(self, n, dtype):
        return n

    def encode(self, x, state, ctx):
        return Payload(np.rint(x / self.params.step).astype(np.int8).view(np.uint8), {"step": self.params.step}), state

    def check(self, payload, ctx):
        assert ctx.n <= ctx.limits.max_elements
        payload_bytes(payload, ctx.n, ctx)

    def decode_add(self, payload, out, ctx):
        out += payload_bytes(payload, ctx.n, ctx).view(np.int8) * np.float32(payload_number(payload, "step", ctx))

    def sum_encoded(self, payloads, ctx):
        return None


class Derived(Steps, Codec):
    """`Codec` was a protocol, which a codec could name as its base."""


class Fused(Steps):
    encode = staticmethod(lambda *arguments: pytest.fail("encode_feedback is to be used"))

    def encode_feedback(self, x, residual, state, ctx):
        residual += x
        payload, state = Steps.encode(self, residual, state, ctx)
        residual -= payload.data.view(np.int8) * np.float32(self.params.step)
        return payload, state


@pytest.fixture
def register(monkeypatch):
    monkeypatch.setattr(registry, "_CODECS", dict(registry._CODECS))
    yield lambda codec: registry.register("steps", codec)
    registry.make_codec.cache_clear()
    registry.codec_named.cache_clear()


@pytest.mark.slow
@pytest.mark.parametrize("codec", [Steps, Derived, Fused])
def test_a_codec_of_the_first_interface_trains_with_error_feedback(register, make_job, codec):
    def train(store):
        store.set_gradient_compression({"type": "steps", "step": "0.5"})
        store.init("w", np.zeros(100, np.float32))
        sums = [store.pushpull("w", np.full(100, (0.2, 0.9)[store.rank], np.float32)) for _ in range(3)]
        return [set(one.tolist()) for one in sums], store.stats()["keys"]["w"]["sent_bytes"]

    register(codec)
    # Rank 0 sends 0, 0.5, 0 and rank 1 sends 1, 1, 0.5.
    assert make_job(2, 1).parallel(train) == [([{1.0}, {1.5}, {0.5}], 300)] * 2


def test_its_check_refuses_payloads_and_its_docstring_is_listed(register):
    register(Steps)
    with pytest.raises(PayloadError, match="has 3 bytes"):
        registry.codec_named("steps").open(Payload(b"abc", {"step": 1.0}), Context("w", 4))
    assert "Multiples of a step" in CliRunner().invoke(cli, ["codecs"]).output


def test_its_optional_methods_and_attributes_are_used(register):
    class Linear(Steps):
        linear = True
        contraction = False

        def sum_encoded(self, payloads, ctx):
            return Payload(sum(payload.data for payload in payloads), {"step": 10.0})

        def encoded_bytes(self, shape):
            return 7 if len(shape) == 2 else None

        def largest_norm(self):
            return 3.0

    register(Linear)
    codec, out = registry.codec_named("steps"), np.zeros(1, np.float32)
    codec.add_all([codec.open(Payload(np.ones(1, np.uint8), {"step": 1.0}), Context("w", 1))] * 2, out)
    assert out == 20
    assert (codec.key_bytes((3, 3), out.dtype), codec.compresses((3, 3)), codec.compresses((9,))) == (7, True, False)
    assert codec.masks_momentum and codec.largest_norm == 3
    with pytest.raises(ParameterError, match="feedback diverges"):
        registry.parse_params({"type": "steps", "error_feedback": "on"})


def test_a_codec_of_neither_interface_is_told_what_it_lacks(register):
    register(type("Half", (Codec,), {"params_type": StepsParams, "max_bytes": Steps.max_bytes, "encode": Steps.encode}))
    with pytest.raises(ConfigError, match=r"Half.* is not a complete codec.* define open, add"):
        registry.parse_params({"type": "steps"})


def test_both_groups_of_optimizer_entry_points_are_read(tmp_path, monkeypatch):
    targets = {name: f"{(rule := spec.find_optimizer(name)).__module__}:{rule.__name__}" for name in ("sgd", "adam")}
    info = tmp_path / "rules-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: rules\nVersion: 1\n")
    (info / "entry_points.txt").write_text(
        "[kvstore.optimizers]\nold = {sgd}\nboth = {sgd}\n[gradkv.optimizers]\nboth = {adam}\n".format(**targets)
    )
    monkeypatch.syspath_prepend(tmp_path)
    assert spec.find_optimizer("both") is spec.find_optimizer("adam")
    with kvstore.create("local") as store:
        store.set_optimizer("old", learning_rate=0.5)
        store.init("w", np.ones(1, np.float32))
        assert store.pushpull("w", np.full(1, 4, np.float32)) == -1


def test_earlier_imports():
    from kvstore.compression.codec import CompressionType
    from kvstore.compression.twobit import TwoBit
    from kvstore.dist.store import DistStore

    assert DistStore is importlib.import_module("kvstore.distributed.store").DistStore
    assert registry.codec_class(CompressionType.TWO_BIT) is TwoBit
    assert {*CompressionType} <= {*registry.known_names()}
    assert sys.modules["kvstore.compression.twobit"].__spec__.name == TwoBit.__module__
    assert not hasattr(sys.modules[Codec.__module__], "payload_text")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("kvstore.compression.threebit")


def test_demo_passes_its_options_on_and_writes_results_json(tmp_path, monkeypatch):
    def run_demo(output, **options):
        (output / "accuracy.json").write_text(json.dumps(options))
        return 1

    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr("scripts.training.demo.run_demo", run_demo)
    arguments = ["demo", "-n", "3", "-s", "1", "--threshold", "2", "--epochs", "4", "--output", str(tmp_path)]
    assert CliRunner().invoke(cli, arguments).exit_code == 1
    assert json.loads((tmp_path / "results.json").read_text()) == {
        "workers": 3, "servers": 1, "codec": "2bit,threshold=2", "epochs": 4, "data": "digits", "gossip": False,
        "seed": 0, "seeds": 1,
    }  # fmt: skip
    assert CliRunner().invoke(cli, ["demo", "-n", "0"]).exit_code == 2


def test_its_own_sum_of_payloads_is_used(register):
    class Counting(Steps):
        def accumulate(self, payloads, out, contexts):
            out += len(payloads)

    register(Counting)
    codec, out = registry.codec_named("steps"), np.zeros(1, np.float32)
    codec.add_all([codec.open(Payload(b"\0", {"step": 1.0}), Context("w", 1))] * 3, out)
    assert out == 3


@pytest.mark.slow
def test_the_earlier_module_of_torch_states_has_its_functions():
    pytest.importorskip("torch")
    states = importlib.import_module("kvstore.bindings.torch.states")
    for name in ("broadcast_optimizer_state", "broadcast_parameters", "load_states", "save_states"):
        assert getattr(states, name).__name__ == name


def test_step_checkpoints_keep_the_earlier_name_of_note_result(monkeypatch):
    steps, calls = kvstore.create("local").checkpoints.steps, []
    monkeypatch.setattr(type(steps), "note_result", lambda self: calls.append(self))
    steps.has_result()
    assert calls == [steps]
