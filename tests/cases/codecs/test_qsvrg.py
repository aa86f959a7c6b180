"""QSVRG on real data in a job of three worker processes: linear convergence, except with the paper's own snapshot."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import kvstore

pytestmark = pytest.mark.slow

EPOCHS = 60
CASES = [("breast_cancer", "exact"), ("digits", "diff"), ("breast_cancer", "diff"), ("digits", "exact")]
"""Data sets and snapshots; in the small size each of them once."""
REGULAR = 0.02


class Logistic:
    """Regularised logistic regression on some rows of a data set, those of one worker or all."""

    def __init__(self, features: Any, labels: Any, regular: float) -> None:
        self.a, self.b, self.regular = features, labels, regular

    def objective(self, values: dict[str, Any]) -> float:
        w = values["w"]
        return float(np.logaddexp(0, -self.b * (self.a @ w)).mean() + self.regular / 2 * w @ w)

    def full(self, values: dict[str, Any]) -> dict[str, Any]:
        w = values["w"]
        share = -self.b / (1 + np.exp(self.b * (self.a @ w)))
        return {"w": self.a.T @ share / len(self.b) + self.regular * w}

    def row_gradient(self, w: Any, j: int) -> dict[str, Any]:
        return {"w": self.a[j] * (-self.b[j] / (1 + np.exp(self.b[j] * (self.a[j] @ w)))) + self.regular * w}

    def sample(self, x: dict[str, Any], y: dict[str, Any], j: int) -> tuple[dict[str, Any], dict[str, Any]]:
        return self.row_gradient(x["w"], j), self.row_gradient(y["w"], j)


def data_set(name: str) -> tuple[Any, Any]:
    """Rows of norm 1 with labels of -1 and 1 in sorted order: the hardest partition."""
    features, labels = getattr(pytest.importorskip("sklearn.datasets"), f"load_{name}")(return_X_y=True)
    labels = labels % 2 * 2.0 - 1
    features = features - features.mean(axis=0)
    scale = features.std(axis=0)
    features = features / np.where(scale > 0, scale, 1)
    features /= np.linalg.norm(features, axis=1, keepdims=True)
    order = np.argsort(labels, kind="stable")
    return features[order], labels[order]


def train(path: str, snapshot: str, epochs: int, regular: float) -> dict[str, Any]:
    """One worker: f at the snapshots y_1, y_2, ..., and what it was warned of."""
    import warnings

    features, labels = np.load(path).values()
    with kvstore.create("dist_sync") as kv:
        bounds = np.linspace(0, len(labels), kv.num_workers + 1).astype(int)
        rows = slice(bounds[kv.rank], bounds[kv.rank + 1])
        local_problem = Logistic(features[rows], labels[rows], regular)
        with warnings.catch_warnings(record=True) as told:
            warnings.simplefilter("always")
            run = kvstore.QSVRG(
                kv,
                {"w": np.zeros(features.shape[1])},
                local_problem.full,
                local_problem.sample,
                samples=len(local_problem.b),
                lr=0.4 / (0.25 + regular),  # L = 1/4 + regular for rows of norm 1
                epoch_len=20,
                snapshot=snapshot,
                objective=local_problem.objective,
            )
        return {
            "f": [epoch.objective for epoch in run.epochs(epochs)],
            "told": [str(warning.message) for warning in told],
        }


def optimum(features: Any, labels: Any) -> float:
    """f* by Newton's method."""
    w, problem = np.zeros(features.shape[1]), Logistic(features, labels, REGULAR)
    for _ in range(30):
        p = 1 / (1 + np.exp(-(features @ w)))
        hessian = (features.T * (p * (1 - p))) @ features / len(labels) + REGULAR * np.eye(len(w))
        w -= np.linalg.solve(hessian, problem.full({"w": w})["w"])
    return problem.objective({"w": w})


def trained(run_here: Any, folder: Path, name: str, snapshot: str, epochs: int) -> tuple[Any, list[str]]:
    """f(y_p) - f* for p = 1 .. epochs, the same at all ranks, and the warnings."""
    features, labels = data_set(name)
    path = folder / "data.npz"
    np.savez(path, features=features, labels=labels)
    args = {"path": str(path), "snapshot": snapshot, "epochs": epochs, "regular": REGULAR}
    found = run_here(train, workers=3, servers=1, args=args, uses=[Logistic]).ok()
    assert found[0] == found[1] == found[2]
    return np.array(found[0]["f"]) - optimum(features, labels), found[0]["told"]


@pytest.mark.parametrize(("name", "snapshot"), CASES)
def test_converges_linearly(run_here: Any, tmp_path: Path, name: str, snapshot: str) -> None:
    """f(y_{p+1}) - f* <= 0.9^p (f(y_1) - f*) for each epoch p, and after 60 a millionth is left."""
    gap, told = trained(run_here, tmp_path, name, snapshot, EPOCHS + 1)
    bound = 0.9 ** np.arange(EPOCHS + 1) * gap[0]
    assert (gap <= bound).all(), np.flatnonzero(gap > bound)
    assert gap[-1] <= 1e-6 ** (EPOCHS / 60) * gap[0]
    assert told == []


def test_the_snapshot_of_the_paper_plateaus_and_warns(run_here: Any, tmp_path: Path) -> None:
    gap, told = trained(run_here, tmp_path, "digits", "paper", 30)
    assert gap[-5:].mean() > 1e-5 * gap[0]
    assert "plateaus" in told[0]
