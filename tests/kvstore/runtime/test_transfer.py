"""How a long transfer is shown."""

from kvstore.runtime.transfer import Transfer, TransferDisplay
from kvstore.server.launch.processes.output import LinePrefixer


def run(mode, seconds, quiet=0.0):
    display = TransferDisplay(mode)
    for tick in range(int(seconds * 4)):
        display.show(Transfer("sending", 0.0, tick / 4 / seconds, quiet), "worker 1", tick / 4)
    display.show(None, "worker 1", seconds)


def test_without_a_terminal_there_are_a_few_log_lines(caplog, capsys):
    run("auto", 50)
    assert [message.removeprefix("worker 1: sending") for message in caplog.messages] == [
        ": 10%, 45 s left", ": 20%, 40 s left", ": 40%, 30 s left", ": 80%, 10 s left", " finished after 50 s",
    ]  # fmt: skip
    assert "\r" not in capsys.readouterr().err


def test_short_transfers_and_off_show_nothing(caplog, capsys):
    run("bar", 1)
    run("bar", 10, quiet=20)
    run("log", 4)
    run("off", 50)
    assert (caplog.messages, capsys.readouterr().err) == ([], "")


def test_a_bar_stays_on_one_line_also_through_the_launcher(capsys):
    run("bar", 10)
    written = capsys.readouterr().err
    assert "50%, 5 s left" in written and written.count("\n") == 1
    lines = LinePrefixer(b"w | ", in_place=True)
    states = [b"\r" + state for state in written.encode().split(b"\r")[1:]]
    shown = b"".join(lines.feed(state, tick / 4) for tick, state in enumerate(states))
    assert shown.count(b"\n") == 1 and shown.count(b"\r") >= 8
    assert shown.endswith(b"\r\x1b[Kw | gradkv: worker 1: sending finished after 10 s\x1b[K\n")
