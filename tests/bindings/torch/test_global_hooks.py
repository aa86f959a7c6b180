"""The hooks that run in the step of every optimizer are registered once per process."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from unittest.mock import Mock

import pytest

import kvstore

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.sparse import embedding
from kvstore.compat import discovery

pytestmark = pytest.mark.slow


def create_a_table():
    with kvstore.create("local") as store:
        embedding.ServerEmbedding(4, 2, "sgd", kvstore=store)


def observe_all_optimizers():
    discovery.AllOptimizerHooks(Mock()).close()


@pytest.mark.parametrize(
    ("module", "function", "use"),
    [(embedding, "_register_hooks", create_a_table), (discovery, "_register_global_hooks", observe_all_optimizers)],
)
def test_two_threads_that_start_together_register_them_once(monkeypatch, module, function, use):
    both_register, registered = threading.Barrier(2), []

    def let_the_other_thread_in(hook):
        with suppress(threading.BrokenBarrierError):
            both_register.wait(0.5)

    monkeypatch.setattr(module, function, cache(getattr(module, function).__wrapped__))  # as in a new process
    monkeypatch.setattr(module, "register_optimizer_step_pre_hook", let_the_other_thread_in)
    monkeypatch.setattr(module, "register_optimizer_step_post_hook", registered.append)
    with ThreadPoolExecutor(2) as threads:
        for call in [threads.submit(use), threads.submit(use)]:
            call.result()
    assert len(registered) == 1
