"""`wrap_in_ddp`. The scenarios are in initial_sync_job.py; those of the frameworks are in their own jobs."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.errors import PeerLostError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import wrap_in_ddp  # noqa: E402
from kvstore.bindings.torch.checkpoint.gather import gather_states  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel  # noqa: E402
from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of  # noqa: E402
from tests.launched import run_ranks  # noqa: E402

pytestmark = pytest.mark.slow

JOB = Path(__file__).with_name("initial_sync_job.py")


@scenarios_of(JOB)
def test_two_machines(scenario, request, preloaded):
    def start(arguments, folder):
        run_ranks([*preloaded, *arguments], folder, 4, variables=lambda rank: {"GROUP_RANK": rank // 2})

    assert_passes(request, JOB, start, 4)


def test_a_lost_rank_is_reported_with_the_purpose_of_the_transfer(process_group, monkeypatch):
    process_group(2)
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr(CollectiveChannel, "all_gather_json", Mock(side_effect=PeerLostError("connection closed")))
    with pytest.raises(PeerLostError, match=r"compared or sent their initial weights.*\(connection closed\)"):
        wrap_in_ddp(torch.nn.Linear(1, 1))
    with pytest.raises(PeerLostError, match=r"while gathering a checkpoint.*\(connection closed\)"):
        gather_states({}, torch.device("cpu"))
