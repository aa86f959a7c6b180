"""Fork servers, which spare the processes of a job their imports: these cost more CPU time than a short training.

A server imports once, and forks for each program. The process that was started to run the program is its `client`.

- The fixture `preloaded` is the command of a client of the server that has PyTorch and the frameworks. When
  pytest is given no paths, the workers of xdist are its clients too.
- gradkv starts its own processes by `sys.executable`. `site/sitecustomize.py` makes them clients of a smaller server,
  except in tests that are marked `fresh_processes`.
- With the fixture `forked_trainers`, the training scripts of `launch --local-steps` are clients of a third server.
  It lacks Hugging Face's libraries, so gradkv's import hook sees them load, and they read the script's variables.
"""

SEED = "GRADKV_TEST_SEED"
"""The variable by which tests/conftest.py passes the run's seed to other processes."""
GRADKV_SERVER = "GRADKV_TEST_FORK_SERVER"
"""The variable with the socket of the server for gradkv's own processes. Without it they start as usual."""
TRAINER_SERVER = "GRADKV_TEST_TRAINER_SERVER"
"""The same for the training scripts of `launch --local-steps`."""
GC_THRESHOLD = 50_000
"""New objects between two garbage collections. With Python's default, imports and simulations collect all the time."""
