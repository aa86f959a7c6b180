"""Settings come from the environment or keywords, and every wrong one is named with what is allowed."""

import os
import subprocess
import sys

import msgspec
import pytest

from kvstore.config import ENVIRONMENT, REQUIRED, Config, TransportName, checked_level, read_config
from kvstore.errors import ConfigError, ParameterError
from kvstore.shared_types import Role

JOB = {
    "DMLC_PS_ROOT_URI": "127.0.0.1",
    "DMLC_PS_ROOT_PORT": "9000",
    "DMLC_NUM_WORKER": "2",
    "DMLC_NUM_SERVER": "1",
}
SAY = "logging.getLogger('kvstore.x').info('heard'); logging.getLogger('kvstore').debug('not heard');"
CONFIGURE = "logging.basicConfig(format='application: %(message)s');"


def test_every_field_has_its_variable_and_the_reverse() -> None:
    fields = {field.name for field in msgspec.structs.fields(Config)}
    assert set(ENVIRONMENT) == fields
    assert len(set(ENVIRONMENT.values())) == len(fields)
    assert set(REQUIRED) <= fields


def test_texts_of_the_environment_become_values() -> None:
    config = read_config(
        {
            **JOB,
            "DMLC_ROLE": "server",
            "DMLC_SERVER_ID": "0",
            "KVSTORE_INSECURE": "1",
            "KVSTORE_TRANSPORT": "tcp",
            "KVSTORE_HEARTBEAT": "0.25",
            "KVSTORE_PORT": "9000-9010",
            "KVSTORE_CHECKSUM": "true",
        }
    )
    assert (config.role, config.root_port, config.num_workers, config.server_id) == (Role.SERVER, 9000, 2, 0)
    assert (config.insecure, config.checksum, config.transport) == (True, True, TransportName.TCP)
    assert (config.heartbeat, config.port) == (0.25, "9000-9010")


def test_defaults_are_the_documented_ones() -> None:
    config = read_config(JOB)
    assert (config.heartbeat, config.dead_after, config.timeout, config.retry) == (1.0, 30.0, 60.0, 5.0)
    assert (config.chunk_elements, config.insecure, config.transport) == (262_144, False, TransportName.AUTO)


def test_keywords_win_none_and_empty_variables_count_as_not_given() -> None:
    config = read_config({**JOB, "DMLC_INTERFACE": "", "KVSTORE_TIMEOUT": "5"}, num_workers=4, timeout=None)
    assert (config.num_workers, config.interface, config.timeout) == (4, "", 5.0)


def test_missing_settings_are_all_listed_with_variable_keyword_and_launch_command() -> None:
    with pytest.raises(ConfigError) as caught:
        read_config({"DMLC_NUM_WORKER": "2"})
    text = str(caught.value)
    for name in ("root_uri", "root_port", "num_servers"):
        assert ENVIRONMENT[name] in text and f"{name}=" in text
    assert "DMLC_NUM_WORKER" not in text and "gradkv launch -n" in text


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("DMLC_ROLE", "boss"),
        ("DMLC_PS_ROOT_PORT", "http"),
        ("DMLC_PS_ROOT_PORT", "65536"),
        ("DMLC_NUM_WORKER", "-1"),
        ("DMLC_NUM_WORKER", "0"),
        ("DMLC_NUM_SERVER", "0"),
        ("DMLC_NUM_SERVER", "two"),
        ("DMLC_WORKER_ID", "2"),
        ("DMLC_SERVER_ID", "1"),
        ("KVSTORE_INSECURE", "perhaps"),
        ("KVSTORE_TRANSPORT", "udp"),
        ("KVSTORE_HEARTBEAT", "0"),
        ("KVSTORE_HEARTBEAT", "nan"),
        ("KVSTORE_TIMEOUT", "inf"),
        ("KVSTORE_DEAD_AFTER", "inf"),
        ("KVSTORE_DEAD_AFTER", "1.5"),
        ("KVSTORE_CHUNK_ELEMENTS", "100"),
        ("KVSTORE_MESSAGE_BYTES", "1"),
    ],
)
def test_a_wrong_value_is_named_with_its_variable(variable: str, value: str) -> None:
    with pytest.raises(ParameterError, match=variable) as caught:
        read_config({**JOB, variable: value})
    assert value in str(caught.value) and caught.value.allowed


def test_an_unknown_keyword_suggests_the_nearest() -> None:
    with pytest.raises(ParameterError, match="no parameter 'num_worker'; did you mean 'num_workers'"):
        read_config(JOB, num_worker=2)


@pytest.mark.parametrize("name", ["dir", "every"])
def test_a_snapshot_setting_is_refused_with_the_name_to_use(name: str) -> None:
    with pytest.raises(ConfigError, match=f"rename it to KVSTORE_CHECKPOINT_{name.upper()}$"):
        read_config({f"KVSTORE_SNAPSHOT_{name.upper()}": "5"}, ())
    with pytest.raises(ParameterError, match=f"no parameter 'snapshot_{name}'.* checkpoint_{name}"):
        read_config({}, (), **{f"snapshot_{name}": "5"})


def test_the_variables_of_a_kubernetes_service_are_not_refused() -> None:
    injected = {"KVSTORE_SERVICE_HOST": "10.0.0.1", "KVSTORE_SNAPSHOT_SERVICE_PORT": "80"}
    assert read_config(injected, ()) == read_config({}, ())


def test_a_frame_holds_a_chunk_of_the_widest_elements() -> None:
    large = read_config(JOB, chunk_elements=1 << 20)
    assert large.limits.frame > (1 << 20) * 8
    assert read_config(JOB).limits.frame >= 262_144 * 8


def test_a_config_cannot_be_changed() -> None:
    with pytest.raises(AttributeError):
        read_config(JOB).timeout = 1.0  # type: ignore[misc]


def test_the_secret_is_never_shown() -> None:
    secret = "correct horse battery staple"
    config = read_config({**JOB, "KVSTORE_SECRET": secret})
    assert config.secret == secret
    assert secret not in f"{config!r} {config}" and "root_port=9000" in repr(config)
    for wrong in ("hunter2", 20061979):
        with pytest.raises(ParameterError, match="KVSTORE_SECRET") as caught:
            read_config(JOB, secret=wrong)
        assert str(wrong) not in f"{caught.value} {caught.value.facts}"


@pytest.mark.parametrize(
    ("name", "meant"), [("KVSTORE_TIMOUT", "KVSTORE_TIMEOUT"), ("KVSTORE_CKPT_DIR", "KVSTORE_CHECKPOINT_DIR")]
)
def test_a_misspelt_variable_is_refused(name: str, meant: str) -> None:
    with pytest.raises(ConfigError, match=f"{name} is set, but gradkv does not read it: rename .*{meant}"):
        read_config({name: "5"}, ())


def test_the_variables_of_other_programs_are_ignored(caplog: pytest.LogCaptureFixture) -> None:
    names = ("URL", "GOSSIP_C", "SERVICE_HOST", "PORT_9000_TCP_ADDR", "CHECKPOINTS_SERVICE_PORT", "CHECKPOINTS_PORT")
    read_config({f"KVSTORE_{name}": "10" for name in names}, ())
    assert not caplog.records


def written(code: str) -> list[str]:
    """What a worker writes to standard error under KVSTORE_LOG=info."""
    command = [sys.executable, "-c", f"import logging, kvstore; {code}"]
    environment = {**os.environ, "KVSTORE_LOG": "info"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stderr.splitlines()


@pytest.mark.slow
def test_a_worker_writes_from_the_level_on() -> None:
    (line,) = written(f"kvstore.create(); kvstore.create(); {SAY}")
    assert line.endswith("INFO kvstore.x: heard")


@pytest.mark.slow
@pytest.mark.parametrize("order", [CONFIGURE + "kvstore.create();", "kvstore.create();" + CONFIGURE])
def test_an_application_that_configured_logging_writes_alone(order: str) -> None:
    assert written(order + SAY) == ["application: heard"]


@pytest.mark.slow
def test_a_level_that_the_application_chose_stays() -> None:
    assert written("logging.getLogger('kvstore').setLevel('ERROR'); kvstore.create();" + SAY) == []


def test_unknown_levels_are_refused() -> None:
    assert checked_level("Debug") == "DEBUG"
    with pytest.raises(ParameterError, match=r"KVSTORE_LOG.* is 'loud', allowed: debug, info"):
        checked_level("loud")


@pytest.mark.parametrize(
    "proxy", ["socks5://bob:hidden/word@host:1080", "http://bob:hidden@host:80", "bob:hidden@host"]
)
def test_a_malformed_proxy_is_refused_without_showing_its_password(proxy: str) -> None:
    with pytest.raises(ParameterError, match=r"\*\*\*@host.*percent-encoded") as raised:
        read_config(JOB, proxy=proxy)
    assert "hidden" not in str(raised.value)
    assert "hidden" not in repr(read_config(JOB, proxy="socks5://bob:hidden@host:1080"))


@pytest.mark.parametrize(
    ("variables", "settings", "expected"),
    [
        ({}, {}, (60, 1800)),
        ({"KVSTORE_TIMEOUT": "60"}, {}, (60, None)),
        ({}, {"timeout": 5}, (5, None)),
        ({"KVSTORE_TIMEOUT": "5", "KVSTORE_PEER_TIMEOUT": "2h"}, {}, (5, 7200)),
    ],
)
def test_busy_workers_get_half_an_hour_unless_a_timeout_is_set(variables, settings, expected):
    config = read_config(variables, (), **settings)
    assert (config.timeout, config.peer_timeout) == expected


@pytest.mark.slow
def test_busy_workers_get_the_timeout_of_the_process_group(preloaded, tmp_path):
    (tmp_path / "program.py").write_text(
        "import datetime, torch.distributed as dist; from kvstore.config import read_config\n"
        "dist.init_process_group('gloo', store=dist.HashStore(), rank=0, world_size=1, timeout=datetime.timedelta(1))\n"
        "print(read_config({}, ()).peer_timeout, read_config({}, (), timeout=9).peer_timeout)"
    )
    done = subprocess.run([*preloaded, tmp_path / "program.py"], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "86400.0 None"


def test_min_workers_may_be_set_before_a_launcher_has_supplied_the_number_of_workers():
    assert read_config({"KVSTORE_MIN_WORKERS": "2"}, ()).min_workers == 2
    with pytest.raises(ConfigError, match="allowed: 0 to 1, the number of workers"):
        read_config({"KVSTORE_MIN_WORKERS": "2", "DMLC_NUM_WORKER": "1"}, ())


def test_max_workers_alone_does_not_make_a_job_elastic():
    with pytest.raises(ParameterError, match="only `gradkv launch --max-workers` starts an elastic one"):
        read_config(JOB | {"KVSTORE_MAX_WORKERS": "4"})
