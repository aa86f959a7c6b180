"""Reproduces the results of QSGD (Alistarh et al. 2017): its bounds, its speed and accuracy, and QSVRG's convergence.

Also times top-k, 1bit, TernGrad and PowerSGD, and measures the accuracy of QSGD and top-k with lossy pulls.
Prints Markdown tables, and writes qsgd.png. Needs root and iproute2. docs/measured/published.md explains the results.
"""

from __future__ import annotations

import math
import signal
from pathlib import Path
from typing import Any

import click

from kvstore.server.measure.gossip import import_figure
from scripts.published import bounds, convex, results
from scripts.published.curves import Setting, train_all
from scripts.published.step_time import Job, check_network, measure

ELEMENTS = 2**20
LEVELS = (1, 4, 16, 64, 256, 1024)
CODINGS = ("elias_dense", "elias_dense_nz", "elias_sparse", "auto")

QSGD = {f"{bits} bits": {"type": "qsgd", "bits": str(bits)} for bits in (8, 4, 2)}
TOP_K = {"type": "topk", "ratio": "0.01"}
OTHERS = {
    "top-k": TOP_K,
    "`1bit`": {"type": "1bit", "bucket_size": "1024"},
    "TernGrad": {"type": "terngrad"},
    "PowerSGD": {"type": "powersgd", "rank": "2"},
}
LOSSY_QSGD = {f'{label}, `"pull": "auto"`': params | {"pull": "auto"} for label, params in QSGD.items()}
JOBS = {
    label: Job("MLP", params, "servers")
    for label, params in {"uncompressed": None, **QSGD, **LOSSY_QSGD, **OTHERS}.items()
}


def _lossy_pulls(label: str, params: dict[str, str]) -> list[Setting]:
    """Return a codec's settings with `"pull": "auto"`, for an optimizer on the servers and for one on the workers."""
    label, params = f'{label}, `"pull": "auto"`', params | {"pull": "auto"}
    return [Setting(f"{label} of weights", params), Setting(f"{label} of sums", params, pulls_sums=True)]


TOP_K_SETTINGS = [Setting("top-k", TOP_K), *_lossy_pulls("top-k", TOP_K)]
SETTINGS = [
    Setting("uncompressed"),
    *(Setting(label, params) for label, params in QSGD.items()),
    *_lossy_pulls("4 bits", QSGD["4 bits"]),
    *TOP_K_SETTINGS,
]
"""The rows of accuracies with momentum. The figure shows the first four."""

METHODS = {"QSVRG": "diff", 'QSVRG, `snapshot="paper"`': "paper", "QSGD": "qsgd"}
CONVEX_WORKERS, CONVEX_EPOCHS = 4, 30


def show_bounds(variance_axes: Any, bits_axes: Any) -> None:
    measured = [bounds.measure(ELEMENTS, s) for s in LEVELS]
    limits = [bounds.bounds(ELEMENTS, s) for s in LEVELS]
    row = "{0} {1.variance:.4g} {2.variance:.4g} {1.non_zeros:,.0f} {2.non_zeros:,.0f} {1.bits:.3f} {2.bits:.3f}"
    rows = [row.format(*figures).split() for figures in zip(LEVELS, measured, limits, strict=True)]
    results.print_table(("levels", "variance", "bound", "non-zeros", "bound", "bits per element", "bound"), rows, 0)

    s, stated = math.isqrt(ELEMENTS), f"{bounds.dense_bound(ELEMENTS):.3f}"
    codings = [(f"`{coding}`", f"{bounds.measure(ELEMENTS, s, coding).bits:.3f}", stated) for coding in CODINGS]
    results.print_table((f"`coding`, {s} levels", "bits per element", "Corollary 3.3"), codings)

    for axes, field, source, label in (
        (variance_axes, "variance", "Lemma 3.1", "variance / squared norm"),
        (bits_axes, "bits", "Theorem 3.2", "bits per element"),
    ):
        axes.loglog(LEVELS, [getattr(one, field) for one in limits], "--", color=results.COLORS[0], label=source)
        axes.loglog(LEVELS, [getattr(one, field) for one in measured], "o-", color=results.COLORS[2], label="measured")
        axes.set(title=f"{field.capitalize()}, {ELEMENTS:,} Gaussian elements", xlabel="levels", ylabel=label)
        axes.grid(alpha=0.3)
        axes.legend()


def show_convergence(axes: Any) -> None:
    gaps = {"the theorem's bound, 0.9^epoch": [convex.THEOREM_RATE**epoch for epoch in range(CONVEX_EPOCHS + 1)]}
    gaps |= {label: convex.gaps(method, CONVEX_WORKERS, CONVEX_EPOCHS) for label, method in METHODS.items()}
    shown = [CONVEX_EPOCHS * third // 3 for third in (1, 2, 3)]
    rows = [(label, *(f"{found[epoch]:.1e}" for epoch in shown)) for label, found in gaps.items()]
    results.print_table(("relative gap to the optimum", *(f"epoch {epoch}" for epoch in shown)), rows)

    for (label, found), color, line in zip(gaps.items(), results.COLORS, ("--", "-", "-.", ":"), strict=True):
        axes.semilogy(found, line, color=color, label=label.replace("`", ""))
    axes.set(title=f"Logistic regression, {CONVEX_WORKERS} workers", xlabel="epoch", ylabel="relative gap")
    axes.grid(alpha=0.3)
    axes.legend(loc="lower left", fontsize="small")


@click.command(help=__doc__, context_settings={"show_default": True, "help_option_names": ["-h", "--help"]})
@results.common_options
def main(out: Path, workers: int, steps: int, seeds: int, epochs: int) -> None:
    check_network()
    results.make_folder(out)
    figure = import_figure()(figsize=(14, 8), layout="constrained")
    theory, training = (part.subplots(1, 3) for part in figure.subfigures(2))

    show_bounds(theory[0], theory[1])

    timed = {label: measure(job, workers, steps) for label, job in JOBS.items()}
    results.print_steps("MLP of 47 MB", timed)
    results.draw_steps(training[0], "MLP of 47 MB, 100 Mbit/s", timed)

    curves = train_all(("MLP with momentum", "LSTM with momentum"), SETTINGS, seeds, epochs)
    # Top-k trains badly with momentum whatever its pulls, which could hide their effect.
    without_momentum = train_all(("LSTM",), [Setting("uncompressed"), *TOP_K_SETTINGS], seeds, epochs)
    results.print_accuracies(curves | without_momentum)
    for axes, (task, by_label) in zip(training[1:], curves.items(), strict=True):
        results.draw_curves(axes, task, by_label)

    show_convergence(theory[2])
    results.save(figure, out / "qsgd.png")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the namespaces are removed
    main(prog_name="scripts/reproduce qsgd")
