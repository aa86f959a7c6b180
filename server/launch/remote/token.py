"""The token with which a worker on another machine joins a job that `launch` has started.

It carries the variables that the workers of a job have in common, and can set nothing else, so a forged token cannot
make a worker run code. It consists of `gradkv3_` and, in base64url, a payload followed by its CRC-32. The payload has
the values of `_ALWAYS`, and then NAME=value for each other variable, all separated by NUL.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Mapping

from kvstore.config import ENVIRONMENT, GOSSIP_PREFIX
from kvstore.errors import ConfigError

PREFIX = "gradkv3_"  # The number is the version of the format.
_ALWAYS = tuple(
    ENVIRONMENT[name] for name in ("root_uri", "root_port", "num_workers", "num_servers", "secret", "join_timeout")
)
"""The variables that every token has. Their names are omitted, so that it fits on one line.

The address is that of the launcher's gateway.
"""

# These settings belong to one machine, to one process, or to the supervisor, and so are in no token.
_OF_MACHINE = (
    *("interface", "node_host", "bind_host", "port", "gateway_port", "proxy", "transport", "local_checkpoints"),
    "trace",  # It can overwrite a file.
)
_OF_PROCESS = ("role", "worker_id", "server_id", "local_rank", "gateway")
_OF_SUPERVISOR = ("max_restarts", "dashboard", "imports", "remote_workers", "initial_workers")  # An import runs code.
_NEVER = tuple(ENVIRONMENT[name] for name in (*_OF_PROCESS, "job", "resume", *_OF_MACHINE, *_OF_SUPERVISOR))
"""The variables that no token may set: they differ between processes or machines, or change at a restart."""
_ADVICE = "copy everything that `gradkv launch` printed between `join` and `--`"


def write_token(environment: Mapping[str, str]) -> str:
    """Return the token of the job whose workers have this environment.

    It encodes the values of `_ALWAYS`, with '' for a missing one, and the variables that `settings_in` selects. It is
    not encrypted, and contains the secret.
    """
    fixed_values = [environment.get(name, "") for name in _ALWAYS]
    optional = [f"{name}={value}" for name, value in settings_in(environment).items()]
    return _pack("\0".join(fixed_values + optional).encode(errors="surrogateescape"))


def read_token(text: str) -> dict[str, str]:
    """Decode a token, and return the variables that it sets. A value that the job lacks, such as a secret, is ''.

    Raises:
        ConfigError: `text` is not a token, is of another version, is damaged, or sets a variable that it must not. The
            message does not repeat the token.
    """
    text = text.strip()
    if not text.startswith(PREFIX):
        if other := re.match(r"gradkv\d{1,4}_", text):
            raise ConfigError(
                f"the token is from a different version: it starts with {other[0]}, and this version reads {PREFIX}. "
                "Install the same version of gradkv on all machines"
            )
        raise ConfigError(f"this is not a join token, which starts with {PREFIX}: {_ADVICE}, or pass HOST:PORT")

    # Restore the padding, and drop the 4 bytes of the checksum. Packing the payload again verifies both the checksum
    # and the encoding.
    try:
        payload = base64.b64decode(text.removeprefix(PREFIX) + "==", altchars=b"-_")[:-4]
    except ValueError:
        payload = b""
    if _pack(payload) != text:
        raise ConfigError(f"the token is corrupt or incomplete: {_ADVICE}")

    # The values of `_ALWAYS` come first, without their names.
    values = payload.decode(errors="surrogateescape").split("\0")
    optional = {name: value for name, _, value in (text.partition("=") for text in values[len(_ALWAYS) :])}
    if forbidden := [name for name in optional if not _is_optional(name)]:
        raise ConfigError(f"the token sets {', '.join(forbidden)}, which is not a job setting: do not trust it")
    return dict(zip(_ALWAYS, values, strict=False)) | optional


def settings_in(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the non-empty variables of `environment` that a token may set, except for those in `_ALWAYS`."""
    return {name: value for name, value in environment.items() if value and _is_optional(name)}


def _is_optional(name: str) -> bool:
    """Return whether a token may carry the variable `name` as NAME=value: a setting not in `_ALWAYS` or `_NEVER`."""
    is_setting = name in ENVIRONMENT.values() or name.startswith(GOSSIP_PREFIX)
    return is_setting and name not in (*_ALWAYS, *_NEVER)


def _pack(payload: bytes) -> str:
    """Return the token for `payload`: the prefix, then the payload and its CRC-32 in unpadded base64url."""
    checked = payload + binascii.crc32(payload).to_bytes(4, "big")
    return PREFIX + base64.urlsafe_b64encode(checked).decode().rstrip("=")
