"""`python -m kvstore.server` is `kvstore-server`."""

import atexit
import gc
import signal

from kvstore.server.cli import main

if __name__ == "__main__":
    atexit.register(gc.freeze)  # else the interpreter searches all modules for garbage: a seventh of a short run
    try:
        main()
    finally:
        # A launcher sends SIGINT after SIGTERM. During the interpreter's shutdown it would print a traceback.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
