"""bench-codec: figures of known codecs, predicted times, bandwidths, files."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest

from kvstore.compression.registry import known_names, label
from kvstore.errors import ArrayError, ParameterError, UnknownNameError
from kvstore.server.measure import codecs as bench
from kvstore.server.measure.codecs import CodecMeasurement

MILLION = 10**6


@pytest.mark.parametrize(
    ("text", "expected"),
    [("1gbit", 125e6), ("100 Mbit/s", 12.5e6), ("1.5GB", 1.5e9), ("8bit", 1), ("2kB/s", 2000), ("100Mbps", 12.5e6)],
)
def test_bandwidths_are_read(text: str, expected: float) -> None:
    assert bench.parse_bandwidth(text) == expected


@pytest.mark.parametrize("text", ["", "fast", "-1gbit", "0gbit", "1.2.3gbit", "1xbit"])
def test_what_is_no_bandwidth_is_refused(text: str) -> None:
    with pytest.raises(ParameterError, match="1gbit") as raised:
        bench.parse_bandwidth(text)
    assert raised.value.parameter == "bandwidth"


def test_codecs_are_read() -> None:
    assert label(bench.parse_codec("2bit,threshold=2")) == "2bit threshold=2.0"
    assert label(bench.parse_codec("none")) == "none"
    with pytest.raises(ParameterError, match="NAME=VALUE"):
        bench.parse_codec("2bit,threshold")
    with pytest.raises(UnknownNameError):
        bench.parse_codec("3bit")


def test_figures_are_right(rng: np.random.Generator) -> None:
    arrays = [rng.standard_normal((300, 200)).astype(np.float32), rng.standard_normal(1000).astype(np.float32)]
    none = bench.measure(arrays, bench.parse_codec("none"), 1)
    assert (none.bits, none.nmse, none.sent_bytes, none.raw_bytes) == (32, 0, 244000, 244000)
    eden = bench.measure(arrays, bench.parse_codec("eden"), 2)
    assert eden.nmse == pytest.approx(0.133, rel=0.05)
    assert 2 < eden.bits < 2.1
    dgc = bench.measure(arrays, bench.parse_codec("dgc"), 2)
    # past its warm-up: a value and a gap of two bytes for each of 60, and for one of the 1000
    assert dgc.bits == pytest.approx(48 * 61 / 61000, rel=0.05)
    assert all(figure.encode_seconds > 0 and figure.decode_seconds > 0 for figure in (none, eden, dgc))


def test_what_sends_nothing_is_put_last_with_a_proposal(rng: np.random.Generator) -> None:
    arrays = [(rng.standard_normal(50_000) * 1e-3).astype(np.float32)]
    told: list[str] = []
    settings = [bench.parse_codec(text) for text in ("none", "2bit,threshold=0.5", "2bit", "topk")]
    figures = bench.measure_all(arrays, settings, 1, told.append)
    assert told[1] == "measuring 2bit threshold=0.5 (2 of 4)"
    assert bench.best_first(figures, 1e6)[-1].name == "2bit threshold=0.5"
    assert "0 % of the elements" in figures[1].unfit and "use about 0.00098" in figures[1].unfit
    assert [bool(figure.unfit) for figure in figures] == [False, True, False, False]
    assert figures[2].nmse < 0.25
    assert bench.thresholds([*arrays, arrays[0][:100] * np.float32(64), np.zeros(9, np.float32)]) == (
        pytest.approx((2**-10, 2**-10, 2**-4))
    )


def test_rounds_are_predicted_by_the_slowest_stage() -> None:
    figure = CodecMeasurement("x", encode_seconds=1, decode_seconds=2, sent_bytes=10, raw_bytes=40)
    assert figure.round_seconds(10) == 2 + 4, "decoding two payloads would cost more than it saves"
    assert figure.round_seconds(1) == 10 + 10
    assert figure.round_seconds(1, workers=8) == 10 + 40


def test_a_pull_codec_has_its_own_stages() -> None:
    pull = CodecMeasurement("y", encode_seconds=12, decode_seconds=2, sent_bytes=5, raw_bytes=40)
    figure = CodecMeasurement("x", sent_bytes=10, raw_bytes=40, pull=pull)
    assert [figure.round_seconds(1, workers) for workers in (2, 4)] == [10 + 6, 10 + 5]
    assert figure.round_seconds(10, workers=12) == 1 + 2


@pytest.mark.parametrize(
    ("codec", "workers", "form"),
    [("auto", 2, "codec"), ("qsgd,pull=auto", 2, "codec"), ("qsgd", 2, "payloads"), ("qsgd", 32, "plain"),
     ("2bit", 4, "levels"), ("topk,ratio=0.01", 32, "sparse"), ("ef21,ratio=0.01", 32, "payloads"),
     ("none", 2, "plain")],
)  # fmt: skip
def test_the_pulls_of_real_codecs(rng: np.random.Generator, codec: str, workers: int, form: str) -> None:
    """The link is so slow that this CPU's times do not matter."""
    figure = bench.measure([rng.standard_normal((300, 200), np.float32)], bench.parse_codec(codec), 1)
    assert figure.predict_pull(1.0, workers).form == form


def test_the_error_of_a_pull_codec_counts() -> None:
    raw = CodecMeasurement("none", sent_bytes=100, raw_bytes=100)
    lossy = CodecMeasurement(
        "fp8",
        nmse=0.001,
        sent_bytes=25,
        raw_bytes=100,
        pull=CodecMeasurement("y", nmse=0.2, sent_bytes=5, raw_bytes=100),
    )
    assert bench.verdict([raw, lossy], 1).endswith("no codec helps.")


def test_the_verdict_depends_on_the_bandwidth() -> None:
    figures = [
        CodecMeasurement("none", sent_bytes=100 * MILLION, raw_bytes=100 * MILLION),
        CodecMeasurement("2bit", encode_seconds=0.1, sent_bytes=6 * MILLION, raw_bytes=100 * MILLION),
        CodecMeasurement("broken", error="ValueError: no"),
    ]
    assert (
        bench.verdict(figures, 1e8)
        == "Compression helps at this bandwidth: 2bit takes 8% of the uncompressed 2000.0 ms."
    )
    assert bench.verdict(figures, 1e10).startswith("Compression does not help at this bandwidth: a round takes 20.0 ms")
    assert [figure.name for figure in bench.best_first(figures, 1e8)] == ["2bit", "none", "broken"]
    assert [figure.name for figure in bench.best_first(figures, 1e10)] == ["none", "2bit", "broken"]


def test_the_verdict_names_the_best_that_loses_little() -> None:
    raw = CodecMeasurement("none", sent_bytes=100 * MILLION, raw_bytes=100 * MILLION)
    rough = CodecMeasurement("topk", nmse=0.9, sent_bytes=MILLION, raw_bytes=100 * MILLION)
    fine = CodecMeasurement("fp8", nmse=0.001, sent_bytes=25 * MILLION, raw_bytes=100 * MILLION)
    assert bench.verdict([raw, rough, fine], 1e8).endswith(
        "topk takes 1% of the uncompressed 2000.0 ms; among codecs with an NMSE up to 0.1, fp8 takes 25%."
    )
    assert bench.verdict([raw, rough], 1e8).endswith("among codecs with an NMSE up to 0.1, no codec helps.")


def test_a_codec_that_fails_is_told_and_hides_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    def failing(*_: object) -> CodecMeasurement:
        raise ValueError("no")

    monkeypatch.setattr(bench, "measure", failing)
    assert [figure.error for figure in bench.measure_all([], bench.default_codecs())] == ["ValueError: no"] * (
        len(known_names()) + 1
    )


def test_every_registered_codec_is_measured() -> None:
    figures = bench.measure_all([np.ones((64, 64), np.float32)], bench.default_codecs(), 1)
    assert {figure.name: figure.error for figure in figures} == dict.fromkeys(["auto", *known_names()], "")


def test_resnet50_has_its_published_size() -> None:
    shapes = list(bench.resnet50_shapes())
    assert (len(shapes), sum(math.prod(shape) for shape in shapes)) == (161, 25_557_032)


def test_arrays_come_from_files(tmp_path: Path) -> None:
    path = tmp_path / "x.npy"
    np.save(path, np.ones((3, 4)))
    (array,) = bench.read_array(path)
    assert array.shape == (3, 4)
    assert array.dtype == np.float32
    for bad in (np.ones(3, int), np.zeros(0), np.array([np.nan])):
        np.save(path, bad)
        with pytest.raises(ArrayError, match=r"x\.npy"):
            bench.read_array(path)
    np.save(path, np.array([{}], object), allow_pickle=True)
    with pytest.raises(ArrayError):
        bench.read_array(path)
    with pytest.raises(ArrayError):
        bench.read_array(tmp_path / "missing.npy")
    np.savez(tmp_path / "x.npz", x=np.ones(3))
    (tmp_path / "empty.npy").touch()
    (tmp_path / "text.npy").write_text("no array at all")
    for name in ("x.npz", "empty.npy", "text.npy"):
        with pytest.raises(ArrayError, match=name) as error:
            bench.read_array(tmp_path / name)
        assert "unsafe" not in str(error.value)  # NumPy's advice for what is no .npy file


@pytest.fixture
def rng() -> np.random.Generator:
    return np.random.default_rng(1)
