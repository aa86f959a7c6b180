"""Every example runs as its first lines say, in a small size, and learns something."""

from __future__ import annotations

import json
import re
import subprocess
from importlib.util import find_spec
from pathlib import Path
from pydoc_data.topics import topics

import click
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from tests.launched import ROOT, run, run_program

pytestmark = pytest.mark.slow

EXAMPLES = sorted(path.name for path in (ROOT / "scripts" / "examples").iterdir() if path.suffix == ".py")
EXAMPLES.remove("cupy_store.py")  # it needs CuPy, so tests/cuda/test_cupy_jobs.py runs it
SMALL = {
    "lstm.py": ["--epochs", "2", "--warm", "1", "--steps", "4"],
    "transformer.py": ["25", "32"],
    "word_embeddings.py": ["60"],
    "lora.py": ["10", "tiny"],
    "finetune.py": ["book.txt", "--model", "tiny", "--steps", "10", "--lr", "0.01"],
}
FINETUNE = ROOT / "scripts" / "examples" / "finetune.py"
PRETRAINED = "EleutherAI/pythia-14m"
BOOK = "\n".join(topics.values())[:60_000]


def write_language_model(folder: Path) -> None:
    """Write a GPT-2 of one layer, whose tokens are bytes, as Hugging Face's `from_pretrained` reads it."""
    width, text = 32, 384
    config = {"model_type": "gpt2", "vocab_size": text, "n_positions": 64, "n_embd": width, "n_layer": 1, "n_head": 2}
    shapes: dict[str, tuple[int, ...]] = {"wte.weight": (text, width), "wpe.weight": (64, width)}
    layers = {"attn.c_attn": (1, 3), "attn.c_proj": (1, 1), "mlp.c_fc": (1, 4), "mlp.c_proj": (4, 1)}
    for name, (inputs, outputs) in layers.items():
        shapes |= {f"h.0.{name}.weight": (inputs * width, outputs * width), f"h.0.{name}.bias": (outputs * width,)}
    generator = np.random.default_rng(0)
    weights = {name: generator.normal(0, 0.3, shape).astype(np.float32) for name, shape in shapes.items()}
    for name in ("h.0.ln_1", "h.0.ln_2", "ln_f"):
        weights |= {f"{name}.weight": np.ones(width, np.float32), f"{name}.bias": np.zeros(width, np.float32)}
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "ByT5Tokenizer"}')
    save_file(weights, folder / "model.safetensors", {"format": "pt"})


def need_hugging_face() -> None:
    if not find_spec("peft"):  # to import it here would cost more than the example
        pytest.skip("Hugging Face's peft is not installed: pip install '.[huggingface]' in a clone")


def held_out_losses(output: str) -> list[float]:
    return [float(loss) for loss in re.findall(r"held-out loss (\d+\.\d+)", output)]


@pytest.mark.parametrize("name", EXAMPLES)
def test_example(name: str, preloaded: list[str], tmp_path: Path) -> None:
    path = ROOT / "scripts" / "examples" / name
    text = path.read_text()
    job = ["--gossip", "-n", "2"] if name == "gossip.py" else ["-n", "2", "-s", "2"]
    line = "torchrun --nproc-per-node 2" if name == "lora.py" else f"gradkv launch {' '.join(job)} -- python"
    assert f"\n{line} scripts/examples/{name}" in text
    if "transformers" in text:
        need_hugging_face()
        write_language_model(tmp_path / "tiny")
        (tmp_path / "book.txt").write_text(BOOK)
    variables = {"KVSTORE_ALLOW_SAME_BATCHES": "0", "KVSTORE_LOG": "info"}  # at that level, each line names its own
    output = run_program(f"{line} train.py", path, preloaded, *SMALL.get(name, ["4"]), folder=tmp_path, **variables)
    warnings = re.findall(r" WARNING kvstore.*", output)
    assert [text for text in warnings if not re.search("has waited|has not started", text)] == []  # on a busy machine
    if name == "lora.py":
        before, after = re.findall(r"loss (\d\.\d+) before, (\d\.\d+) after", output)[0]
        assert float(after) < float(before) - 0.02
    elif name == "finetune.py":
        before, after = held_out_losses(output)
        assert after < before - 1
        old, new = (load_file(tmp_path / folder / "model.safetensors") for folder in ("tiny", "finetuned"))
        # Ten steps of Adam move a weight by up to the sum of their learning rates, which auto_scale raises for the two
        # machines. The merge bounds the norm of that change, but not its largest element.
        change = new["transformer.wte.weight"] - old["wte.weight"]
        assert 0.01 < np.sqrt(np.mean(change**2)) < 0.063 * 2**0.25
        assert (tmp_path / "finetuned" / "tokenizer_config.json").exists()
        speed, share, sent = re.findall(r"([\d,]+) tokens/s, computing (\d+)% of the time, ([\d.]+) MB sent", output)[0]
        assert int(speed.replace(",", "")) > 0 and 0 < int(share) <= 100
        assert float(sent) < sum(weight.nbytes for weight in new.values()) / 1e6
    elif name == "transformer.py":
        assert float(re.findall(r"step 25: loss (\d\.\d+)", output)[0]) < 4  # log(256) is what a guess costs
    elif name == "word_embeddings.py":
        before, after = held_out_losses(output)
        assert after < before - 0.05
        alone = run(*preloaded[1:], str(path), *SMALL[name], "local")
        assert held_out_losses(alone) == pytest.approx([before, after], abs=2e-4)
    elif name == "lstm.py":
        first, second = re.findall(r"loss (\d\.\d+)", output)
        assert float(second) < float(first) < 4.8  # log(128) is what a guess costs
    else:
        assert float(re.findall(r"accuracy (0\.\d+)", output)[0]) > 0.7


def test_finetune_improves_a_pretrained_model_under_torchrun(preloaded: list[str], tmp_path: Path) -> None:
    need_hugging_face()
    import huggingface_hub

    try:
        huggingface_hub.snapshot_download(PRETRAINED, allow_patterns=["*.json", "*.safetensors"])
    except huggingface_hub.errors.LocalEntryNotFoundError as error:  # neither cached nor reachable
        pytest.skip(f"{PRETRAINED} cannot be downloaded: {error}")
    (tmp_path / "book.txt").write_text(BOOK)
    line = "torchrun --nproc-per-node 2 train.py"
    arguments = ["book.txt", "--steps", "6", "--sync-every", "6"]
    output = run_program(line, FINETUNE, preloaded, *arguments, folder=tmp_path)
    before, after = held_out_losses(output)
    assert after < before - 0.05 < 5  # an untrained model has a loss of 10.8


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["missing.txt"], "'missing.txt': No such file"),
        (["short.txt", "--encoding", "utf-16-le"], "too short: 6 tokens, at least 8192 needed"),
    ],
)
def test_finetune_refuses_bad_input(arguments: list[str], message: str, preloaded: list[str], tmp_path: Path) -> None:
    need_hugging_face()
    write_language_model(tmp_path / "tiny")
    (tmp_path / "short.txt").write_text("Short", "utf-16-le")
    command = [*preloaded, str(FINETUNE), *arguments, "--model", "tiny"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert ended.returncode == 2 and message in ended.stderr, ended.stderr
    assert not (tmp_path / "finetuned").exists()


def test_finetune_reads_a_text_rightly_or_names_its_encoding() -> None:
    need_hugging_face()
    from scripts.examples.finetune import decode

    text = "“Café” for 5 €\nnaïve\n"
    assert decode(text.encode()) == decode(text.encode("cp1252"), "cp1252") == text
    for encoding in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"):
        assert decode(f"\ufeff{text}".replace("\n", "\r\n").encode(encoding)) == text
    for content, encoding in [(text, "cp1252"), (text, "utf-16-le"), ("ASCII", "utf-16-le")]:
        with pytest.raises(click.UsageError, match=f"--encoding, such as {encoding}"):
            decode(content.encode(encoding))
    with pytest.raises(click.UsageError, match="unknown encoding: windows"):
        decode(b"text", "windows")


def test_every_binding_trains_as_well_as_one_process(preloaded: list[str]) -> None:
    """Uncompressed, the weights are the same; compressed, the accuracy is within 2 points."""
    options = ["--seeds", "5", "--epochs", "20", *(f"--python={word}" for word in preloaded)]
    output = run(*preloaded[1:], "scripts/accuracy/torch_bindings.py", *options, timeout=3000, kernels="auto")
    assert "too far from one process: none" in output
    assert len(re.findall(r"^\| ", output, re.MULTILINE)) == 6
