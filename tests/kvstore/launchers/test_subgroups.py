"""Creating a subgroup blocks in the process group's store, so rank 0 may begin only once all ranks have come."""

import os
import subprocess

import pytest

pytestmark = pytest.mark.slow

RANK_0_OF_2 = """
import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg
from kvstore.errors import JoinError
from kvstore.launchers.process_group import new_subgroups

dist.init_process_group("fake", store=dist.HashStore(), rank=0, world_size=2)
dist.new_subgroups_by_enumeration = lambda *arguments: print("created") or [None]
try:
    new_subgroups([[0, 1]])
except JoinError as error:
    print(error)
"""


def test_no_subgroup_is_created_before_all_ranks_have_come(preloaded, tmp_path):
    (program := tmp_path / "program.py").write_text(RANK_0_OF_2)
    env = os.environ | {"KVSTORE_TIMEOUT": "0.1"}
    ended = subprocess.run([*preloaded, str(program)], env=env, capture_output=True, text=True, timeout=120, check=True)
    assert ended.stdout.startswith("ranks 1 of the process group did not call new_subgroups"), ended.stdout
