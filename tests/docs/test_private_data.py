"""The commands of docs/how_to/huggingface.md train one model at two sites that keep their data."""

import json
from importlib.util import find_spec

import pytest

from tests.docs.printed_job import run_printed_job

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("transformers"), reason="pip install '.[huggingface]' in a clone"),
]

# Each site pulls one of the two weights upwards, so their final values show how much each site counts.
SCRIPT = """
import json, pathlib, torch, transformers

site, rows, batch_size = json.loads(pathlib.Path("site.json").read_text())
read = []

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(2))

    def forward(self, row):
        read.extend(row.tolist())
        return {"loss": -self.weight[site]}

model = Model()
args = transformers.TrainingArguments(
    "out", max_steps=24, learning_rate=0.01, per_device_train_batch_size=batch_size, use_cpu=True
)
transformers.Trainer(model, args, train_dataset=[{"row": row} for row in rows]).train()
pathlib.Path("result.json").write_text(json.dumps({"read": sorted(read), "weights": model.weight.tolist()}))
"""


def test_a_small_slow_site_repeats_its_data_and_counts_as_much_as_a_large_one(forked_trainers, tmp_path):
    many, few = [*range(96)], [*range(100, 108)]
    folders = tmp_path / "large", tmp_path / "small"
    for folder, site in zip(folders, [(0, many, 4), (1, few, 2)], strict=True):
        folder.mkdir()
        (folder / "train.py").write_text(SCRIPT)
        (folder / "site.json").write_text(json.dumps(site))
    timings = '{"step": [0.5, 1], "exchange": 1}'
    run_printed_job("huggingface.md", "Sites with private data", folders, KVSTORE_TIMINGS=timings)
    large, small = (json.loads((folder / "result.json").read_text()) for folder in folders)
    assert (large["read"], small["read"]) == (many, sorted(6 * few))
    assert large["weights"] == small["weights"]
    assert large["weights"][0] == large["weights"][1] > 0
