"""The files of every release load with the same bits, and training continues as it did in that release.

Each folder of `releases/` was written by the release it is named after, through `scripts/tools/write_old_files.py`.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.config import Config
from kvstore.errors import CheckpointError
from kvstore.server.gossip.coordinator import Coordinator
from kvstore.server.gossip.journal import read_journal
from scripts.tools.write_old_files import LAST, OPTIMIZERS, SAVED, SHAPE, set_up, train

RELEASES = sorted((Path(__file__).parent / "releases").iterdir())
each_release = pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)


def expected(release, name):
    return json.loads((release / "expected.json").read_text())[name]


def check_training(store, keys, values):
    assert train(store, keys, SAVED, SAVED) == values["saved"]
    np.testing.assert_allclose(train(store, keys, SAVED, LAST), values["last"], rtol=0, atol=1e-5)


@each_release
@pytest.mark.parametrize("name", [*OPTIMIZERS, "device"])
def test_checkpoint_of_one_process(release, name):
    compressed = name == "device"
    with kvstore.create("device" if compressed else "local") as store:
        keys = set_up(store, None, compressed)
        store.load(release / ("device.ckpt" if compressed else f"local/{name}.ckpt"))
        check_training(store, keys, expected(release, name))


@each_release
def test_optimizer_states(release):
    values = expected(release, "adam")
    with kvstore.create("local") as store:
        store.init("w", np.array(values["saved"], np.float32).reshape(SHAPE))
        store.load_optimizer_states(release / "local" / "adam.states")
        check_training(store, ["w"], values)


@pytest.mark.slow
@each_release
def test_checkpoint_of_a_job(release, make_job):
    def resume(store):
        keys = set_up(store, None, compressed=True)
        store.load(release / "job.ckpt")
        check_training(store, keys, expected(release, "job"))

    make_job(2, 1).parallel(resume)


@pytest.mark.slow
@pytest.mark.parametrize("release", [path for path in RELEASES if path.name != "b61c7b0"], ids=lambda path: path.name)
def test_snapshot_of_a_job(release, make_job, tmp_path):
    def resume(store):
        keys = set_up(store, "adam", compressed=True)
        assert store.round == SAVED
        values = expected(release, "job")
        assert train(store, keys, SAVED, SAVED) == values["saved"]
        for key, found, last in zip(keys, train(store, keys, SAVED, LAST), values["last"], strict=True):
            if key != "ef21":  # a snapshot does not hold its sums, so it starts again from zero
                np.testing.assert_allclose(found, last, rtol=0, atol=1e-5, err_msg=key)

    folder = shutil.copytree(release / "snapshot", tmp_path / "snapshot")
    make_job(2, 1, resume=resume_text(latest_whole(folder))).parallel(resume)


@each_release
def test_gossip_journal(release):
    written = json.loads((release / "journal.json").read_text())
    journal = read_journal(release / "journal.json", written["job"])
    coordinator = Coordinator(Config(num_workers=2, num_servers=0), journal.job)
    coordinator.resume(journal, 0.0)
    resumed = msgspec.to_builtins(coordinator.journal())
    for name in ("job", "settings", "schema", "round", "ranks", "final"):
        assert resumed[name] == written[name]
    for now, then in zip(resumed["workers"], written["workers"], strict=True):
        assert now["wanted_rank"] == then.get("register", {}).get("rank", then.get("wanted_rank"))
        then = {**then, **then.get("register", {}), "rank": then["rank"]}
        assert (now["rank"], now["schema"]) == (then["rank"], then["schema"])
        assert all(now[name] == then[name] for name in ("endpoint", "host", "pid"))


@each_release
def test_a_damaged_journal_is_refused(release, tmp_path):
    (tmp_path / "journal").write_text((release / "journal.json").read_text().replace('"pid"', '"pit"'))
    with pytest.raises(CheckpointError, match="is not a valid gossip journal"):
        read_journal(tmp_path / "journal")
