"""Unseeded splits and shuffles of `datasets` in a command of `launch --local-steps`."""

import json
import os
import subprocess
import sys
from importlib.util import find_spec

import numpy as np
import pytest

from tests.server.launch.test_local_steps_flag import W0, plan

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("datasets"), reason="datasets is not installed")]

SCRIPT = """
import json, random
import datasets, numpy as np

data = datasets.Dataset.from_dict({"n": range(100)})
results = {
    "split": data.train_test_split(test_size=0.5)["train"],
    "shuffle": data.shuffle(None),
    "second shuffle": datasets.DatasetDict(train=data).shuffle()["train"],
    "stream": data.to_iterable_dataset().shuffle(),
    "mixture": datasets.interleave_datasets([data, data], [0.5, 0.5]),
    "numpy": [{"n": np.random.random()}],
    "random": [{"n": random.random()}],
    "own seed": data.shuffle(7),
    "own generator": data.shuffle(generator=np.random.default_rng(8)),
}
np.random.seed(42)
results["global seed"] = data.train_test_split(0.5)["train"]
print(json.dumps({name: [row["n"] for row in rows] for name, rows in results.items()}))
"""
SEEDED = {"own seed", "own generator", "global seed"}


def run(options):
    environment = plan(local_steps=options).environment(W0, 1, os.environ) | {"USE_TORCH": "0", "USE_JAX": "0"}
    return json.loads(subprocess.check_output([sys.executable, "-c", SCRIPT], env=environment, timeout=120))


@pytest.fixture(scope="module")
def first():
    return run("{}")


@pytest.mark.parametrize(
    ("options", "equal"),
    [
        ("{}", {"split", "shuffle", "second shuffle", "stream", "mixture"}),
        ('{"share_data":false}', {"split"}),
        ("", set()),
    ],
    ids=["another machine", "unshared data", "without the flag"],
)
def test_only_unseeded_data_becomes_equal(first, options, equal):
    assert {name for name, rows in run(options).items() if rows == first[name]} == SEEDED | equal


def test_the_seeds_count_up_from_the_one_that_checkpoints_rely_on(first):
    expected = [np.random.default_rng(seed).permutation(100).tolist() for seed in (1_610_021_320, 1_610_021_321)]
    assert [first["shuffle"], first["second shuffle"]] == expected


def test_a_split_after_the_trainers_seed_does_not_repeat_the_first(first):
    assert first["split"] != first["global seed"]


def test_a_python_without_gradkv_may_prepare_data(tmp_path):
    (tmp_path / "kvstore.py").write_text("raise ImportError")
    (tmp_path / "datasets").mkdir()
    for name in "__init__.py", "combine.py":
        (tmp_path / "datasets" / name).touch()
    command = [sys.executable, "-c", "import datasets.combine"]
    subprocess.run(command, env=plan().environment(W0, 1, {}), cwd=tmp_path, check=True, timeout=120)
