"""Runs the `gradkv` command, also named `kvstore-server`, as `python -m kvstore.server`."""

import atexit
import gc
import signal

from kvstore.server.cli import main

if __name__ == "__main__":
    # Skip the garbage collection of all modules at exit, which would take a seventh of a short run.
    atexit.register(gc.freeze)
    try:
        main()
    finally:
        # A launcher sends SIGINT after SIGTERM. During the interpreter's shutdown it would print a traceback.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
