"""`gradkv export` reads each version of the final model, and fails if the result is not the verified final one."""

import shutil
import zlib
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from kvstore.checkpoint.final import latest_model, write_manifest
from tests.exported import export

HERE = Path(__file__).parent
WEIGHT = [[0, 1], [2, 3]]


@pytest.fixture
def saved(tmp_path):
    return shutil.copytree(HERE / "final_weights_2", tmp_path / "saved")


@pytest.mark.parametrize("folder", ["1", "1/final", "2", "2/final", "2/gradkv-final", "3", "3_floor", "4"])
def test_each_version_of_the_format(tmp_path, folder):
    output = export(HERE / f"final_weights_{folder}", tmp_path, code=int(folder.endswith("floor")))
    assert load_file(tmp_path / "adapter_model.safetensors")["lora_A.weight"].tolist() == WEIGHT
    assert (tmp_path / "adapter_config.json").read_text() == '{"r": 2}'
    assert ("no best model" in output) == folder.startswith("1")
    assert ("the weights of the last round" in output) == ("NOT the verified" in output) == folder.endswith("floor")
    assert "is not empty" in export(HERE / f"final_weights_{folder}", tmp_path, code=2)


@pytest.mark.parametrize("folder", ["1", "2", "3", "4"])
def test_strict_demands_the_tokenizer(tmp_path, folder):
    assert "It has no tokenizer" in export(HERE / f"final_weights_{folder}", tmp_path, code=1, strict=True)
    assert (tmp_path / "adapter_model.safetensors").exists()


def test_files_of_version_3_that_lack_a_trained_tensor_are_refused(tmp_path):
    saved = shutil.copytree(HERE / "final_weights_3", tmp_path / "saved")
    final, manifest = latest_model(saved / "gradkv-final")
    manifest.files = [file for file in manifest.files if file.path != "adapter_model.safetensors"]
    write_manifest(final, manifest)
    assert "do not have the trained values of 'w'" in export(saved, code=1)
    assert load_file(saved / "model/trained.safetensors")["w"].tolist() == WEIGHT


def test_the_last_checkpoint_with_version_1_of_the_layout(tmp_path):
    assert "the weights of step 2 " in export(HERE / "model_layout_1", tmp_path, last_checkpoint=True)
    assert load_file(tmp_path / "adapter_model.safetensors")["lora_A.weight"].tolist() == WEIGHT
    assert (tmp_path / "adapter_config.json").read_text() == '{"r": 2}'


def test_the_last_checkpoint_without_a_layout(tmp_path):
    saved = shutil.copytree(HERE / "model_layout_1", tmp_path / "saved", ignore=shutil.ignore_patterns("gradkv-final"))
    assert "load_state_dict" in export(saved, last_checkpoint=True)
    assert {name: one.tolist() for name, one in load_file(saved / "model/trained.safetensors").items()} == {"w": WEIGHT}


def test_version_1_without_its_buffers_says_so(tmp_path):
    output = export(HERE / "final_weights_1_incomplete", tmp_path, code=1)
    assert "because it lacks 'norm.running_mean'" in output
    assert [path.name for path in tmp_path.iterdir()] == ["trained.safetensors"]


@pytest.mark.parametrize(
    ("pattern", "content", "cause"),
    [
        ("block-*", None, "No such file"),
        ("block-*", b"other", "are damaged"),
        ("*.manifest", None, "no worker has finished sending"),
        ("*.manifest", b"other", "cannot be read"),
        ("*.manifest", zlib.compress(b'{"version": 5}'), "version"),
    ],
)
def test_a_damaged_folder_gives_only_the_trained_tensors(saved, pattern, content, cause):
    for path in saved.glob(f"*/{pattern}"):
        path.unlink() if content is None else path.write_bytes(content)
    assert cause in export(saved, code=1)
    assert load_file(saved / "model/trained.safetensors")["w"].tolist() == WEIGHT


@pytest.mark.parametrize("name", ["../outside", "inner/../../outside", "{saved}/outside"])
def test_no_file_is_written_outside_of_the_output(saved, name):
    _, manifest = latest_model(saved / "gradkv-final")
    manifest.files[0].path = name.format(saved=saved)
    next(saved.glob("*/*.manifest")).write_bytes(manifest.encode())
    assert "cannot be read" in export(saved, code=1)
    assert not (saved / "outside").exists()


@pytest.mark.parametrize("content", [None, b"other"])
def test_a_damaged_pack_gives_only_the_trained_tensors(tmp_path, content):
    saved = shutil.copytree(HERE / "final_weights_3", tmp_path / "saved")
    [pack] = saved.glob("*/pack-*")
    pack.unlink() if content is None else pack.write_bytes(content)
    assert "only the trained tensors" in export(saved, code=1)


def test_a_manifest_that_was_cut_short_leaves_the_floor(tmp_path):
    """On a bucket, a file has its name from the start."""
    saved = shutil.copytree(HERE / "final_weights_3_floor", tmp_path / "saved")
    [floor] = saved.glob("*/*.manifest-1")
    floor.with_suffix(".manifest-2").write_bytes(floor.read_bytes()[:20])
    assert "the weights of the last round" in export(saved, code=1)


def test_a_manifest_that_was_cut_short_may_have_outdated_the_final_files(tmp_path):
    saved = shutil.copytree(HERE / "final_weights_4", tmp_path / "saved")
    [intact] = saved.glob("*/*.manifest-*")
    intact.with_suffix(".manifest-9").write_bytes(intact.read_bytes()[:20])
    assert "cannot be read" in export(saved, code=1)


def test_a_job_replaces_the_folder_of_an_earlier_release(saved):
    new = HERE / "final_weights_3/gradkv-final"
    final, manifest = latest_model(new)
    for path in [final.part(0), *new.glob("pack-*")]:
        shutil.copy(path, saved / "gradkv-final")
    write_manifest(final._replace(folder=saved / "gradkv-final"), manifest)
    assert {path.name[:5] for path in (saved / "gradkv-final").iterdir()} == {"pack-", "round"}
    assert len(list((saved / "gradkv-final").iterdir())) == 3
    export(saved)


def test_a_model_that_training_has_outdated_is_written_with_an_error(saved):
    (saved / "round-7.0123abcd.server-0-of-1").touch()
    assert "continued to round 7" in export(saved, code=1)
    assert (saved / "model/adapter_model.safetensors").exists()


def test_an_unfinished_job_is_refused(tmp_path):
    assert "does not exist" in export(tmp_path / "typo", code=2)
    (tmp_path / "round-7.0123abcd.server-0-of-1").touch()
    output = export(tmp_path, code=1)
    assert "run its `launch` command again" in output and "add --last-checkpoint" in output
    (tmp_path / "takeover-0123abcd").mkdir()
    assert f"pass {tmp_path}/takeover-0123abcd" in export(tmp_path, code=1)
    assert not (tmp_path / "model").exists()
