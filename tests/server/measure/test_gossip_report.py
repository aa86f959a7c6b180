"""Table and figure of ways to pair workers."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from kvstore.errors import KVStoreError
from kvstore.server.measure.gossip import Scheme, SchemeResult, plot, print_traces


def trace(scheme: Scheme, distance: float) -> SchemeResult:
    slowest, mean, seconds = np.array([1.0, 3.0]), np.array([2.0, 4.0]), np.array([0.0, 1000.0, 2000.0])
    return SchemeResult(scheme, 0.5, slowest, mean, 0.5, np.array([1, 0.5, distance]), seconds)


def test_table(capsys: pytest.CaptureFixture[str]) -> None:
    print_traces([trace(Scheme.ADAPTIVE, 0.01), trace(Scheme.RING, 0.02)], "title")
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["adaptive", "0.500", "3", "2", "1.5", "50.0%", "2,000", "s"] in lines
    assert ["ring", "0.500", "3", "2", "1.5", "50.0%", "over", "2,000", "s"] in lines
    assert "undecided" not in lines[-1], "it has lost by the clock"


def test_a_scheme_that_may_yet_win_is_undecided(capsys: pytest.CaptureFixture[str]) -> None:
    print_traces([replace(trace(Scheme.ADAPTIVE, 0.25), failed=3)], "title")
    text = " ".join(capsys.readouterr().out.split())
    assert "adaptive is undecided: after 2 rounds, 50% of the distance is left. Raise --rounds." in text
    assert "adaptive: 3 exchanges failed" in text


@pytest.mark.slow
def test_figure(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    plot([trace(scheme, 0.01) for scheme in Scheme], "title", tmp_path / "a.png")
    data = (tmp_path / "a.png").read_bytes()
    assert data.startswith(b"\x89PNG") and int.from_bytes(data[16:20], "big") == 1440


def test_missing_matplotlib_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    with pytest.raises(KVStoreError, match="matplotlib, which is not installed"):
        plot([], "", Path("a.png"))
