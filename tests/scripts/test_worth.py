"""The arithmetic of the scaling benchmark, on recorded losses."""

import json

import pytest
from click.testing import CliRunner

from scripts.accuracy.worth.__main__ import main, share_of_data

ALONE = {1: 3.0, 2: 3.2, 4: 3.6, 8: 3.8, 16: 4.0}


@pytest.mark.parametrize(("loss", "share"), [(3.0, 1), (3.2, 1 / 2), (3.4, 2**-1.5), (2.8, 2), (4.2, 1 / 32)])
def test_the_share_is_interpolated_in_its_logarithm(loss, share):
    assert share_of_data(loss, ALONE.get) == pytest.approx(share)


def test_recorded_runs_are_reported_and_plotted(tmp_path):
    losses = {f"alone {part}": loss for part, loss in ALONE.items()} | {"local 8": 3.2, "ddp 8": 3.1}
    results, picture = tmp_path / "results", tmp_path / "worth.png"
    results.write_text("\n".join(json.dumps([f"tuned {name} 0", {"loss": loss}]) for name, loss in losses.items()))
    local, ddp = CliRunner().invoke(main, f"--workers 8 --results {results} --plot {picture}").output.splitlines()
    assert "median 4.00" in local and "median 5.66" in ddp and picture.read_bytes().startswith(b"\x89PNG")
