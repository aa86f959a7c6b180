"""Answers the dashboard's HTTP requests. This module is imported when the first request arrives."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple, cast
from urllib.parse import parse_qs, urlsplit

import msgspec

from kvstore.server.observe.history import JobHistory
from kvstore.server.observe.view import view_of

PAGE = Path(__file__).with_name("page.html")


class HttpResponse(NamedTuple):
    """An HTTP response: its body, content type and status."""

    body: bytes
    kind: str = "text/plain; charset=utf-8"
    status: HTTPStatus = HTTPStatus.OK


def respond(history: JobHistory, path: str, token: str, authorization: str = "") -> HttpResponse:
    """Return the response to a request for `path`, which includes the query.

    An unknown path gets status 404 if the token is right, and an invalid URL gets 400.

    `/` is the dashboard's page, `/data` the job's view as JSON, and `/metrics` is for Prometheus. Every path
    needs `token`, in the query or as the bearer token in `authorization`, the request's header of that name. It gets
    status 403 otherwise.
    """
    try:
        url = urlsplit(path)
    except ValueError as error:
        return HttpResponse(f"Invalid URL: {error}".encode(), status=HTTPStatus.BAD_REQUEST)

    given_token = parse_qs(url.query).get("token", [authorization.removeprefix("Bearer ")])[0]
    if not secrets.compare_digest(given_token.encode(), token.encode()):
        advice = b"Open the full URL that the launcher printed. For /metrics, add that URL's ?token=... as well."
        return HttpResponse(b"Missing or wrong token. " + advice, status=HTTPStatus.FORBIDDEN)

    match url.path:
        case "/":
            return HttpResponse(PAGE.read_bytes(), "text/html; charset=utf-8")
        case "/data":
            return HttpResponse(msgspec.json.encode(view_of(history)), "application/json")
        case "/metrics":
            from kvstore.server.observe.metrics import metrics_text

            return HttpResponse(metrics_text(history), "text/plain; version=0.0.4; charset=utf-8")
    return HttpResponse(b"Not found. Available: /, /data and /metrics.", status=HTTPStatus.NOT_FOUND)


class Handler(BaseHTTPRequestHandler):
    """Reads one HTTP request from `connection`, and answers it within its constructor.

    `respond` returns the response for a path and the request's Authorization header.
    """

    def __init__(self, connection: socket.socket, respond: Callable[[str, str], HttpResponse]) -> None:
        """Read the request from `connection` and send the response, blocking until that is done."""
        self._respond = respond
        super().__init__(connection, connection.getpeername(), cast(Any, None))

    def do_GET(self) -> None:
        """Send the response for the requested path, with headers that forbid caching, referrers and sniffing."""
        answer = self._respond(self.path, self.headers.get("Authorization", ""))
        self.send_response(answer.status)
        self.send_header("Content-Type", answer.kind)
        self.send_header("Content-Length", str(len(answer.body)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("Referrer-Policy", "no-referrer")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.end_headers()
        self.wfile.write(answer.body)

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing, because the lines would be mixed into the job's output."""
