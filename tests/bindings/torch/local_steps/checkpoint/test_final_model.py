"""`finish` sends the model to the first machine, and no failure of that reaches the script."""

import copy
import re
import tempfile
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from kvstore.bindings.torch import LocalSteps
from kvstore.checkpoint.mounts import Mount
from kvstore.errors import ParameterError
from kvstore.runtime.resources import FreeMemory
from tests.exported import export, files_in, packs_in
from tests.kvstore.conftest import wait_for_snapshot
from tests.launched import ROOT, Commands

pytestmark = pytest.mark.slow


def trained(store, save=None, **settings):
    """Train a model with a frozen layer, buffers, and a frozen bias that the script changes."""
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    local = LocalSteps(model, 3, store, optimizer=optimizer, ddp=(), **settings)
    if save is not None:
        local.register_export(save)
    for step in range(7):
        model(torch.eye(4) + step + local.replica).square().mean().backward()
        optimizer.step()
        model[0].bias.add_(1)
        local.step()
    local.finish()
    return model, local


def assert_exported(folder, model):
    state = model.state_dict()
    del state["0.weight"]
    torch.testing.assert_close(load_file(folder / "model/trained.safetensors"), dict(state), rtol=0, atol=0)


def registered_files(folder):
    files = files_in(folder / "model")
    del files["trained.safetensors"]
    return files


@pytest.fixture
def job(make_job, tmp_path):
    return make_job(2, 2, min_workers=1, checkpoint_dir=str(tmp_path))


@pytest.mark.parametrize("settings", [{}, {"delay": 1, "fragments": 2}])
def test_a_plain_model_has_all_that_training_has_changed(job, tmp_path, settings):
    _, (model, _) = job.parallel(lambda store: trained(store, **settings))
    assert "load_state_dict" in export(tmp_path)
    assert_exported(tmp_path, model)


def test_one_worker_sends_the_registered_files_once(job, tmp_path):
    folders, large = [], bytes(range(251)) * 20_000

    def save(folder):
        folders.append(Path(folder))
        Path(folder, "inner").mkdir()
        Path(folder, "inner/large").write_bytes(large)
        Path(folder, "empty").touch()

    job.parallel(lambda store: trained(store, save)[1].finish())
    export(tmp_path)
    assert registered_files(tmp_path) == {"inner/large": large, "empty": b""}
    assert [folder.exists() for folder in folders] == [False]


def writing(**contents):
    return lambda folder: [Path(folder, name).write_bytes(data) for name, data in contents.items()]


def random_bytes(size, seed):
    return np.random.default_rng(seed).bytes(size)


def test_a_later_model_replaces_the_blocks_that_have_changed(make_job, tmp_path):
    same, old, newer = (random_bytes(400_000, seed) for seed in range(3))
    _, local = trained(make_job(1, checkpoint_dir=str(tmp_path)).stores[0], writing(same=same))
    [pack] = packs_in(tmp_path)
    (tmp_path / "link").hardlink_to(pack)

    for other in (old, newer):
        local.step()  # so that a floor comes in between
        local.register_export(writing(same=same, other=other))
        local.finish()

    export(tmp_path, strict=True)
    assert registered_files(tmp_path) == {"same": same, "other": newer}
    assert sum(path.stat().st_size for path in packs_in(tmp_path)) == 800_000 and pack.samefile(tmp_path / "link")
    with pytest.raises(ParameterError, match="a function that writes the model"):
        local.register_export("out")


def test_a_large_model_is_stored_in_few_files(make_job, tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.distributed.checkpoint.final_upload.PACK_BYTES", 8 * 2**20)
    large = random_bytes(20 * 2**20 + 5, seed=0)
    trained(make_job(1, checkpoint_dir=str(tmp_path)).stores[0], writing(large=large))
    export(tmp_path, strict=True)
    assert registered_files(tmp_path) == {"large": large}
    assert sorted(path.stat().st_size for path in packs_in(tmp_path)) == [4 * 2**20, 8 * 2**20, 8 * 2**20]
    assert len(list((tmp_path / "gradkv-final").iterdir())) == 6


@pytest.mark.parametrize(("kind", "warns"), [("tmpfs", True), ("ext4", False)])
def test_the_memory_estimate_counts_a_copy_under_tmpdir(make_job, tmp_path, monkeypatch, caplog, kind, warns):
    """A million parameters need 44 MB for the job, and 4 MB for the copy."""
    temporary = Path(tempfile.gettempdir())
    monkeypatch.setattr("kvstore.local_steps.engine.free_memory", lambda: FreeMemory(46e6, True))
    monkeypatch.setattr("kvstore.checkpoint.placement.mount_of", lambda path: Mount(kind * (path == temporary)))
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    LocalSteps(nn.Linear(1000, 1000, bias=False), 4, store, delay=1, optimizer=())
    assert re.findall(r"up to (\d+) MB .* point TMPDIR to a disk", caplog.text) == ["48"] * warns


def full_disk(folder):
    raise OSError("the disk is full")


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_next_worker_sends_if_the_first_cannot(job, tmp_path, is_lost):
    first_save = (lambda folder: job.stores[0].close()) if is_lost else full_disk
    _, (model, _) = job.parallel(lambda store: trained(store, None if store.rank else first_save))
    export(tmp_path)
    assert_exported(tmp_path, model)


@pytest.mark.parametrize(("save", "cause"), [(full_disk, "the disk is full"), (len, "no file was written")])
def test_without_a_saved_model_the_export_has_the_last_round(job, tmp_path, caplog, save, cause):
    _, (model, _) = job.parallel(lambda store: trained(store, save))
    output = export(tmp_path, code=1)
    assert "the weights of the last round" in output and "NOT the verified final model" in output
    assert cause in output and cause in caplog.text
    assert_exported(tmp_path, model)


@pytest.mark.parametrize("dtype", [torch.complex64, torch.float8_e4m3fn, torch.bfloat16, torch.bool])
@pytest.mark.parametrize("is_floor", [False, True])
def test_the_export_has_buffers_of_any_dtype(make_job, tmp_path, dtype, is_floor):
    model = nn.Linear(2, 2)
    model.register_buffer("table", torch.tensor([[0.0, 1.0], [2.0, 3.0]]).to(dtype).T)
    local = LocalSteps(model, 3, make_job(1, checkpoint_dir=str(tmp_path)).stores[0], optimizer=())
    if is_floor:
        local.register_export(full_disk)
    local.finish()
    export(tmp_path, code=int(is_floor))
    table = load_file(tmp_path / "model/trained.safetensors")["table"]
    assert (table.dtype, table.tolist()) == (dtype, model.table.tolist())


def test_an_earlier_model_does_not_pass_for_one_that_the_first_machine_could_not_write(make_job, tmp_path, monkeypatch):
    _, local = trained(make_job(1, checkpoint_dir=str(tmp_path)).stores[0])
    with monkeypatch.context() as patch:
        patch.setattr("kvstore.checkpoint.format.new_draft", full_disk)
        local.step()
        local.finish()
    assert "NOT the verified final model" in export(tmp_path, code=1)


def test_a_first_machine_that_cannot_write_does_not_stop_the_script(job, tmp_path, caplog):
    (tmp_path / "gradkv-final").touch()
    job.parallel(trained)
    assert "the model was not sent to the first machine" in caplog.text
    assert "has no final weights" in export(tmp_path, code=1)


def load_other_weights(model):
    model.load_state_dict({"2.bias": torch.tensor([7.0])}, strict=False)


@pytest.mark.parametrize(("change", "code"), [(load_other_weights, 1), (nn.Module.bfloat16, 0), (nn.Module.double, 0)])
def test_weights_that_change_after_finish_are_reported(make_job, tmp_path, change, code):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    model, local = trained(store)
    change(model)
    local.close()
    store.close()
    assert ("has changed the weights" in export(tmp_path, code=code)) == bool(code)


@pytest.mark.parametrize("is_new_job", [False, True])
def test_one_more_step_outdates_the_final_model(make_job, tmp_path, is_new_job):
    model, local = trained(make_job(1, checkpoint_dir=str(tmp_path)).stores[0])
    if is_new_job:
        local = LocalSteps(nn.Linear(1, 1), 3, make_job(1, checkpoint_dir=str(tmp_path)).stores[0], optimizer=())
    export(tmp_path, strict=True)
    assert_exported(tmp_path, model)

    local.step()
    assert "has since continued training" in export(tmp_path, tmp_path / "outdated", code=1)
    local.finish()
    export(tmp_path, tmp_path / "finished")


def test_registered_weights_do_not_replace_the_final_ones(make_job, tmp_path):
    def save(folder):
        save_file({"2.bias": torch.zeros(1)}, Path(folder, "trained.safetensors"))

    model, _ = trained(make_job(1, checkpoint_dir=str(tmp_path)).stores[0], save)
    assert "in the subfolder registered" in export(tmp_path)
    assert_exported(tmp_path, model)
    assert list(registered_files(tmp_path)) == ["registered/trained.safetensors"]


def test_the_last_checkpoint_has_the_weights_and_buffers_of_its_step(make_job, tmp_path):
    [store] = make_job(1, 2, checkpoint_dir=str(tmp_path), checkpoint_every="1").stores
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    local = LocalSteps(model, 3, store, optimizer=optimizer, ddp=())
    local.register_state(optimizer)
    for step in range(1, 9):
        model(torch.eye(4) + step).square().mean().backward()
        optimizer.step()
        model[0].bias.add_(1)
        local.step()
        wait_for_snapshot(store)
        if step == 6:
            at_checkpoint = copy.deepcopy(model)

    assert "--last-checkpoint" in export(tmp_path, code=1)
    assert "the weights of step 6 " in export(tmp_path, last_checkpoint=True, strict=True)
    assert_exported(tmp_path, at_checkpoint)

    for path in tmp_path.glob("*.worker-0"):
        path.unlink()
    assert "'1.running_mean'" in export(tmp_path, tmp_path / "without", code=1, last_checkpoint=True)


def test_another_finish_sends_the_changed_weights(job, tmp_path):
    def work(store):
        model, local = trained(store)
        load_other_weights(model)
        local.finish()
        store.close()

    job.parallel(work)
    export(tmp_path)
    assert load_file(tmp_path / "model/trained.safetensors")["2.bias"].item() == 7


@pytest.mark.parametrize(
    ("call", "ending"),
    [
        ("len", "The first machine has the model: `gradkv export saved NEW_DIR` writes its files"),
        ("load_other_weights", "Keep any copy that your script has saved, because the script has changed the weights"),
    ],
)
def test_the_closing_line_says_where_the_model_is(tmp_path, preloaded, monkeypatch, call, ending):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(f"from {__name__} import *\nmodel, local = trained('dist_sync')\n{call}(model)")
    with Commands() as commands:
        options = ["-n", 1, "--checkpoint-dir", "saved"]
        output = commands.start_launcher(options, [*preloaded, "train.py"], PYTHONPATH=str(ROOT)).finish()
    assert ending in output.splitlines()[-1].replace(f"{tmp_path}/", "")
