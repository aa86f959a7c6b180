"""All twins of the kernels give the same bits as the NumPy reference and as the recorded MXNet payloads."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from numpy.typing import NDArray

from kvstore.compression.kernels import choose as kernels
from kvstore.compression.kernels.cpu import twobit as twobit_numba
from kvstore.compression.kernels.reference import twobit as reference
from kvstore.compression.kernels.reference.twobit import MAX_SUMMED_PAYLOADS, packed_size
from kvstore.errors import ArrayError, ConfigError

LENGTHS = [*range(71), 511, 512, 513, 1000, 16384 + 17, 262144]
THRESHOLDS = [0.0, *(2.0**exponent for exponent in range(-125, 128))]
"""All that `best_threshold` chooses from."""
GOLDEN = Path(__file__).resolve().parents[1] / "golden" / "2bit" / "mxnet-1.9.1"


def same_bits(a: NDArray[Any], b: NDArray[Any]) -> bool:
    """Equal in every bit: -0.0 differs from 0.0."""
    return a.dtype == b.dtype and a.tobytes() == b.tobytes()


def edges(threshold: float) -> NDArray[np.float32]:
    """Values at the rule's edges: the threshold and its neighbours, zeros, large, denormal."""
    t = np.float32(threshold)
    up, down = np.nextafter(t, np.float32(np.inf)), np.nextafter(t, np.float32(0))
    values = [0.0, -0.0, t, -t, up, -up, down, -down, 2 * t, -2 * t, 1e30, -1e30, 1e6]
    return np.array([*values, 1e-45, -1e-45, 1.1e-38, -1.1e-38], np.float32)


@pytest.mark.slow
@pytest.mark.parametrize(("threshold", "share"), [(0.5, 1), (0.1, 1), (3.0e-7, 1), (0.25, 0.5)])
def test_quantise2_equals_the_reference(twobit: Any, rng: np.random.Generator, threshold: float, share: float) -> None:
    for n in LENGTHS:
        gradient = (rng.standard_normal(n) * 1.5 * threshold).astype(np.float32)
        special = edges(share * threshold)
        places = rng.random(n) < 0.3
        gradient[places] = rng.choice(special, n)[places]
        residual = rng.choice(np.append(special, np.float32(threshold / 3)), n).astype(np.float32)
        residual[np.abs(residual) > 1e20] = 0
        expected_residual, own_residual = residual.copy(), residual.copy()
        expected, actual = np.full(packed_size(n), 255, np.uint8), np.full(packed_size(n), 255, np.uint8)
        reference.quantise2(gradient, expected_residual, threshold, share * threshold, expected)
        twobit.quantise2(gradient, own_residual, threshold, share * threshold, actual)
        assert same_bits(actual, expected), n
        assert same_bits(own_residual, expected_residual), n


def test_best_threshold_leaves_least_and_is_alike(rng: np.random.Generator) -> None:
    for n in (1, 2, 17, 1000, 4099):
        normal = rng.standard_normal(n).astype(np.float32)
        for values in (
            normal,
            normal**5,
            np.full(n, 0.75, np.float32),
            normal * np.float32(1e-36),
            normal * np.float32(1e36),
        ):
            found = reference.best_threshold(values)
            assert twobit_numba.best_threshold(values) == found
            assert reference.best_threshold(rng.permutation(values)) == found
            assert unsent(values, found) <= min(unsent(values, other) for other in THRESHOLDS) * (1 + 1e-9)
    for nothing in (np.zeros(9, np.float32), np.full(9, 1e-40, np.float32), np.zeros(0, np.float32)):
        assert twobit_numba.best_threshold(nothing) == reference.best_threshold(nothing) == 0


def test_best_threshold_is_never_below_the_smallest() -> None:
    """Half of a threshold has to be a normal number, although 2**-126 would leave less of this value."""
    values = np.array([1.6020722e-38], np.float32)  # drawn by KVSTORE_TEST_SEED=853948157
    best = min(THRESHOLDS, key=lambda threshold: unsent(values, threshold))
    assert twobit_numba.best_threshold(values) == reference.best_threshold(values) == best == 2.0**-125


def unsent(values: NDArray[np.float32], threshold: float) -> float:
    """The sum of squares that one push leaves."""
    wide = np.abs(values.astype(np.float64))
    return float(np.square(np.where(wide >= threshold / 2, wide - threshold, wide)).sum())


@pytest.mark.slow
def test_decode_of_any_bytes_equals_the_reference(twobit: Any, rng: np.random.Generator) -> None:
    for n in LENGTHS:
        data = rng.integers(0, 256, packed_size(n), dtype=np.uint8)  # all four codes, 01 too
        start = rng.choice(edges(0.1), n).astype(np.float32)
        for add in (False, True):
            actual, expected = start.copy(), start.copy()
            twobit.decode2([data], 0.1, actual, add)
            reference.decode2([data], 0.1, expected, add)
            assert same_bits(actual, expected), (add, n)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2, 8, MAX_SUMMED_PAYLOADS])
def test_k_way_sum_equals_the_reference_in_any_order(twobit: Any, rng: np.random.Generator, workers: int) -> None:
    for n in (0, 1, 33, 1000, 16384 + 17):
        data = [rng.integers(0, 256, packed_size(n), dtype=np.uint8) for _ in range(workers)]
        start = rng.standard_normal(n).astype(np.float32)
        actual, expected, shuffled = start.copy(), start.copy(), start.copy()
        twobit.decode2(data, 0.1, actual, True)
        twobit.decode2([data[i] for i in rng.permutation(workers)], 0.1, shuffled, True)
        reference.decode2(data, 0.1, expected, True)
        assert same_bits(actual, expected)
        assert same_bits(actual, shuffled)


@pytest.mark.slow
def test_k_way_sum_counts_to_the_last_worker(twobit: Any) -> None:
    out = np.zeros(5, np.float32)
    twobit.decode2([np.full(4, 0b11111010, np.uint8)] * MAX_SUMMED_PAYLOADS, 0.5, out, True)
    assert out.tolist() == [63.5, 63.5, -63.5, -63.5, 63.5]


@pytest.mark.slow
def test_code_01_is_nothing(twobit: Any) -> None:
    out = np.full(4, 9.0, np.float32)
    twobit.decode2([np.array([0b01_11_01_10, 0, 0, 0], np.uint8)], 2.0, out, False)
    assert out.tolist() == [0, 2, 0, -2]


@pytest.mark.slow
def test_the_documented_bytes(twobit: Any) -> None:
    gradient = np.array([0, 2, 0, -2, 2, 0, 0, -2], np.float32)
    out = np.full(4, 255, np.uint8)
    twobit.quantise2(gradient, np.zeros(8, np.float32), 2.0, 2.0, out)
    assert out.tolist() == [0x32, 0xC2, 0, 0]


@pytest.mark.slow
def test_golden_vectors_recorded_from_mxnet(twobit: Any) -> None:
    arrays, facts = dict(np.load(f"{GOLDEN}.npz")), json.loads(Path(f"{GOLDEN}.json").read_text())
    compared = 0
    for ti, threshold in enumerate(facts["thresholds"]):
        for ki, kind in enumerate(facts["kinds"]):
            if kind == "nonfinite":
                continue  # refused before a kernel sees it: see test_encoder
            common = kind in facts["kinds_common"]
            axis = facts["kinds_common" if common else "kinds_dep"].index(kind)
            gradients = arrays["grads_common"][axis] if common else arrays["grads_dep"][ti, axis]
            for si, n in enumerate(facts["sizes"]):
                elements = slice(*facts["offsets"][si : si + 2])
                packed = slice(*facts["packed_offsets"][si : si + 2])
                residuals = [np.zeros(n, np.float32) for _ in range(facts["workers"])]
                for push in range(facts["pushes"]):
                    payloads = []
                    for worker, residual in enumerate(residuals):
                        data, gradient = np.empty(packed_size(n), np.uint8), gradients[worker, push, elements].copy()
                        twobit.quantise2(gradient, residual, threshold, threshold, data)
                        assert same_bits(data, arrays["packed"][ti, ki, worker, push, packed]), (kind, n, push)
                        payloads.append(data)
                    total = np.zeros(n, np.float32)
                    twobit.decode2(payloads, threshold, total, True)
                    assert same_bits(total, arrays["out"][ti, ki, push, elements]), (kind, n, push)
                    compared += 1
    assert compared >= 2 * 6 * 7 * 5


def test_kernels_are_chosen_by_the_setting() -> None:
    assert [kernels.backend_for(choice) for choice in kernels.CHOICES] == ["cpu", "cpu", "reference"]
    with pytest.raises(ConfigError, match=r"KVSTORE_KERNELS='fast'.*auto, numba, numpy"):
        kernels.backend_for("fast")


def test_an_array_of_another_library_is_named() -> None:
    with pytest.raises(ArrayError, match="NumPy and CuPy arrays, got list"):
        kernels.kernels_for("dense", [1.0])


CHOSEN = (
    "import sys, numpy; from kvstore.compression.kernels.choose import kernels_for; "
    "print(kernels_for('twobit', numpy.zeros(1)).__name__.split('.')[-2], 'numba' in sys.modules)"
)


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "expected"), [("numpy", "reference False"), ("auto", "cpu True")])
def test_the_setting_is_read_from_the_environment(setting: str, expected: str) -> None:
    assert run(CHOSEN, KVSTORE_KERNELS=setting) == expected


@pytest.mark.slow
def test_numpy_serves_where_numba_does_not_import() -> None:
    assert run("import sys; sys.modules['numba'] = None; " + CHOSEN, KVSTORE_KERNELS="auto") == "reference True"


def run(code: str, **environment: str) -> str:
    """What `code` prints in a process of its own; the environment keeps only what Python needs."""
    done = subprocess.run(
        [sys.executable, "-c", code], env={**os.environ, **environment}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_a_missing_numba_is_an_error_only_if_it_was_chosen(monkeypatch):
    monkeypatch.setattr(kernels, "load", mock.Mock(side_effect=ImportError("no llvmlite")))
    assert kernels.backend_for("auto") == "reference"
    with pytest.raises(ConfigError, match="numba cannot be imported: no llvmlite"):
        kernels.backend_for("numba")
