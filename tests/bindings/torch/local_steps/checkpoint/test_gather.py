"""`gather_states` and `equalize` among three processes whose link is slow."""

import json
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.checkpoint import gather  # noqa: E402
from kvstore.bindings.torch.ddp.reduce import channel  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel  # noqa: E402
from kvstore.bindings.torch.ddp.streams import connect  # noqa: E402
from tests.launched import run_to_end  # noqa: E402

pytestmark = pytest.mark.slow

CPU, TIMEOUT = torch.device("cpu"), 0.2


def state_of(rank):
    return {"values": torch.arange(300 * rank + 1), "rank": rank}


def gathered(rank):
    return [[state["rank"], state["values"].tolist()] for state in gather.gather_states(state_of(rank), CPU)]


def model_of(seed):
    torch.manual_seed(seed)
    net = torch.nn.Sequential(torch.nn.Linear(30, 15), torch.nn.BatchNorm1d(15), torch.nn.Linear(15, 1))
    net(torch.randn(4, 30))
    net[1].num_batches_tracked += seed
    return net


def values(net):
    return {name: value.tolist() for name, value in net.state_dict().items()}


def main(folder):
    dist = torch.distributed
    rank = next((child for child in (1, 2) if os.fork() == 0), 0)
    torch.set_num_threads(1)  # after the fork: see "Tests" in CONTRIBUTING.md
    dist.init_process_group("gloo", init_method=f"file://{folder}/rendezvous", rank=rank, world_size=3)
    default_group, exchange, sizes = dist.group.WORLD, CollectiveChannel.exchange, []

    def slow_exchange(self, tag, messages, *rest):
        sizes.append(max(map(len, messages)))
        if rank == 2 and sizes[-1] == channel.PIECE_BYTES:
            time.sleep(1.5 * TIMEOUT)  # the link
        return exchange(self, tag, messages, *rest)

    gathered(rank)  # connects
    channel.PIECE_BYTES, CollectiveChannel.exchange = 2000, slow_exchange
    gather.STREAMS_ABOVE_BYTES = channel.PIECE_BYTES
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=TIMEOUT), default_group)
    collectives = default_group._get_sequence_number_for_group()
    found = {"slow": gathered(rank), "pieces": len(sizes), "largest": max(sizes)}
    net = model_of(rank % 2)
    gather.equalize(net, CPU, exclude=[net[2].bias])
    found |= {"model": values(net), "collectives": default_group._get_sequence_number_for_group() - collectives}
    os.environ["KVSTORE_TIMINGS"], connect.host_fingerprint = '{"round_trip": 0.2}', lambda: str(rank)
    sizes.clear()
    found |= {"far": gathered(rank), "pieces by gloo when far": sizes.count(channel.PIECE_BYTES)}
    Path(folder, f"{rank}.json").write_text(json.dumps(found))
    for _ in range(0 if rank else 2):
        os.wait()


@pytest.fixture(scope="module")
def ranks(preloaded, tmp_path_factory):
    folder = tmp_path_factory.mktemp("gather")
    output = run_to_end(*preloaded, __file__, folder)
    assert len(list(folder.glob("*.json"))) == 3, output
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(3)]


STATES = [[[rank, [*range(300 * rank + 1)]] for rank in range(3)], [], []]


def test_a_transfer_may_take_longer_than_the_timeout_of_the_default_group(ranks):
    assert [found["slow"] for found in ranks] == STATES
    assert [found["collectives"] for found in ranks] == [0, 0, 0]


def test_every_rank_waits_for_every_bounded_piece(ranks):
    assert len({found["pieces"] for found in ranks}) == 1
    assert max(found["largest"] for found in ranks) == 2000


def test_distant_ranks_use_parallel_streams(ranks):
    assert [found["far"] for found in ranks] == STATES
    assert [found["pieces by gloo when far"] for found in ranks] == [0, 0, 0]


def test_equalize_gives_all_ranks_the_model_of_rank_0_except_what_is_excluded(ranks):
    first, second = values(model_of(0)), values(model_of(1))
    assert [found["model"] for found in ranks] == [first, first | {"2.bias": second["2.bias"]}, first]


def test_states_are_gathered_through_a_store(make_job):
    def work(store):
        store.set_gradient_compression({"type": "2bit", "threshold": 0.5})
        states = gather.gather_through_store(state_of(store.rank), store)
        return [[state["rank"], state["values"].tolist()] for state in states]

    assert make_job(3, 2).parallel(work) == STATES


if __name__ == "__main__":
    main(sys.argv[1])
