"""Prepares the fork server of `multiprocessing` for the workers of a `DataLoader`, when that server imports it.

A fork server also imports the user's script, and so the rest of gradkv. It imports this module only if
`prepare_fork_server` has asked for that, so the servers of other programs stay unchanged.
"""

import sys

from kvstore.runtime.data_loaders import serve_loaders

# Tools that import every module must keep their own handling of SIGTERM.
if any("from multiprocessing.forkserver import main" in argument for argument in sys.orig_argv):
    serve_loaders()
