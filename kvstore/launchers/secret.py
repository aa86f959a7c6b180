"""Derives a job's secret on each machine, so that it never passes through a launcher's unauthenticated channel."""

from __future__ import annotations

import hashlib
import json
import secrets
import socket

from kvstore.config import Config
from kvstore.errors import ConfigError
from kvstore.launchers.place import SHARED, Job
from kvstore.network.security import user_secret


def digest(text: str) -> str:
    """Return a 128-bit BLAKE2b hash of `text` in hexadecimal."""
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def derived_secret(job_name: str, config: Config) -> str:
    """Return a job's secret, from its name and the per-user secret, which machines with one home directory share.

    The result is "" if `config` has its own secret or is insecure.
    """
    return "" if config.secret or config.insecure else digest(f"{job_name} {user_secret()}")


def random_job(config: Config) -> Job:
    """Return a random job id, the secret derived from it and the configured port, as `LauncherAdapter.new_job` does.

    This serves the adapters that send rank 0's choices to the other ranks through PyTorch's store.
    """
    job_id = secrets.token_hex(8)
    return {"job": job_id, "secret": derived_secret(job_id, config), "root_port": config.root_port}


def encode_job(job: Job, config: Config) -> str:
    """Return `job` as JSON for a store that anyone can read. A hash of the derived secret stands for the secret.

    Nothing is revealed about a secret that the user has set, which may be weak enough to be guessed from a hash.
    """
    return json.dumps(job | {"secret": digest(derived_secret(job["job"], config))})


def decode_job(data: bytes, config: Config) -> Job:
    """Return the shared settings in a result of `encode_job`, with the secret that this machine derives for the job.

    Raises `ConfigError` if rank 0 has derived another secret, or only one of the two derives any.
    """
    published = json.loads(data)
    secret = derived_secret(published["job"], config)
    if published["secret"] != digest(secret):
        raise ConfigError(
            f"this worker on {socket.gethostname()} does not have the secret of rank 0, because their machines do not "
            "share a home directory, or differ in KVSTORE_SECRET or KVSTORE_INSECURE. Set KVSTORE_SECRET to the same "
            "value on all machines; generate one with: openssl rand -hex 32"
        )

    return {name: published[name] for name in SHARED} | {"secret": secret}
