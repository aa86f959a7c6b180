"""The file in which a worker records how far its command has come. `launch` and `join` name one for each command.

The launcher sees only that a command runs, and the scheduler sees only the processes that have registered. The file
also outlasts the job, so a later process of a shell script learns from it that the training is over.
A command that cannot write it, as in a container, counts as starting whenever it is not in the job.
"""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from pathlib import Path

from kvstore.config import Config, environment_of
from kvstore.errors import AddressError, ConfigError, NotSupportedError
from kvstore.network.messages.launch import CommandState

VARIABLE = "GRADKV_COMMAND_FILE"
"""The environment variable that holds the path of the command's file."""
SECOND_STAGE = (
    "this command has already finished its training in this job, and cannot join it a second time. Launch each stage "
    "with its own `gradkv launch` and `gradkv join`, and give each its own --checkpoint-dir"
)
"""The error message for a process that tries to join after its command has finished training."""


class CommandFile:
    """The file that holds one command's `CommandState`. Without a path, it records nothing."""

    def __init__(self, path: Path | None = None) -> None:
        """Keep `path`. The file is neither created nor read."""
        self.path = path

    @classmethod
    def of_worker(cls, config: Config) -> CommandFile:
        """Return the file of this process's command, or a pathless one if `config` is for another job or worker.

        The path comes from `GRADKV_COMMAND_FILE`, and the result is also pathless if that is unset. It counts only if
        the environment has the root port and worker ID of `config`.
        """
        # The path is inherited through the environment, so it counts only if that names the same job and worker.
        path = os.environ.get(VARIABLE)
        expected_env = environment_of(root_port=config.root_port, worker_id=config.worker_id)
        if not path or any(os.environ.get(name) != value for name, value in expected_env.items()):
            return cls()
        return cls(Path(path))

    def read(self) -> CommandState:
        """Return the recorded state, or `STARTING` if there is no file or it cannot be read."""
        if self.path is not None:
            with suppress(OSError, ValueError):
                return CommandState(self.path.read_text())
        return CommandState.STARTING

    def write(self, state: CommandState) -> None:
        """Replace the recorded state atomically. Errors of the file system are ignored."""
        if self.path is not None:
            draft = self.path.with_suffix(f".{os.getpid()}")
            with suppress(OSError):
                draft.write_text(state)
                draft.replace(self.path)

    def note_failure(self, error: BaseException | None) -> None:
        """Record `REFUSED` if the same command would raise `error` again, unless it has already finished.

        That holds for ConfigError and NotSupportedError, but not for AddressError: an address may resolve next time.
        """
        is_refusal = isinstance(error, ConfigError | NotSupportedError) and not isinstance(error, AddressError)
        if is_refusal and self.read() is not CommandState.FINISHED:
            self.write(CommandState.REFUSED)


def note_failure_at_exit() -> None:
    """Register an exit handler that records a refusal, even one that ends this process before it has a store.

    This does nothing unless `GRADKV_COMMAND_FILE` is set. The handler passes the program's uncaught exception to
    `CommandFile.note_failure`.
    """
    if path := os.environ.get(VARIABLE):
        # Python sets `sys.last_value` to the exception that has ended the program.
        atexit.register(lambda: CommandFile(Path(path)).note_failure(getattr(sys, "last_value", None)))
