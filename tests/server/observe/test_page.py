"""The page in a real browser: what it shows, on a phone too, and what it saves. Needs Debian's `chromium`."""

from __future__ import annotations

import html
import re
import shutil
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
from msgspec import structs

from kvstore.errors import ConfigError
from kvstore.network.messages.gossip import GossipStatus
from kvstore.server.observe.history import JobHistory
from kvstore.server.observe.requests import PAGE, respond
from kvstore.server.observe.view import view_of
from kvstore.server.observe.web import MAX_CONCURRENT_REQUESTS, DashboardAddress, Observer
from tests.server.observe.job import diverged, history
from tests.server.observe.test_metrics import NO_PROXY, five_rounds, read

BROWSER = shutil.which("chromium") or shutil.which("chromium-browser")
needs_browser = pytest.mark.skipif(BROWSER is None, reason="no chromium: apt-get install chromium")

PROBE = """<script>
URL.createObjectURL = file => { file.text().then(text => { document.body.dataset.saved = text; }); return "#"; };
document.body.dataset.beyond = document.documentElement.scrollWidth - document.documentElement.clientWidth;
save();
</script>"""


def browse(address: str, folder: Path) -> str:
    """Return the document that a narrow browser window has after its scripts have run."""
    assert BROWSER is not None
    options = ("--headless", "--no-sandbox", "--disable-gpu", "--virtual-time-budget=1500", "--window-size=390,800")
    command = [BROWSER, *options, f"--user-data-dir={folder / 'profile'}", "--dump-dom", address]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout


@pytest.mark.slow
@needs_browser
def test_the_page_follows_a_job(tmp_path: Path) -> None:
    with DashboardAddress.at(0) as address:
        observer = Observer(address)
        try:
            observer.start()
            observer.look(five_rounds)
            metrics = address.url.replace("/?", "/metrics?")
            while read(NO_PROXY.open(metrics, timeout=30).read())["gradkv_rounds_total",] != 5:
                pass  # until the observer's thread has added the status to its history
            shown = browse(address.url, tmp_path)
        finally:
            observer.close()
    assert '<h1 id="title">Round 5</h1>' in shown
    assert "worker 0" in shown and "running for" in shown


@pytest.mark.slow
@needs_browser
def test_a_saved_page_shows_all_and_saves_itself_again(tmp_path: Path) -> None:
    """Of many workers, whose links are known."""
    gossip = GossipStatus(3, [(0, 1)], [0, 1], [[-1.0, 4.5e6], [0.0, -1.0]], 2e6, None, 0, 0)
    view, markup = view_of(history(slow=True, workers=40)), "</script><b id=mark>"
    view = structs.replace(view, gossip=gossip, alerts=view_of(diverged(markup)).alerts)
    view.curves[markup] = diverged().curves["loss"].points
    data = msgspec.json.encode(view).decode().replace("<", "\\u003c")
    page = PAGE.read_text().replace('id="saved"></script>', f'id="saved">{data}</script>')
    (tmp_path / "saved.html").write_text(page.replace("</body>", PROBE + "</body>"))
    shown = browse((tmp_path / "saved.html").as_uri(), tmp_path)
    for text in (
        "Round 120",
        "the others wait 50 % of their time for it",
        "loss",
        "layer",
        "saved after 1 min",
        "0 and 1: 4.5 MB/s",
    ):
        assert text in shown
    assert f'role="alert"><p><b>Warning: </b>{html.escape(markup)} is NaN or infinite on worker 1' in shown
    assert '<b id="mark">' not in shown
    loss = shown.split('class="chart"')[1]
    assert re.findall(r'<text class="y".*?>(.*?)<', loss) == ["0", "0.2", "0.4", "0.6", "0.8", "1"]
    assert re.findall(r'<text class="x".*?>(.*?)<', loss) == ["0", "20", "40", "60"] and "time (s)" in loss
    assert shown.count('aria-label="worker ') == 40
    assert 'data-beyond="0"' in shown, "it is wider than a phone"
    saved = re.search(r'data-saved="([^"]*)"', shown)
    assert saved is not None
    again = re.search(r'id="saved">(.*?)</script>', html.unescape(saved[1]), re.DOTALL)
    assert again is not None and msgspec.json.decode(again[1]) == msgspec.json.decode(data)


def test_who_asks_and_never_ends_does_not_take_all_files_of_the_scheduler() -> None:
    with DashboardAddress.at(0) as address, ExitStack() as stack:
        observer = Observer(address)
        stack.callback(observer.close)
        observer.start()
        place = address.listener.getsockname()
        slow = [stack.enter_context(socket.create_connection(place, 5)) for _ in range(MAX_CONCURRENT_REQUESTS + 1)]
        assert slow[-1].recv(1) == b"", "it is turned away"
        slow[0].sendall(f"GET /metrics?token={address.token} HTTP/1.0\r\n\r\n".encode())
        assert slow[0].recv(12) == b"HTTP/1.0 200"


def test_a_token_that_could_be_guessed_is_refused(monkeypatch) -> None:
    monkeypatch.setenv("KVSTORE_DASHBOARD_TOKEN", "1234")
    with pytest.raises(ConfigError, match="KVSTORE_DASHBOARD_TOKEN needs at least 16 characters"):
        DashboardAddress.at(0)


def test_nothing_is_shown_without_the_token() -> None:
    job = JobHistory()
    for path in ("/", "/data", "/metrics", "/data?token=", "/?token=wrong"):
        assert {respond(job, path, "secret", header).status for header in ("", "Bearer wrong")} == {403}
    assert respond(job, "/metrics?token=secret", "secret").status == 200
    assert respond(job, "/metrics", "secret", "Bearer secret").status == 200
    assert respond(job, "/?token=secret", "secret").body == PAGE.read_bytes()
    assert respond(job, "/data?token=secret", "secret").kind == "application/json"
    assert respond(job, "/../etc/passwd?token=secret", "secret").status == 404
    assert respond(job, "http://[::1/?token=secret", "secret").status == 400


def test_the_page_takes_nothing_from_elsewhere() -> None:
    assert set(re.findall(r"https?://[^\"')\s]+", PAGE.read_text())) == {"http://www.w3.org/2000/svg"}
