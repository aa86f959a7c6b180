"""Which secret a launch gives its job, and what it stores with the checkpoints."""

import os

import pytest
from click.testing import CliRunner

from kvstore.server.cli import cli
from kvstore.server.launch.remote import stored_secret

RESUMABLE = "--remote-workers 1 --host 127.0.0.1:9091 --checkpoint-dir saved"
VERSION_1 = "gradkv join secret 1\nAAAAAAAAAA-_AAAAAAAAAA\n"


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """Return the secret and the messages of a launch whose job ends with `code`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KVSTORE_SECRET", raising=False)

    def launch(options=RESUMABLE, code=137, **variables):
        plans = []
        monkeypatch.setattr("kvstore.server.launch.supervisor.supervise", lambda plan, **_: plans.append(plan) or code)
        monkeypatch.setattr("kvstore.server.launch.launch._latest_round", lambda directory: 0)
        result = CliRunner().invoke(cli, ["launch", "-n", "2", *options.split(), "--", "true"], env=variables)
        assert result.exit_code == code, result.output
        return plans[0].env.get("KVSTORE_SECRET"), result.stderr

    return launch


@pytest.fixture
def file(tmp_path):
    (tmp_path / "saved").mkdir()
    path = tmp_path / "saved/join-secret"
    path.write_text(VERSION_1)
    path.chmod(0o600)
    return path


def test_the_secret_lasts_until_the_job_has_finished(launch):
    first, resumed, finished, next_job = (launch(code=code)[0] for code in (137, 130, 0, 0))
    assert first == resumed == finished != next_job


def test_a_file_of_version_1_is_read_also_with_resume(launch, file):
    assert launch(RESUMABLE.replace("--checkpoint-dir", "--resume"))[0] == VERSION_1.split()[-1]


@pytest.mark.parametrize(
    ("options", "variables"),
    [
        (RESUMABLE, {"KVSTORE_SECRET": "the user's own, which is long enough"}),
        (f"{RESUMABLE} --insecure", {}),
        (RESUMABLE.replace(":9091", ""), {}),
        (RESUMABLE.replace("--remote-workers 1", ""), {}),
        (RESUMABLE.replace("--checkpoint-dir", "--resume"), {}),
    ],
    ids=["given secret", "no secret", "any port", "no remote workers", "nothing to resume"],
)
def test_nothing_is_stored_that_no_join_could_use(launch, tmp_path, options, variables):
    launch(options, **variables)
    assert list(tmp_path.rglob("*")) == ([] if "--resume" in options else [tmp_path / "saved"])


@pytest.mark.parametrize("fault", ["readable", "foreign", "empty", "link"])
def test_a_secret_that_others_may_know_or_that_is_damaged_is_replaced(launch, file, tmp_path, monkeypatch, fault):
    with monkeypatch.context() as patch:
        if fault == "readable":
            file.chmod(0o640)
        elif fault == "foreign":
            patch.setattr(os, "geteuid", iter([os.geteuid() + 1, os.geteuid()]).__next__)
        elif fault == "empty":
            file.write_text("")
        else:
            file.symlink_to(file.rename(tmp_path / "target"))
        secret, said = launch()
    assert secret not in VERSION_1 and "The job gets a new token" in said
    assert launch()[0] == secret and file.lstat().st_mode & 0o777 == 0o600


def test_a_file_system_without_permissions_gets_no_secret(launch, tmp_path, monkeypatch):
    monkeypatch.setattr(stored_secret, "_is_private", lambda descriptor: False)
    secret, said = launch()
    assert secret and "cannot restrict a file to its owner. Set KVSTORE_SECRET" in said
    assert not list((tmp_path / "saved").iterdir())


def test_a_stopped_job_without_a_checkpoint_of_its_own_starts_again_from_what_it_resumed(launch):
    _, messages = launch(f"{RESUMABLE} --resume old", code=143)
    assert messages.endswith("saved has no checkpoint yet: the same command starts the job again from old\n")
