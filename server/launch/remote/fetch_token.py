"""`gradkv join HOST:PORT`: asks the launcher for its token, over a connection that needs the job's secret."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import closing

from kvstore.config import read_config
from kvstore.errors import ConfigError, JoinError
from kvstore.network.addresses import join_gateway
from kvstore.network.messages.launch import JoinToken
from kvstore.network.wire import Wire
from kvstore.network.zmq import ZmqTransport
from kvstore.server.launch.plan import JOIN_TIMEOUT
from kvstore.server.launch.remote.address import join_address
from kvstore.server.launch.remote.gateway import LAUNCHER_ROUTE
from kvstore.server.launch.remote.join import LAUNCHER, MAY_HAVE_FINISHED, SHOW_FAULT_AFTER
from kvstore.server.tables import remark
from kvstore.terminal import write_line

_POLL = 0.5
"""Seconds to wait for the launcher's answer before asking again."""


def fetch_token(environment: Mapping[str, str]) -> str:
    """Ask the launcher at the address in `environment` for the job's join token, and return it.

    This retries until the join timeout, and prints why it is waiting.

    Raises:
        ConfigError: The address has no port, or there is no secret.
        JoinError: The launcher has rejected the connection, or has not answered in time.
    """
    config = read_config(environment, required=(), num_workers=1, num_servers=1)  # The token has the real counts.
    address = join_address(config.root_uri, config.root_port)
    if not config.root_port:
        raise ConfigError(f"the address {config.root_uri} has no port: write it as in [2001:db8::7]:9091")
    if not config.secret:
        raise ConfigError(
            f"joining {address} without a token needs KVSTORE_SECRET, with the same value as for `gradkv launch`. "
            "`openssl rand -hex 32` generates one"
        )

    timeout = config.join_timeout or float(JOIN_TIMEOUT)
    wire = Wire()
    shown_problems = set[str]()
    with closing(ZmqTransport(config)) as transport:
        transport.connect(LAUNCHER, join_gateway(config.root_uri, config.root_port, LAUNCHER_ROUTE))
        began = time.monotonic()
        while True:
            link = transport.link(LAUNCHER)
            waited = time.monotonic() - began
            if link.is_rejected:
                raise JoinError(
                    f"cannot join {link.problem}. Use the KVSTORE_SECRET and the gradkv version of the first machine"
                )

            # An empty `JoinToken` is the request. It is repeated in each pass, until the answer arrives.
            if link.connected:
                transport.send(LAUNCHER, wire.encode(JoinToken()))
            for _, frames in transport.receive(_POLL):
                answer, _ = wire.decode(frames)
                if isinstance(answer, JoinToken):
                    return answer.token

            # There is no answer yet. Give up after the timeout, and until then print each new problem once.
            problem = link.problem or f"{address}: it does not respond"
            if link.connected:
                problem += ", and may have another version of gradkv"
            else:
                problem += f". {MAY_HAVE_FINISHED}"
            if waited > timeout:
                raise JoinError(
                    f"giving up after {timeout:g} s (KVSTORE_JOIN_TIMEOUT): cannot reach the first machine at {problem}"
                )

            # Mere silence is mentioned only after a while, and only if no problem has been shown.
            if problem not in shown_problems and (link.problem or (waited > SHOW_FAULT_AFTER and not shown_problems)):
                shown_problems.add(problem)
                write_line(
                    remark(f"waiting up to {timeout:g} s (KVSTORE_JOIN_TIMEOUT) for the first machine at {problem}")
                )
