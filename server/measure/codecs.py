"""`gradkv bench-codec`: measures each codec's size, error and speed on given arrays, and predicts when it pays.

The predicted round has n workers and n servers, each on its own link of the given bandwidth. It consists of the pushes
and then the pulls. Chunks are encoded, sent and decoded in a pipeline, so each of the two phases takes as long as its
slowest stage. Pulls use the setting's `pull` codec if it has one, and otherwise their cheapest lossless form.
"""

from __future__ import annotations

import string
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codec import Params, Scaled
from kvstore.compression.codecs.twobit import TwoBitParams, threshold_for
from kvstore.compression.encoder import EncodedChunk, KeyEncoder
from kvstore.compression.policy import CompressionPolicy, warm_up
from kvstore.compression.registry import known_names, label, make_codec, parse_params
from kvstore.compression.sent_share import share_of
from kvstore.compression.two_stages import encodes_twice
from kvstore.errors import ArrayError
from kvstore.server.measure.coding import UNCOMPRESSED, CodecCost, PullCost, lossless_pull
from kvstore.server.tables import console, table
from kvstore.units import AmbiguousError, read_rate
from kvstore.validation import wrong_parameter

Floats = NDArray[np.float32]
_FASTEST = 1e15
"""The highest bandwidth that is accepted, in bytes per second."""
LATE_ROUND = 1_000_001
"""The round number that is measured. It comes after all warm-ups, and is one in which `SentShare` counts."""
MAX_PAYING_TIME_SHARE = 0.95
"""Compression pays if its round takes at most this fraction of an uncompressed round's time."""
DEFAULT_WORKERS = 2

MAX_ACCURATE_NMSE = 0.1
"""The NMSE up to which a codec counts as accurate, in a single push and without error feedback."""


@dataclass(frozen=True)
class CodecMeasurement:
    """The measurements of one codec setting over all arrays.

    Times are the CPU time of the calling thread, which other processes disturb little.

    Attributes:
        name: The setting's label.
        bits: The bits that are sent per element.
        nmse: The normalized mean squared error of the first push, |decoded - x|^2 / |x|^2.
        encode_seconds: The time to encode all arrays.
        decode_seconds: The time to decode all arrays.
        sent_bytes: The size of the payloads.
        raw_bytes: The size of the arrays as float32.
        unfit: Why the setting does not suit the arrays, or "".
        error: Why it could not be measured, or "".
        pull: The measurements of the setting's `pull` codec, if it has one.
        traits: The fields of `coding()` other than its size and times.
    """

    name: str
    bits: float = 0.0
    nmse: float = 0.0
    encode_seconds: float = 0.0
    decode_seconds: float = 0.0
    sent_bytes: int = 0
    raw_bytes: int = 0
    unfit: str = ""
    error: str = ""
    pull: CodecMeasurement | None = None
    traits: CodecCost = UNCOMPRESSED

    @property
    def usable(self) -> bool:
        """Whether the codec worked and suits the arrays: both `error` and `unfit` are empty."""
        return not self.error and not self.unfit

    @property
    def round_nmse(self) -> float:
        """The NMSE of a push plus that of the `pull` codec. Lossless pulls add no error."""
        return self.nmse + (self.pull.nmse if self.pull else 0.0)

    def coding(self) -> CodecCost:
        """Return the codec's `CodecCost`: its traits, with the size and times of a push per byte of the arrays.

        If nothing was measured (`raw_bytes` is 0), `traits` is returned unchanged.
        """
        if not self.raw_bytes:
            return self.traits
        amounts = self.sent_bytes, self.encode_seconds, self.decode_seconds
        share, encode, decode = (amount / self.raw_bytes for amount in amounts)
        return replace(self.traits, share=share, encode=encode, decode=decode)

    def predict_pull(self, bandwidth: float, workers: int = DEFAULT_WORKERS) -> PullCost:
        """Predict the form, size and decoding time of a pull, by the `pull` codec or else losslessly.

        `bandwidth` is in bytes per second.
        """
        if self.pull is None:
            return lossless_pull(self.coding(), workers, bandwidth)
        coding = self.pull.coding()
        return PullCost("codec", coding.share, coding.decode)

    def round_seconds(self, bandwidth: float, workers: int = DEFAULT_WORKERS) -> float:
        """Predict the seconds of a push followed by a pull, each limited by its slowest stage.

        The stages are encoding, sending at `bandwidth` bytes per second, and decoding.
        """
        push_seconds = max(self.encode_seconds, self.sent_bytes / bandwidth, self.decode_seconds)

        # Each server encodes its share of the result once, for all workers.
        encode_seconds = self.pull.encode_seconds / workers if self.pull else 0.0
        pull = self.predict_pull(bandwidth, workers)
        return push_seconds + max(encode_seconds, self.raw_bytes * pull.share / bandwidth, self.raw_bytes * pull.decode)


def parse_bandwidth(text: str, option: str = "--bandwidth") -> float:
    """Parse a rate such as '1gbit' or '10MB/s', and return it in bytes per second.

    Raises `ParameterError`, which names `option`, if the rate is ambiguous or not between 1 B/s and 1000 TB/s.
    """
    allowed = "a rate above 0, such as 1gbit, from 1B/s to 1000TB/s"
    try:
        if 1 <= (rate := float(read_rate(text))) <= _FASTEST:
            return rate
    except AmbiguousError as error:
        # List the possible readings only if the number itself is in range. Otherwise no unit would make it valid.
        if 0 < float(error.choices[0].rstrip(string.ascii_letters + "/")) <= _FASTEST:
            allowed = str(error)
    except ValueError as error:
        allowed = str(error)
    raise wrong_parameter(option, option.removeprefix("--"), text, allowed)


def parse_codec(text: str) -> Params:
    """Parse a codec setting such as 'qsgd,bits=8'. Raises `ParameterError` or `UnknownNameError`."""
    return parse_params(text, top_level=False)


def read_array(path: Path) -> list[Floats]:
    """Load an .npy file, and return its array as float32 in a list of one.

    Raises `ArrayError` unless the file holds a non-empty array of finite floating-point values.
    """
    try:
        with path.open("rb") as file:
            array = np.lib.format.read_array(file, allow_pickle=False)
        if array.dtype.kind != "f" or not array.size or not np.isfinite(array).all():
            raise ValueError(f"{array.size} elements of {array.dtype}; expected finite floating-point values")
    except (OSError, ValueError) as error:
        raise ArrayError(f"{path} is not a usable .npy file: {error}") from error
    return [np.ascontiguousarray(array, np.float32)]


def resnet50() -> list[Floats]:
    """Return synthetic gradients with the 161 shapes of ResNet-50, 25.6 million elements in all.

    They are seeded normal numbers, with a random scale between 1e-4 and 1e-2 for each array.
    """
    rng = np.random.default_rng(0)
    return [
        rng.standard_normal(shape, np.float32) * np.float32(10.0 ** rng.uniform(-4, -2)) for shape in resnet50_shapes()
    ]


def resnet50_shapes() -> Iterator[tuple[int, ...]]:
    """Yield the shapes of ResNet-50's parameters (He et al. 2015, arXiv:1512.03385).

    Each convolution has no bias, and is followed by the two vectors of a batch norm. The classifier comes last.
    """

    # Each layer is (output channels, input channels, kernel size). A stage's first block also has a projection
    # shortcut.
    layers = [(64, 3, 7)]
    in_channels = 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            layers += [(width, in_channels, 1), (width, width, 3), (4 * width, width, 1)]
            layers += [(4 * width, in_channels, 1)] if block == 0 else []
            in_channels = 4 * width

    for out_channels, in_channels, kernel in layers:
        yield from ((out_channels, in_channels, kernel, kernel), (out_channels,), (out_channels,))
    yield from ((1000, 2048), (1000,))


def measure_all(
    arrays: Sequence[Floats], params: Sequence[Params], repeats: int = 3, tell: Callable[[str], object] = lambda _: None
) -> list[CodecMeasurement]:
    """Warm up and measure each codec setting in `params`, and return one `CodecMeasurement` for each.

    `tell` is called with a progress message before each. If a codec raises, its measurement holds the error.
    """
    measurements = []
    for number, codec in enumerate(params, 1):
        tell(f"measuring {label(codec)} ({number} of {len(params)})")
        try:
            warm_up(CompressionPolicy(codec))  # Otherwise a single repeat would time the loading of kernels.
            measurements.append(measure(arrays, codec, repeats))
        except Exception as error:  # Third-party codecs are measured too, and one that fails must not hide the rest.
            measurements.append(CodecMeasurement(label(codec), error=f"{type(error).__name__}: {error}"))
    return measurements


def measure(arrays: Sequence[Floats], params: Params, repeats: int = 3) -> CodecMeasurement:
    """Encode and decode `arrays` as a store does, and return the codec's size, error and times.

    The times are the best of `repeats` runs. A `pull` codec in `params` is measured in the same way.
    """
    # The size and the error come from the first run, and the repeats only improve the times.
    encoders = [KeyEncoder(str(i), x.size, x.dtype, shape=x.shape) for i, x in enumerate(arrays)]
    encoded, encode_seconds = _encode(arrays, encoders, params, LATE_ROUND)
    decoded, decode_seconds = _decode(encoders, encoded)
    for repeat in range(1, repeats):
        encode_seconds = min(encode_seconds, _encode(arrays, encoders, params, LATE_ROUND + repeat)[1])
        decode_seconds = min(decode_seconds, _decode(encoders, encoded)[1])

    squared_error = _squares(out - x.reshape(-1) for out, x in zip(decoded, arrays, strict=True))
    sent_bytes = sum(chunk.nbytes for chunks in encoded for chunk in chunks)
    elements = sum(x.size for x in arrays)
    return CodecMeasurement(
        name=label(params),
        bits=8 * sent_bytes / elements,
        nmse=squared_error / (_squares(arrays) or 1.0),
        encode_seconds=encode_seconds,
        decode_seconds=decode_seconds,
        sent_bytes=sent_bytes,
        raw_bytes=4 * elements,
        unfit=_unfit(arrays, encoders, params),
        pull=None if params.pull == "none" else measure(arrays, params.pull, repeats),
        traits=_traits(encoders, params),
    )


def _traits(encoders: Sequence[KeyEncoder], params: Params) -> CodecCost:
    """Return a codec's `CodecCost` with only its traits set, such as its density and whether the hook supports it.

    The size and times keep their defaults. The density comes from the `encoders`, which must have encoded their arrays
    already.
    """
    codec = make_codec(params)
    return CodecCost(
        suits_hook=not codec.accumulates and codec.residual_decay == 1,
        two_stages=encodes_twice(codec),
        # Sparse increments add up to a dense sum on the server.
        density=1.0 if codec.accumulates else share_of(encoder.sent for encoder in encoders),
        has_levels=isinstance(params, TwoBitParams),
        decodes_on_workers=codec.decodes_on_workers,
    )


def _squares(arrays: Iterable[Floats]) -> float:
    """Return the sum of the squares of all elements of `arrays`, computed in float64."""
    return sum(float(np.square(x, dtype=np.float64).sum()) for x in arrays)


def _unfit(arrays: Sequence[Floats], encoders: Sequence[KeyEncoder], params: Params) -> str:
    """Return advice if a codec with a threshold sends unusually many or few elements, and otherwise "".

    The advice is given if the share that the `encoders` have sent is outside the codec's `usual_shares`. It suggests
    the median of `thresholds`, and is omitted if the codec is already set to that. Codecs that mask momentum get none.
    """
    codec = make_codec(params)
    share = share_of(encoder.sent for encoder in encoders)
    if not isinstance(codec, Scaled) or codec.masks_momentum:  # These codecs send a share that the user has asked for.
        return ""

    min_share, max_share = codec.usual_shares
    if min_share <= share <= max_share or codec.is_set_to(threshold := thresholds(arrays)[1]):
        return ""
    return f"sends {100 * share:.3g} % of the elements: {codec.advice(threshold)}"


def thresholds(arrays: Sequence[Floats]) -> tuple[float, float, float]:
    """Return the minimum, median and maximum of the thresholds that `2bit` chooses for the arrays.

    The median is weighted by the arrays' sizes. Thresholds of zero are ignored, and if all are zero, so are the
    results.
    """
    chosen = sorted((threshold, x.size) for x in arrays if (threshold := threshold_for(x.reshape(-1))))
    if not chosen:
        return 0.0, 0.0, 0.0

    # The weighted median is the threshold at which half of all elements are reached.
    sizes = np.cumsum([size for _, size in chosen])
    return chosen[0][0], chosen[int(np.searchsorted(sizes, sizes[-1] / 2))][0], chosen[-1][0]


def _encode(
    arrays: Sequence[Floats], encoders: Sequence[KeyEncoder], params: Params, round: int
) -> tuple[list[list[EncodedChunk]], float]:
    """Encode each array for round number `round`. Return each array's chunks, and the CPU seconds taken."""
    start = time.thread_time()
    encoded = [
        list(encoder.encode(encoder.prepare(x, params, round))) for encoder, x in zip(encoders, arrays, strict=True)
    ]
    return encoded, time.thread_time() - start


def _decode(encoders: Sequence[KeyEncoder], encoded: Sequence[Sequence[EncodedChunk]]) -> tuple[list[Floats], float]:
    """Decode each array's chunks into a new flat array. Return the arrays, and the CPU seconds taken."""
    # With `np.zeros`, the pages would be mapped only during the timed decoding.
    outs = [np.full(encoder.n, 0, np.float32) for encoder in encoders]

    start = time.thread_time()
    for out, encoder, chunks in zip(outs, encoders, encoded, strict=True):
        for chunk in chunks:
            chunk.add_to(out, encoder, round=LATE_ROUND)
    return outs, time.thread_time() - start


def default_codecs() -> list[Params]:
    """Return the settings that are measured by default: `auto`, and every registered codec with its defaults.

    They are parsed `Params`, with `auto` first.
    """
    return list(map(parse_codec, ["auto", *known_names()]))


def best_first(
    figures: Iterable[CodecMeasurement], bandwidth: float, workers: int = DEFAULT_WORKERS
) -> list[CodecMeasurement]:
    """Return the figures sorted by predicted round time. Unfit codecs follow the others, and failed ones are last."""

    def rank(figure: CodecMeasurement) -> tuple[bool, bool, float, str]:
        """Return the sort key of `figure`: whether it failed, whether it is unfit, its round time, and its name."""
        return bool(figure.error), bool(figure.unfit), figure.round_seconds(bandwidth, workers), figure.name

    return sorted(figures, key=rank)


def verdict(figures: Sequence[CodecMeasurement], bandwidth: float, workers: int = DEFAULT_WORKERS) -> str:
    """Return a sentence on whether compression pays at `bandwidth`, and which codec gives the shortest round.

    If that codec's NMSE exceeds `MAX_ACCURATE_NMSE`, the best accurate codec is named too. `figures` must include
    "none".
    """
    raw = next(figure for figure in figures if figure.name == "none").round_seconds(bandwidth, workers)
    ordered = best_first(figures, bandwidth, workers)
    best = ordered[0]
    accurate = next(figure for figure in ordered if figure.usable and figure.round_nmse <= MAX_ACCURATE_NMSE)
    share, accurate_share = (figure.round_seconds(bandwidth, workers) / raw for figure in (best, accurate))

    if share > MAX_PAYING_TIME_SHARE:
        return (
            f"Compression does not help at this bandwidth: a round takes {raw * 1e3:.1f} ms uncompressed, and "
            f"{best.round_seconds(bandwidth, workers) * 1e3:.1f} ms with the best codec."
        )

    text = f"Compression helps at this bandwidth: {best.name} takes {share:.0%} of the uncompressed {raw * 1e3:.1f} ms"
    if accurate is best:
        return f"{text}."
    of_accurate = (
        f"{accurate.name} takes {accurate_share:.0%}" if accurate_share <= MAX_PAYING_TIME_SHARE else "no codec helps"
    )
    return f"{text}; among codecs with an NMSE up to {MAX_ACCURATE_NMSE}, {of_accurate}."


def print_bench(
    figures: Sequence[CodecMeasurement], bandwidth: float, asked: str, workers: int = DEFAULT_WORKERS
) -> None:
    """Print a table with a row for each codec, best first, followed by any problems and the verdict.

    `bandwidth` is in bytes per second, and `asked` is the same rate as the user wrote it.
    """
    raw_bytes = next(figure for figure in figures if figure.name == "none").raw_bytes
    title = f"Codecs on {raw_bytes / 4e6:.1f} million elements at {asked}, with {workers} worker{'s' * (workers > 1)}"
    rich_table = table(title, ("codec",), ("push", "pull", "NMSE", "encode", "decode", "round"))

    for figure in best_first(figures, bandwidth, workers):
        if figure.error:
            continue
        speeds = (
            f"{figure.raw_bytes / seconds / 1e9:.2f} GB/s" if seconds else "-"
            for seconds in (figure.encode_seconds, figure.decode_seconds)
        )

        # A share is relative to float32, which has 32 bits.
        bits = f"{figure.bits:.3f}", f"{32 * figure.predict_pull(bandwidth, workers).share:.3f}"
        seconds = figure.round_seconds(bandwidth, workers)
        rich_table.add_row(figure.name, *bits, f"{figure.round_nmse:.3g}", *speeds, f"{seconds * 1e3:.1f} ms")

    remarks = [
        f"{figure.name} failed: {figure.error}" if figure.error else f"{figure.name} {figure.unfit}."
        for figure in figures
        if not figure.usable
    ]
    legend = (
        "push and pull are the bits per element that a worker sends and receives. NMSE is the normalized mean squared "
        "error, including that of a lossy pull. encode and decode were measured on this CPU. round is the predicted "
        "time of one push and pull."
    )
    console().print(rich_table, legend, *remarks, verdict(figures, bandwidth, workers), sep="\n")


def bench_json(figures: Sequence[CodecMeasurement], bandwidth: float, workers: int = DEFAULT_WORKERS) -> str:
    """Return the benchmark as JSON: the figures, best first, with their predictions, and the verdict."""
    rows = [_json_row(figure, bandwidth, workers) for figure in best_first(figures, bandwidth, workers)]
    summary = verdict(figures, bandwidth, workers)
    return msgspec.json.encode(
        {"bandwidth": bandwidth, "workers": workers, "codecs": rows, "verdict": summary}
    ).decode()


def _json_row(figure: CodecMeasurement, bandwidth: float, workers: int) -> dict[str, object]:
    """Return one codec's measurements as a dictionary for JSON, with its predicted pull and round time.

    It has all fields of `figure` but `pull` and `traits`, and adds `pull_form`, `pull_bits`, `pulled_bytes`,
    `pull_nmse` and `round_seconds`.
    """
    measured = {name: value for name, value in vars(figure).items() if name not in ("pull", "traits")}
    pull = figure.predict_pull(bandwidth, workers)
    pulled_bytes = round(figure.raw_bytes * pull.share)
    return measured | {
        "pull_form": pull.form,
        "pull_bits": 32 * pulled_bytes / (figure.raw_bytes or 1),
        "pulled_bytes": pulled_bytes,
        "pull_nmse": figure.pull.nmse if figure.pull else 0.0,
        "round_seconds": figure.round_seconds(bandwidth, workers),
    }
