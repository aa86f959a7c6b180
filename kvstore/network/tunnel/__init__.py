"""Byte streams that fill long, lossy links and survive outages, through one port.

A *stream* behaves like a TCP connection, but its bytes are cut into numbered segments and striped over as many TCP
connections as the link needs. A segment is kept until it is acknowledged, so connections may break and be replaced.
A *gateway* is a port that accepts streams and connects each to a named local target. The tunnel authenticates its
connections and does not encrypt: ZeroMQ's CURVE runs through it, from end to end.

    worker ── relay ══ several TCP connections ══ relay (gateway) ── server

The *relay* is a helper process. In a thread it would wait for the interpreter lock at every segment.

| file | job |
|---|---|
| `client` | `Tunnel`: starts the relay and gives it commands |
| `protocol` | the handshake and the frames |
| `segments`, `stream` | pure: numbering, acknowledging and resending; the number and the health of connections |
| `shares`, `pacer` | pure: divide a gateway's link among its streams; keep a sender to its share |
| `relay` | the process |
| `pump` | moves the bytes of one stream between its sockets |
| `dialer`, `gateway` | open and accept connections |
"""

from kvstore.network.bandwidth import FAR_ROUND_TRIP_SECONDS
from kvstore.network.tunnel.client import LinkStatus, Tunnel

__all__ = ["FAR_ROUND_TRIP_SECONDS", "LinkStatus", "Tunnel"]
