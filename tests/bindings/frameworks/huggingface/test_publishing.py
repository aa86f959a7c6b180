"""Only worker 0 publishes, to a mock of the Hub, and each worker's run has a name of its own."""

import base64
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec

import pytest

from tests.launched import TIMINGS, Commands, finish_all

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("transformers"), reason="pip install '.[huggingface]' in a clone"),
]

SCRIPT = """
import os, sys, time, torch, transformers

class Tracker(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **others):
        print(f"run <{args.run_name}>")

model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=64, n_embd=8, n_layer=1, n_head=1))
data = [{"input_ids": row, "labels": row} for row in torch.arange(64).unfold(0, 8, 1)]
args = transformers.TrainingArguments(
    sys.argv[1], max_steps=4, save_steps=2, use_cpu=True, run_name="trial",
    push_to_hub=True, hub_model_id="me/model", hub_always_push=True,
)
trainer = transformers.Trainer(model, args, train_dataset=data, callbacks=[Tracker])
while os.environ["DMLC_WORKER_ID"] == "0" and not os.path.exists(sys.argv[1] + ".go"):
    time.sleep(0.05)
trainer.train()
trainer.push_to_hub()
"""


class Hub(BaseHTTPRequestHandler):
    def do_POST(self):
        body, url = self.rfile.read(int(self.headers["Content-Length"])), f"{self.server.url}/me/model"
        self.server.tokens.add(self.headers["Authorization"])
        answer = {"url": url, "commitUrl": f"{url}/commit/0", "commitOid": "0"}
        if "/preupload/" in self.path:
            mode = {"uploadMode": "regular", "shouldIgnore": False}
            answer = {"files": [file | mode for file in json.loads(body)["files"]]}
        elif "/commit/" in self.path:
            header, *files = (json.loads(line)["value"] for line in body.splitlines())
            self.server.commits.append(header["summary"])
            self.server.files |= {file["path"]: base64.b64decode(file["content"]) for file in files}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


@pytest.fixture
def hub():
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.tokens, server.commits, server.files = set(), [], {}
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.mark.gate
def test_an_unchanged_command_publishes_once(hub, forked_trainers, tmp_path):
    variables = {"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "home"), "no_proxy": "127.0.0.1"}
    variables |= {"HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    command = [sys.executable, "-c", SCRIPT, tmp_path / "out"]
    with Commands() as commands:
        commands.LIMIT = 240
        options = ["--local-steps", "-n", "2", "--remote-workers", "1", "--host", "127.0.0.1"]
        first = commands.start_launcher(options, command, HF_TOKEN="mock", **variables, **TIMINGS)
        other = commands.start_joiner(first.token, command, HF_TOKEN="", **variables)
        other.expect("attached LocalStepsCallback")
        (tmp_path / "out.go").touch()
        finish_all([first, other])
    # The joiner's Trainer was ready first, and yet the first machine has the directory.
    folders = {str(path.parent.relative_to(tmp_path)) for path in tmp_path.glob("out/**/local_steps.1.*")}
    assert folders == {"out/_worker-1/checkpoint-2", "out/_worker-1/checkpoint-4"}
    assert "saves to" in other.printed and "saves to" not in first.printed
    assert hub.tokens == {"Bearer mock"}
    assert hub.commits == ["Training in progress, step 2", "Training in progress, step 4", "End of training"]
    assert not any("/" in path for path in hub.files), "the other worker's directory was uploaded"
    saved = [path for path in tmp_path.glob("out/**/model.safetensors") if "checkpoint" not in path.parent.name]
    assert [path.read_bytes() for path in saved] == [hub.files["model.safetensors"]] * 2
    assert "run <trial>" in first.printed and "run <trial-worker-1>" in other.printed


def test_a_script_with_a_callback_only_saves_on_another_worker(tmp_path, monkeypatch):
    import torch
    import transformers

    from kvstore.bindings.huggingface import CompressionCallback

    monkeypatch.setenv("DMLC_WORKER_ID", "2")
    monkeypatch.setattr(transformers.Trainer, "init_hf_repo", lambda *args, **kwargs: pytest.fail("it publishes"))
    args, callback = transformers.TrainingArguments(str(tmp_path / "out"), use_cpu=True), CompressionCallback()
    trainer = transformers.Trainer(torch.nn.Linear(1, 1), args)
    callback.attach(trainer)
    callback.attach(trainer)
    trainer.push_to_hub()
    assert (tmp_path / "out/model.safetensors").exists() and args.run_name == "out-worker-2"
