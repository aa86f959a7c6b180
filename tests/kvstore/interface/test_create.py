"""Names of stores, and what is asked of their settings."""

from __future__ import annotations

import re
import subprocess
import sys
from typing import Any, get_args

import pytest

import kvstore
from kvstore import STORES, joined
from kvstore.errors import ConfigError, NotSupportedError, ParameterError, UnknownNameError
from kvstore.factory import ALIASES, StoreName, store_name


@pytest.mark.parametrize("name", ["local", "device", "LOCAL", "Device"])
def test_local_stores(name: str) -> None:
    with kvstore.create(name) as store:
        assert (store.type, store.rank, store.num_workers) == (name.lower(), 0, 1)


def test_unknown_names_list_the_known_ones_nearest_first() -> None:
    with pytest.raises(UnknownNameError, match=r"'dist-sync'.*closest match first: dist_sync, ") as error:
        kvstore.create("dist-sync")
    assert error.value.name == "dist-sync"
    with pytest.raises(UnknownNameError, match="local"):
        kvstore.create(3)  # type: ignore[call-overload]


def test_missing_settings_are_listed_with_the_launch_command(monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("DMLC_PS_ROOT_URI", "DMLC_PS_ROOT_PORT", "DMLC_NUM_WORKER", "DMLC_NUM_SERVER", "DMLC_ROLE"):
        monkeypatch.delenv(variable, raising=False)
    with pytest.raises(ConfigError) as error:
        kvstore.create("dist_sync", root_uri="127.0.0.1")
    for variable in ("DMLC_PS_ROOT_PORT", "DMLC_NUM_WORKER", "DMLC_NUM_SERVER", "gradkv launch"):
        assert variable in error.value.text
    assert "DMLC_PS_ROOT_URI" not in error.value.text
    with pytest.raises(ConfigError, match="launch -n 2 --gossip") as error:
        kvstore.create("dist_gossip", root_uri="127.0.0.1", c="50")
    assert "DMLC_NUM_SERVER" not in error.value.text


def test_local_stores_take_no_settings_and_servers_no_store() -> None:
    with pytest.raises(ParameterError, match="timeout"):
        kvstore.create("local", timeout=3)
    with pytest.raises(NotSupportedError, match="gradkv server"):
        kvstore.create("dist_sync", role="server", root_uri="h", root_port=1, num_workers=1, num_servers=1)


def test_gossip_settings_are_checked_before_the_job_is_joined() -> None:
    for wrong, named in (
        ({"c": 0}, "KVSTORE_GOSSIP_C"),
        ({"average": True}, "always averages"),
        ({"b_thress": 1}, "did you mean 'b_thres'"),
    ):
        with pytest.raises(ParameterError, match=named):
            kvstore.create("dist_gossip", root_uri="127.0.0.1", root_port=1, num_workers=1, **wrong)


def test_every_store_is_described() -> None:
    assert sorted(kvstore.STORES) == [
        "device", "dist_async", "dist_device_async", "dist_device_sync", "dist_gossip", "dist_sync", "local",
    ]  # fmt: skip


@pytest.mark.slow
def test_the_open_store_of_a_process_is_found_by_its_name(make_job: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    job = make_job(average=True)
    monkeypatch.setattr("kvstore.distributed.store.DistStore", lambda *_: job.stores[0])  # it has joined already
    assert joined("dist_sync") is None
    with kvstore.create("dist_sync", root_uri="h", root_port=1, num_workers=1, num_servers=1) as store:
        assert store.average
        assert joined("DIST_SYNC") is store
        assert joined("dist_async") is None
    assert joined("dist_sync") is None
    assert joined("local") is None


@pytest.mark.parametrize(
    ("alias", "name"),
    [
        ("dist", "dist_sync"), ("dist_sync_device", "dist_device_sync"), ("DIST_async_device", "dist_device_async"),
        ("local_update_cpu", "local"), ("local_allreduce_cpu", "local"), ("local_allreduce_device", "device"),
        ("nccl", "device"),
    ],
)  # fmt: skip
def test_mxnets_other_names_of_stores(alias: str, name: str) -> None:
    assert store_name(alias) == name
    if not name.startswith("dist_"):
        with kvstore.create(alias) as store:
            assert store.type == name


def test_editors_are_offered_every_name() -> None:
    assert {*get_args(StoreName.__value__), "dist_gossip"} == {*STORES, *ALIASES}


UNGUARDED = """
import multiprocessing
import kvstore

kvstore.create("local")
if __name__ == "__main__":
    child = multiprocessing.get_context("{method}").Process(target=print)
    child.start()
    child.join()
else:
    kvstore.create("dist_sync")
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_script_that_multiprocessing_imports_again_does_not_join_the_job(tmp_path, method):
    (script := tmp_path / "train.py").write_text(UNGUARDED.format(method=method))
    ran = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=120, check=False)
    assert re.search(r"ConfigError: multiprocessing imports the script again.*if __name__ == '__main__'", ran.stderr)
