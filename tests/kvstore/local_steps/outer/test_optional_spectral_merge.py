"""The spectral merge as the outer step of `LocalSteps`: stores, shapes, types, settings and checkpoints."""

import ml_dtypes
import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ParameterError
from kvstore.local_steps.outer.optional_spectral_merge import flatten_rows_and_columns, flatten_spectra
from tests.kvstore.conftest import make_job, wait_for_snapshot

__all__ = ["make_job"]

SHAPES = {
    "embedding": (3000, 100), "wide": (3, 150_000), "lora_a": (8, 96), "lora_b": (96, 8), "conv": (16, 8, 3, 3),
    "experts": (3, 40, 64), "tiny": (2, 2), "column": (50, 1), "bias": (9000,), "scalar": (), "empty": (0, 4),
}  # fmt: skip
"""The first two have several chunks, which begin and end within rows."""
SPECTRAL = {"outer_merge": "spectral"}
CHANGE = np.diag([16, 1]).astype("f4")
MERGED = np.diag([4, 1]) * np.sqrt(257 / 17)


def trained(store, dtype="f4", same_data=False, rounds=3, **settings):
    """Return the weights before and after training. Every third row of the embedding gets no update."""
    rng = np.random.default_rng(0)
    before = {key: np.array(rng.standard_normal(shape), dtype) for key, shape in SHAPES.items()}
    weights = {key: array.copy() for key, array in before.items()}
    local = kvstore.LocalSteps(store, weights, 50, **SPECTRAL | settings)
    while local.steps < 50 * rounds:
        rng = np.random.default_rng([local.steps, 0 if same_data else store.rank])
        for key, array in weights.items() if local.syncs_next else ():
            change = np.array(0.1 + 0.05 * rng.standard_normal(array.shape), dtype)
            if key == "embedding":
                change[::3] = 0
            array += change
        local.step(weights)
    return before, weights


def bits(weights):
    return {key: array.tobytes() for key, array in weights.items()}


def first_step(**settings):
    weights = {"w": np.zeros((2, 2), "f4")}
    settings = {"sync_every": 50, "compression_params": None} | settings
    local = kvstore.LocalSteps(kvstore.create("device"), weights, **settings)
    weights["w"] += CHANGE
    for _ in range(local.sync_every):
        local.step(weights)
    return weights["w"]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, CHANGE),
        (SPECTRAL, MERGED),
        (SPECTRAL | {"sync_every": 5}, MERGED),
        ({"outer_merge": "mean"}, CHANGE),
        ({"outer_momentum": 0}, CHANGE),
        ({"outer_lr": 0.5}, 0.5 * 1.9 * CHANGE),
        ({"outer_lr": 0.5, "outer_momentum": 0, "outer_merge": "spectral"}, 0.5 * MERGED),
        ({"compression_params": {"type": "topk", "min_elements": 100}}, CHANGE),
    ],
)
def test_which_settings_choose_the_merge(settings, expected):
    np.testing.assert_allclose(first_step(**settings), expected, rtol=0.03)


def test_wrong_settings_are_refused():
    with pytest.raises(ParameterError, match=r"outer_merge.*'root'.*spectral"):
        first_step(outer_merge="root")
    with pytest.raises(ParameterError, match=r"topk.*outer_merge='mean'"):
        first_step(outer_merge="spectral", compression_params={"type": "topk"})


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f4", "f8", "f2", ml_dtypes.bfloat16])
@pytest.mark.costly
def test_all_ranks_get_identical_bits_from_any_number_of_servers(make_job, dtype):
    results = [found for servers in (1, 3) for found in make_job(2, servers).parallel(lambda kv: trained(kv, dtype))]
    before, weights = results[0]
    assert all(bits(other) == bits(weights) for _, other in results[1:])
    assert weights["embedding"][::3].tobytes() == before["embedding"][::3].tobytes()
    moved = {key: np.mean(weights[key].astype("f8") - before[key]) for key in SHAPES.keys() - {"empty"}}
    assert moved.pop("embedding") == pytest.approx(0.09, abs=0.02), "both passes shorten its one strong direction"
    assert all(0.1 < mean < 0.5 for mean in moved.values())


@pytest.mark.slow
def test_a_local_store_computes_the_bits_of_the_servers(make_job):
    def train(store, **settings):
        return bits(trained(store, same_data=True, compression_params=None, **settings)[1])

    merged, mean = train(kvstore.create("local")), train(kvstore.create("local"), outer_merge="mean")
    assert make_job(2, 2).parallel(train) == [merged] * 2
    assert {key for key in SHAPES if merged[key] == mean[key]} == {"wide", "column", "bias", "scalar", "empty"}


def test_rows_that_a_chunk_holds_in_part_keep_the_mean():
    chunk = 1 + np.random.default_rng(0).standard_normal(4096, "f4")
    merged = chunk.copy()
    flatten_spectra(merged, (1000, 100), 4096)
    np.testing.assert_array_equal(np.flatnonzero(merged != chunk), np.arange(4, 4004))
    whole_rows = chunk[4:4004].reshape(40, 100).copy()
    flatten_rows_and_columns(whole_rows)
    np.testing.assert_array_equal(merged[4:4004], whole_rows.reshape(-1))


@pytest.mark.parametrize("lazy", [True, False])
def test_a_row_sparse_key_keeps_the_mean(lazy):
    store = kvstore.create("local")
    store.set_optimizer("diloco", learning_rate=1, momentum=0, merge="spectral", lazy_update=lazy)
    store.init("table", kvstore.RowSparse.from_dense(np.zeros((2, 2), "f4")))
    store.push("table", kvstore.RowSparse.from_dense(CHANGE))
    np.testing.assert_array_equal(store.pull("table", out=np.empty_like(CHANGE)), -CHANGE)


@pytest.mark.slow
@pytest.mark.parametrize("sync_every", [5, 50])
@pytest.mark.parametrize("source", ["periodic", "saved"])
@pytest.mark.parametrize(("began_with", "step"), [(SPECTRAL, MERGED), ({"outer_momentum": 0}, CHANGE)])
@pytest.mark.costly
def test_a_resumed_job_keeps_its_merge(make_job, tmp_path, sync_every, source, began_with, step):
    """`outer_momentum=0` writes the optimizer that was the default for short rounds before there was a merge."""

    def train(store, rounds, **settings):
        weights = {"w": np.zeros((2, 2), "f4")}
        local = kvstore.LocalSteps(store, weights, sync_every, compression_params=None, **settings)
        if source == "saved" and rounds == 4:
            store.load(tmp_path / "servers")
            local.load_state_dict({"steps": 3 * sync_every, "sent": {}})
            store.pull(weights)
        assert (local.steps > 0) == (rounds == 4)
        while local.steps < sync_every * rounds:
            weights["w"] += CHANGE / sync_every
            local.step(weights)
        if rounds == 3:
            wait_for_snapshot(store)
            store.save(tmp_path / "servers")
        return weights["w"]

    make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=2).parallel(
        lambda store: train(store, 3, **began_with)
    )
    resumed = make_job(2, 2, **({"resume": resume_text(latest_whole(tmp_path))} if source == "periodic" else {}))
    np.testing.assert_allclose(resumed.parallel(lambda store: train(store, 4)), [4 * step] * 2, rtol=0.05)
