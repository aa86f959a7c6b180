"""`gradkv export` gives the model that the workers had after `finish`."""

import copy
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner

from kvstore.bindings.torch import LocalSteps
from kvstore.server.cli import cli
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]
pytestmark = pytest.mark.slow
transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
load_file = pytest.importorskip("safetensors.torch").load_file

SAVED = Path(__file__).with_name("final_weights_1")


def base(kind="llama", **settings):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(kind, vocab_size=32, num_hidden_layers=1, **sizes, **settings)
    return transformers.AutoModelForCausalLM.from_config(config)


def export(folder, output=None, code=0):
    result = CliRunner().invoke(cli, ["export", str(folder), str(output or folder / "model")])
    assert result.exit_code == code, result.output
    return result.output


def trained(make_job, folder, model, wrap=lambda model: model):
    """Two workers and two servers train two epochs, and finish each."""
    copies = [copy.deepcopy(model) for _ in range(2)]

    def work(store):
        own = copies[store.rank]
        optimizer = torch.optim.AdamW(own.parameters(), lr=0.01)
        local = LocalSteps(wrap(own), 3, store, optimizer=optimizer)
        for step in range(8):
            tokens = torch.arange(8)[None] + step + store.rank
            own(input_ids=tokens, labels=tokens).loss.backward()
            optimizer.step()
            local.step()
            if step % 4 == 3:
                local.finish()

    make_job(2, 2, checkpoint_dir=str(folder), chunk_elements=128).parallel(work)
    assert len(list((folder / "final").iterdir())) == 2
    return copies[1]


def assert_equal(loaded, model):
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("kind", "is_tied", "dtype"),
    [("llama", True, torch.bfloat16), ("gpt_neox", False, torch.float32), ("mixtral", False, torch.float32)],
)
def test_a_whole_model(make_job, tmp_path, kind, is_tied, dtype):
    model = trained(make_job, tmp_path, base(kind, tie_word_embeddings=is_tied).to(dtype))
    export(tmp_path)
    assert_equal(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model"), model)
    assert "is not empty" in export(tmp_path, code=2)


@pytest.mark.parametrize("settings", [{}, {"use_dora": True, "modules_to_save": ["lm_head"]}])
def test_an_adapter_within_another_module(make_job, tmp_path, settings):
    model = peft.get_peft_model(base(), peft.LoraConfig(r=2, lora_alpha=5, **settings))
    model = trained(make_job, tmp_path, model, torch.nn.Sequential)
    export(tmp_path)
    loaded = peft.PeftModel.from_pretrained(base(), tmp_path / "model")
    assert_equal(loaded, model)
    assert loaded.active_peft_config.lora_alpha == 5


def test_a_model_with_frozen_layers_gets_no_files_that_would_load_wrongly(make_job, tmp_path):
    model = base()
    model.lm_head.requires_grad_(False)
    model = trained(make_job, tmp_path, model)
    assert "'lm_head.weight' is not trained" in export(tmp_path)
    [file], loaded = (tmp_path / "model").iterdir(), base()
    loaded.load_state_dict(load_file(file), strict=False)
    assert_equal(loaded, model)


def test_an_unfinished_job_is_refused(tmp_path):
    (tmp_path / "round-7.0123abcd.server-0-of-1").touch()
    assert "it resumes from round 7" in export(tmp_path, code=1)
    (tmp_path / "takeover-0123abcd").mkdir()
    assert f"pass {tmp_path}/takeover-0123abcd" in export(tmp_path, code=1)
    assert not (tmp_path / "model").exists()


@pytest.mark.parametrize("folder", [SAVED, SAVED / "final"])
def test_version_1_of_the_format(tmp_path, folder):
    export(folder, tmp_path)
    assert load_file(tmp_path / "adapter_model.safetensors")["lora_A.weight"].tolist() == [[0, 1], [2, 3]]
    assert (tmp_path / "adapter_config.json").read_text() == '{"r": 2}'
