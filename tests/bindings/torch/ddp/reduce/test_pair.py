"""Exchanges between two ranks, which are threads that gloo connects."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest

from kvstore.errors import OperationTimeoutError, PeerLostError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.ddp.buckets import ParameterNames  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel, finish  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.pair import PairChannel  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer, parse_policy  # noqa: E402

pytestmark = pytest.mark.slow


def on_both(work):
    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(work, range(2)))


def connected(kind=PairChannel):
    store, timeout = torch.distributed.HashStore(), timedelta(seconds=60)
    return on_both(lambda rank: kind(torch.distributed.ProcessGroupGloo(store, rank, 2, timeout)))


def test_exchanges_in_flight_keep_their_messages_apart():
    channels, numbers = connected(), range(4)

    def message(number, sender, receiver):
        size = (number + sender + 2 * receiver) % 3 * 300_000  # some are empty
        return torch.full((size,), 16 * number + 4 * sender + receiver, dtype=torch.uint8)

    def exchange_all(rank):
        begun = []
        for number in numbers:
            sent = [message(number, rank, peer) for peer in range(2)]
            sizes = [len(message(number, peer, rank)) for peer in range(2)]
            begun.append(channels[rank].exchange(number, sent, sizes, max(sizes)))
            next(begun[-1])
        return [finish(steps) for steps in begun]

    for rank, exchanges in enumerate(on_both(exchange_all)):
        for number, received in enumerate(exchanges):
            assert all(torch.equal(received[peer], message(number, peer, rank)) for peer in range(2))
        to_peer = [message(number, rank, 1 - rank) for number in numbers]
        assert channels[rank].bytes_sent == sum(map(len, to_peer))


def test_the_receive_is_posted_before_the_send():
    backend = Mock(rank=lambda: 1, size=lambda: 2)
    next(PairChannel(backend).exchange(0, [torch.zeros(4, dtype=torch.uint8)] * 2, [4] * 2, 4))
    assert [name for name, _, _ in backend.method_calls] == ["recv", "send"]


def test_means_have_the_bits_of_the_all_to_all():
    gradients = torch.randn(2, 2500, 1024, generator=torch.Generator().manual_seed(0))

    def means(kind):
        channels = connected(kind)

        def average(rank):
            reducer, flat = Reducer(parse_policy({"type": "auto"}), rank, 2), gradients[rank].flatten().clone()
            reducer.connect_by(lambda: channels[rank])
            reducer.submit(flat, [ParameterNames().gradient("weight", gradients[rank].shape, flat)]).result()
            return flat

        return torch.stack(on_both(average))

    assert torch.equal(means(PairChannel), means(CollectiveChannel))


def test_a_rank_that_closes_its_channel_is_reported_as_lost():
    waiting, leaving = connected()
    steps = waiting.exchange_numbers([[1], [1]])
    next(steps)
    leaving.close()
    with pytest.raises(PeerLostError):
        finish(steps)


def test_a_rank_that_does_not_take_part_causes_a_timeout():
    channels = connected()
    channels[0].backend.set_timeout(timedelta(milliseconds=50))
    with pytest.raises(OperationTimeoutError):
        channels[0].all_gather_numbers([1])
