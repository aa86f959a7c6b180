"""The main module of the supervisor's process, in a job whose workers are run by torchrun, Slurm or Ray.

`kvstore.launchers.supervised` starts it, with the descriptor of a connection and a `SupervisorShare` as its arguments.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
from multiprocessing.connection import Connection

import msgspec

from kvstore.config import REQUIRED_FOR_GOSSIP, read_config, set_log_level
from kvstore.errors import KVStoreError
from kvstore.launchers.supervised import SupervisorReply, SupervisorShare
from kvstore.server.launch.plan import plan_of
from kvstore.server.launch.processes.log_file import piped_log_files
from kvstore.server.launch.supervisor import supervise
from kvstore.shared_types import Failure


def main(descriptor: str, share: str) -> int:
    """Supervise this machine's scheduler and servers of the job that the environment describes; return the exit code.

    A `KVStoreError` is sent to the adapter instead of being raised, and gives exit code 1.

    Args:
        descriptor: The file descriptor of the connection to the adapter, in decimal.
        share: The `SupervisorShare` as JSON, which says which processes run on this machine.
    """
    with piped_log_files(), Connection(int(descriptor)) as adapter:
        try:
            # The worker has already warned about misspelled variables.
            logging.disable(logging.WARNING)
            config = read_config(os.environ, REQUIRED_FOR_GOSSIP)
            logging.disable(logging.NOTSET)
            set_log_level(config.log)

            plan = plan_of(
                config,
                share=msgspec.json.decode(share, type=SupervisorShare),
                command=(),
                job=config.job,
                prefixed=False,
                workers=config.num_workers,
                servers=config.num_servers,
                gossip=not config.num_servers,
                host=config.root_uri,
                port=config.root_port,
            )
            return supervise(plan, adapter=adapter)
        except KVStoreError as error:
            adapter.send_bytes(msgspec.json.encode(SupervisorReply(failure=Failure.of(error))))
            return 1


if __name__ == "__main__":
    # Skip the garbage collection of all modules at exit.
    gc.freeze()
    sys.exit(main(*sys.argv[1:]))
