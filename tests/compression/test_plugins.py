"""A third-party codec decodes with the encoder's parameters, and its payloads behave identically in every store."""

from __future__ import annotations

import numpy as np
import pytest

import kvstore
from kvstore.compression import registry
from kvstore.compression.codec import Codec, Context, Params, Payload
from kvstore.compression.codecs.qsgd import Qsgd, QsgdParams
from kvstore.compression.payloads import payload_integer
from kvstore.compression.policy import CompressionPolicy, _run_once, policy_from_json, policy_to_json
from kvstore.errors import ConfigError, PayloadError
from kvstore.server.shard.aggregate import Aggregate, EncodedPush
from tests.kvstore.conftest import make_job
from tests.kvstore.distributed.store.test_lossless_pulls import SETTINGS as LOSSLESS

__all__ = ["make_job"]

ONES = np.ones(100, np.float32)


class GridParams(Params, frozen=True, tag="grid"):
    levels: int = 100
    limit: float | None = 0.25


class Grid(Codec):
    """Multiples of 1 / levels, shifted by the seed. Its decoder reads all that it can from the parameters."""

    params_type = GridParams
    suits_pulls = True
    decodes_on_workers = True

    def __init__(self, params=None):
        super().__init__(params)
        self.step = 1 / self.params.levels

    def max_bytes(self, n, dtype):
        return n

    def encode(self, x, state, ctx):
        return Payload((np.rint(x / self.step) + ctx.seed).astype(np.int8).view(np.uint8)), state

    def open(self, payload, ctx):
        return payload.data.view(np.int8) - ctx.seed

    def add(self, opened, out):
        out += np.minimum(opened * self.step, self.params.limit or np.inf)


SETTING = {"type": "grid", "levels": 4, "limit": None, "seed": 3}


@pytest.fixture
def register(monkeypatch):
    monkeypatch.setattr(registry, "_CODECS", dict(registry._CODECS))
    yield lambda codec=Grid: registry.register("grid", codec)
    for cached in (registry.make_codec, registry.codec_named, registry.wire_name, _run_once):
        cached.cache_clear()


@pytest.fixture(params=["device", pytest.param("dist_sync", marks=pytest.mark.slow)])
def store(request):
    if request.param == "device":
        with kvstore.create("device") as kv:
            yield kv
    else:
        yield request.getfixturevalue("make_job")(1, 1).stores[0]


def pushed(kv, setting):
    kv.set_gradient_compression(setting)
    kv.init("w", 0 * ONES)
    return set(kv.pushpull("w", ONES).tolist())


@pytest.mark.parametrize("feedback", ["on", "off"])
def test_a_decoder_has_the_parameters_of_the_encoder(register, store, feedback):
    register()
    assert pushed(store, SETTING | {"error_feedback": feedback}) == {1.0}
    store.set_gradient_compression(SETTING | {"levels": 10, "limit": 0.5})
    assert set(store.pushpull("w", ONES).tolist()) == {0.5}
    assert store.stats()["keys"]["w"]["sent_bytes"] == 200


@pytest.mark.slow
def test_pulls_and_checkpoints_keep_the_parameters(register, make_job, tmp_path):
    def start(kv):
        kv.set_gradient_compression(SETTING | {"pull": SETTING | {"levels": 8, "seed": 5}})
        kv.set_optimizer("sgd", learning_rate=0.25)
        kv.init("w", 0 * ONES)

    def train(kv):
        start(kv)
        found = [set(kv.pushpull("w", ONES).tolist()) for _ in range(2)]
        kv.save(tmp_path / "saved")
        return found

    def resume(kv):
        start(kv)
        kv.load(tmp_path / "saved")
        return set(kv.pushpull("w", ONES).tolist())

    register()
    job = make_job(2, 1)
    assert job.parallel(train) == [[{-0.5}, {-1.0}]] * 2
    assert job.machines[0].shard._keys.stored["w"].pull_codec.params.levels == 8
    assert make_job(2, 1).parallel(resume) == [{-1.5}] * 2


def test_a_round_may_hold_pushes_of_different_parameters(register):
    register()
    total = Aggregate(ONES.dtype)
    for rank, levels in enumerate((4, 10)):
        params, ctx = registry.parse_params(SETTING | {"levels": levels, "seed": 0}), Context("w", 100, rank=rank)
        payload, _ = registry.make_codec(params).encode(ONES, None, ctx)
        total.add(EncodedPush(registry.codec_named(registry.wire_name(params)), payload, ctx))
    assert set(total.finish().tolist()) == {2.0}


@pytest.mark.slow
def test_the_ddp_hook_decodes_with_the_parameters(register):
    torch = pytest.importorskip("torch")
    from kvstore.bindings.torch.ddp.reduce import host, plan, state

    register()
    policy, flat = CompressionPolicy.parse(SETTING), torch.ones(100)
    pieces = plan.PiecePlan(policy.default, 2).next_round([plan.GradientSpec("w", (100,), ONES.dtype)])
    coder = host.HostCoder(flat, state.PieceMemory(), policy.watch, 0, 2)
    messages = coder.encode([pieces])
    flat.zero_()
    coder.write_mean([(pieces, messages * 2)])
    assert set(flat.tolist()) == {1.0}


def test_only_parameters_that_differ_are_sent_and_none_is_one_of_them(register):
    register()
    settings = ("qsgd,bits=8", "grid", "grid,levels=4", {"type": "grid", "limit": None})
    names = [registry.wire_name(registry.parse_params(setting)) for setting in settings]
    assert names == ["qsgd", "grid", '{"type":"grid","levels":"4"}', '{"type":"grid","limit":null}']
    assert policy_from_json(policy_to_json(CompressionPolicy.parse(SETTING))).default.limit is None


def making(make, read=lambda payload: 1):
    """Return a codec whose payload is `make(x)`, and which decodes to `read(payload)`."""

    class Made(Grid):
        decodes_on_workers = True

        def max_bytes(self, n, dtype):
            return 2 * n

        def encode(self, x, state, ctx):
            return make(x), state

        def open(self, payload, ctx):
            return read(payload)

        def add(self, opened, out):
            out += opened

    return Made


def test_numpy_scalars_arrive_as_python_numbers(register, store):
    def read(payload):
        assert [*map(type, payload.meta.values())] == [float, float, int, bool, bool, str, float]
        assert payload.meta["c"] == 2**64 - 1
        assert payload_integer(payload, "d", 0, 1, Context("w", 1)) == 1
        return payload.meta["a"]

    values = np.float32(0.1), np.float64(2), np.uint64(2**64 - 1), np.True_, False, np.str_("x"), np.array(0.5)
    register(making(lambda x: Payload(b"1", dict(zip("abcdefg", values, strict=True))), read))
    assert pushed(store, "grid") == {float(np.float32(0.1))}


@pytest.mark.parametrize(
    ("make", "read"),
    [
        (lambda x: -x.astype(np.int8), lambda data: -data),
        (lambda x: x.astype(np.float16).reshape(2, -1).T, lambda data: data.T.ravel()),
        (lambda x: x.astype(np.uint8).repeat(2)[::2], lambda data: data),
        (lambda x: x.astype(np.int8).tobytes(), lambda data: np.frombuffer(data, np.int8)),
    ],
    ids=["int8", "float16 matrix", "strided", "bytes"],
)
def test_a_decoder_gets_the_array_that_the_encoder_made(register, store, make, read):
    register(making(lambda x: Payload(make(x)), lambda payload: read(payload.data)))
    assert pushed(store, "grid") == {1.0}


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (Payload(b"1", {"rounding": round}), r"meta\['rounding'\] for key .*got builtin_function"),
        (Payload(b"1", {"scales": [np.ones(2, object)]}), r"meta\['scales'\] for key .*got list"),
        (Payload(b"1", {1: 1}), "name in meta for key"),
        (Payload({"codes": 1}), "data for key .*got dict"),
        (b"1", "payload for key .*got bytes"),
    ],
)
def test_what_cannot_be_sent_is_refused(register, store, payload, text):
    register(making(lambda x: payload))
    with pytest.raises(ConfigError, match=f"the codec 'grid' made an invalid {text}"):
        pushed(store, "grid")


def test_meta_arrives_as_it_was_made(register, store):
    meta = {
        "none": None, "flag": True, "bytes": b"\0\xff", "plain": '["list"]', "large": 2**64, "dtype": np.dtype("f2"),
        "nested": ["bytes", (2, 3), {1: [0.1, -np.inf]}], "array": np.arange(6, dtype=np.float32).reshape(2, 3).T,
    }  # fmt: skip
    register(making(lambda x: Payload(b"1", meta), lambda payload: 7 * (repr(payload.meta) == repr(meta))))
    assert pushed(store, "grid") == {7.0}


@pytest.mark.parametrize(
    "text",
    [7, "{", "{}", '["set"]', '["dict",1]', '["dtype","|O"]', '["array",["dtype","<f4"],[9],"00"]', "[" * 5000],
    ids=lambda text: str(text)[:20],
)
def test_unreadable_meta_is_a_payload_error(register, text):
    register()
    with pytest.raises(PayloadError, match="the payload's scale cannot be read"):
        registry.codec_named("grid").open(Payload(bytes(8), {"gradkv.text:scale": text}), Context("w", 8))


def test_data_can_be_read_as_bytes_and_as_an_array(register, store):
    made = np.array([1, 44, 200, 255], np.uint8)

    def as_bytes(data):
        high, low = data[1:3]
        return [high << 8 | low, data[2] + data[3], data[0] - 127, -data[1], 1 << data[1], sum(data), bytes(data[:2])]

    def as_array(data):
        scalars = data[2].view(np.int8), data[2].item(), data.max(), data.view(np.int8)[2], data[1] * np.float32(2)
        return repr([*scalars, data << 1, data - data[1], data[1] - data, data[1] / 8, data[1] * 0.5])

    def read(payload):
        assert as_bytes(payload.data) == as_bytes(made.tobytes())
        assert as_array(payload.data) == as_array(made)
        return payload.data[0] << 8 | payload.data[1]

    register(making(lambda x: Payload(made), read))
    assert pushed(store, "grid") == {300.0}


def test_a_subclass_of_a_built_in_codec_decodes_as_its_base(register):
    class MineParams(QsgdParams, frozen=True, tag="grid"):
        pass

    register(type("Mine", (Qsgd,), {"params_type": MineParams}))
    with kvstore.create("device") as mine, kvstore.create("device") as base:
        assert pushed(mine, "grid") == pushed(base, "qsgd")


def test_a_fault_that_depends_on_the_gradient_names_the_key(register, store):
    register(making(lambda x: Payload(b"1", {"scale": object() if x.size == 100 else 1.0})))
    with pytest.raises(ConfigError, match=r"'grid' made an invalid meta\['scale'\] for key 'w'"):
        pushed(store, "grid")


def test_a_payload_above_max_bytes_is_decoded(register, store):
    register(making(lambda x: Payload(bytes(201 if x.size == 100 else 1))))
    assert pushed(store, "grid") == set(store.pushpull("w", ONES).tolist()) == {1.0}


@pytest.mark.parametrize("form", ["float32 [3]", "object [1]", "float32", 7])
def test_a_wrong_array_form_is_a_payload_error(register, form):
    register()
    with pytest.raises(PayloadError, match="8 bytes do not form an array of"):
        registry.codec_named("grid").open(Payload(bytes(8), {"gradkv.array": form}), Context("w", 8))


def test_a_codec_without_parameters_of_its_own_is_not_replaced_by_its_base(register):
    register(type("Mine", (Qsgd,), {}))
    with pytest.raises(ConfigError, match=r"'grid' has the parameters of the codec 'qsgd'.*tag='grid'"):
        registry.parse_params("grid")


def test_a_constructor_needs_no_default_for_its_parameters(register, store):
    class Strict(Grid):
        def __init__(self, params):
            super().__init__(params)
            self.bucket_elements = params.levels

    register(Strict)
    assert pushed(store, SETTING) == {1.0}


def test_a_parameter_without_a_default_is_refused_at_once(register, store):
    class RequiredParams(Params, frozen=True, tag="grid"):
        levels: int

    register(type("Mine", (Grid,), {"params_type": RequiredParams}))
    with pytest.raises(ConfigError, match="give each parameter a default"):
        store.set_gradient_compression("grid,levels=4")


# --- decoding in a worker ---------------------------------------------------------------------------------------------


class Undeclared(Grid):
    """Overrides the decoder of a codec that may decode on workers, and declares nothing itself."""

    def add(self, opened, out):
        super().add(opened, out)


def test_a_declaration_covers_only_subclasses_with_the_same_decoder():
    class OwnEncoder(Grid):
        def encode(self, x, state, ctx):
            return super().encode(2 * x, state, ctx)

    class Mixin:
        def open(self, payload, ctx):
            return payload.data

    def derived(*bases, **members):
        return type("Derived", bases, members).decodes_on_workers

    assert OwnEncoder.decodes_on_workers and derived(Qsgd) and derived(Undeclared, decodes_on_workers=True)
    assert not (derived(Codec) or derived(Undeclared) or derived(Mixin, Grid) or derived(OwnEncoder, Undeclared))
    assert not derived(Qsgd, _helper=staticmethod(len)), "the decoder may call it"
    assert all(registry.codec_class(name).decodes_on_workers for name in kvstore.CompressionType)


@pytest.mark.parametrize(
    ("setting", "user"),
    [
        ("grid", "a 'device' store"),
        ("grid,error_feedback=on", "error feedback"),
        ("qsgd,pull=grid", "the parameter pull"),
    ],
)
def test_what_must_decode_in_a_worker_needs_the_declaration(register, setting, user):
    register(Undeclared)
    with kvstore.create("device") as kv, pytest.raises(ConfigError, match=f"^{user} runs .*decodes_on_workers = True"):
        kv.set_gradient_compression(setting)


@pytest.mark.slow
def test_the_ddp_hook_needs_the_declaration(register):
    pytest.importorskip("torch")
    from kvstore.bindings.torch.ddp.reduce.reducer import parse_policy

    register(Undeclared)
    with pytest.raises(ConfigError, match="decodes_on_workers = True"):
        parse_policy("grid")


@pytest.mark.slow
def test_only_servers_run_an_undeclared_decoder(register, make_job, monkeypatch):
    def add(self, opened, out):
        calls.append(out.size)
        Grid.add(self, opened, out)

    def train(kv):
        kv.set_gradient_compression(SETTING)
        kv.init("w", np.zeros(50_000, np.float32))
        return [set(kv.pushpull("w", np.ones(50_000, np.float32)).tolist()) for _ in range(4)]

    calls = []
    monkeypatch.setattr(Undeclared, "add", add)
    register(Undeclared)
    assert make_job(2, 1, **LOSSLESS).parallel(train) == [[{2.0}] * 4] * 2
    assert sum(calls) == 50_000 * 2 * 4, "the server decodes each push once, and nothing else is decoded"
