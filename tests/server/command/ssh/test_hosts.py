"""Host lists, hostfiles, and which rank runs where."""

import re
import socket
from collections import Counter

import pytest
from click.testing import CliRunner

from kvstore.errors import ConfigError
from kvstore.server.cli import cli
from kvstore.server.launch.ssh.hosts import (
    Host,
    HostPlacement,
    HostSlot,
    is_this_machine,
    parse_hosts,
    place,
    read_hostfile,
)


@pytest.mark.parametrize(
    ("text", "host", "destination"),
    [
        ("gpu_box-1.example", Host("gpu_box-1.example"), "gpu_box-1.example"),
        ("me@a:4", Host("a", "me", 4), "me@a"),
        ("me@corp.example@a", Host("a", "me@corp.example"), "me@corp.example@a"),
        (" a \t slots = 2 ", Host("a", "", 2), "a"),
        ("me@[2001:db8::7]:2", Host("2001:db8::7", "me", 2), "me@2001:db8::7"),
        ("[fe80::1%eth0] slots=3", Host("fe80::1%eth0", "", 3), "fe80::1%eth0"),
    ],
)
def test_forms_of_a_host(text, host, destination):
    assert parse_hosts(text) == [host]
    assert host.destination == destination


@pytest.mark.parametrize(
    "text",
    ["-v", "me@-v", "-l@a", "a b", "a;b", "a$b", "a:", "a:x", "a:-1", "a:0", "a:2 slots=2", "::1", "@a", "a\nb", ","],
)
def test_a_malformed_host_is_refused_by_name(text):
    with pytest.raises(ConfigError) as error:
        parse_hosts(text)
    assert repr(text) in str(error.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_hostfile_is_read_as_editors_save_it(tmp_path, encoding, newline):
    lines = ["a slots=2", "# Büro", "", " \t", "b:3# fast", "\tme@c "]
    (tmp_path / "hosts").write_bytes(newline.join(lines).encode(encoding))
    assert read_hostfile(str(tmp_path / "hosts")) == [Host("a", "", 2), Host("b", "", 3), Host("c", "me")]


@pytest.mark.parametrize(
    ("text", "error"), [("a\n\nb cpus=2\n", "hosts, line 3: 'b cpus=2'"), ("# a\n", "names no host"), (None, "No such")]
)
def test_a_bad_hostfile_is_refused(tmp_path, text, error):
    if text is not None:
        (tmp_path / "hosts").write_text(text)
    with pytest.raises(ConfigError, match=error):
        read_hostfile(str(tmp_path / "hosts"))


@pytest.mark.parametrize(
    ("hosts", "workers", "ranks", "unused"),
    [
        ("a,b", None, "ab", ()),
        ("a,b", 5, "aaabb", ()),
        ("a,b,c", 2, "ab", ("c",)),
        ("a:2,b", None, "aab", ()),
        ("a:2,b:2,c:2", 3, "aab", ("c",)),
        ("a,b,a", None, "aab", ()),
        ("a,localhost:2", None, "..a", ()),
        ("localhost", 2, "..", ()),
    ],
)
def test_ranks_follow_the_hosts_with_this_machine_first(hosts, workers, ranks, unused):
    remote = [HostSlot(name, rank, ranks[:rank].count(name), ranks.count(name)) for rank, name in enumerate(ranks)]
    expected = HostPlacement(len(ranks), tuple(slot for slot in remote if slot.destination != "."), unused)
    assert place(parse_hosts(hosts), workers) == expected


def test_only_this_machine_without_a_user_needs_no_ssh():
    local = ["localhost", "127.0.0.1", socket.gethostname().upper()]
    hosts = parse_hosts(",".join([*local, "me@localhost", "an-alias", "203.0.113.7"]))
    assert [host.name for host in hosts if is_this_machine(host)] == local


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("", "number of workers with -n"),
        ("-H a:2,b -n 4", "-n is 4, but the hosts have 3 slots"),
        ("-H a -H b:2 -n 4", "-n is 4, but the hosts have 3 slots"),
        ("-H machines -n 6", "-n is 6, but the hosts have 5 slots"),
        ("-H a -n 0", "workers is 0"),
        ("-H a --hostfile machines", "not both"),
        ("-H a --remote-workers 1", "--remote-workers is for `gradkv join`"),
        ("-n 1 --remote-dir x", "--remote-dir needs --hosts"),
        ("-H a --ssh-command /absent", "cannot run '/absent'"),
        ("-H a --ssh-command 'false", "No closing quotation"),
        ("-H a -x NOT_SET_ANYWHERE", "it is not set"),
    ],
)
def test_options_that_do_not_fit_are_refused_before_anything_starts(options, error, tmp_path, monkeypatch):
    (tmp_path / "machines").write_text("a slots=5")
    monkeypatch.chdir(tmp_path)
    no_ssh = ["--ssh-command", "false"] if "-H" in options else []
    result = CliRunner().invoke(cli, ["launch", *no_ssh, *options.split(), "true"])
    assert result.exit_code == 2
    assert error in result.output


@pytest.mark.parametrize(
    ("text", "slots"),
    [
        ("a slots=2 max_slots=4\nb max-slots=3\nc\tSLOTS=1", {"a": 2, "b": 3, "c": 1}),  # Open MPI
        ("a\na\nb\na", {"a": 3, "b": 1}),  # PBS's node file
        ("a:8\nb:256\na:1", {"a": 9, "b": 256}),  # MPICH, Horovod
        ("a slots=22\nb slots=300", {"a": 22, "b": 300}),
        ("n[09-10,3],login", {"n09": 1, "n10": 1, "n3": 1, "login": 1}),  # Slurm
        ("me@r[1-2]n[1-2].x:2", {"me@r1n1.x": 2, "me@r1n2.x": 2, "me@r2n1.x": 2, "me@r2n2.x": 2}),
        ("[2001:db8::7]:2\n\ufeffb", {"2001:db8::7": 2, "b": 1}),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32"])
def test_hostfiles_of_other_launchers(tmp_path, text, slots, encoding):
    (tmp_path / "hosts").write_bytes(text.encode(encoding))
    assert Counter(slot.destination for slot in place(read_hostfile(str(tmp_path / "hosts")), None).remote) == slots


def test_the_option_has_slots_after_a_colon_whatever_their_number():
    assert parse_hosts("a:22") == [Host("a", "", 22)]


def test_a_list_of_hosts_may_have_ranges():
    assert parse_hosts("n[1,3]:2,b") == [Host("n1", "", 2), Host("n3", "", 2), Host("b")]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("a:2222", "may mean port 2222, as in MXNet, or 2222 slots.*'ssh -p 2222'.*'a slots=2222'"),
        ("me@10.0.0.1:22", "may mean port 22,"),
        ("[::1]:257", "may mean port 257,"),
        ("a:2222 slots=4", "If 2222 is a port"),
        ("a port=2222", "'ssh -p 2222'"),
        ("a 4", "write slots=4"),
        ("a,4", "several fields"),
        ("10.0.0.1 a a.example", "/etc/hosts"),
        ("2001:db8::7", "needs brackets"),
        ("a:2 binding=rr", "binding=, which is not supported"),
        ("a slots=4 max_slots=2", "more slots than max_slots"),
        ("a slots=1 slots=2", "one whole number for slots="),
        ("a slots=2.5", "one whole number for slots="),
        ("n[4-1]", "backwards"),
        ("n[1-999][1-999]", "more than 4096 hosts"),
        ("[workers]", "is not a host"),
    ],
)
def test_a_line_that_is_ambiguous_or_of_another_format_is_refused_with_the_cause(tmp_path, line, cause):
    (tmp_path / "hosts").write_text(f"b\n{line}\n")
    with pytest.raises(ConfigError, match=f"line 2: {re.escape(repr(line))} .*{cause}"):
        read_hostfile(str(tmp_path / "hosts"))
