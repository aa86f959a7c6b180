"""What PyTorch lets a user do with a model, it lets them do under `LocalSteps`."""

import copy
import io

import pytest

from tests.kvstore.conftest import NO_WAITS

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps, broadcast_parameters  # noqa: E402

pytestmark = pytest.mark.slow


def unusual_buffers(rank):
    ramp = torch.arange(6.0) + rank
    return {
        "complex": torch.exp(1j * ramp), "conjugate": torch.exp(1j * ramp.double()).conj(), "mask": ramp > 3,
        "float8": ramp.to(torch.float8_e4m3fn), "expanded": ramp.clone().expand(3, 6), "count": torch.tensor(rank),
        "transposed": ramp.view(2, 3).to(torch.int16).T, "empty": torch.empty(0, 2),
    }  # fmt: skip


def test_buffers_and_parameters_of_any_dtype(make_job, tmp_path):
    def fill(net, rank):
        for name, buffer in unusual_buffers(rank).items():
            net.register_buffer(name, buffer)

    def is_of_rank_0(net):
        return all(getattr(net, name).tolist() == buffer.tolist() for name, buffer in unusual_buffers(0).items())

    def work(store):
        net = torch.nn.Linear(2, 2, dtype=torch.complex64)
        net.register_buffer("graph", torch.eye(3).to_sparse())
        fill(net, store.rank)
        optimizer = torch.optim.Adam(net.parameters(), 0.1)
        local = LocalSteps(net, 2, store, None, optimizer=optimizer)
        assert is_of_rank_0(net)
        net(torch.full((2,), 1j + store.rank)).abs().sum().backward()
        optimizer.step()
        local.step()
        moment = optimizer.state[net.weight]["exp_avg"].clone()
        local.save_checkpoint(tmp_path, optimizer)
        optimizer.state.clear()
        for act in (
            lambda: local.load_checkpoint(tmp_path, optimizer),
            lambda: broadcast_parameters(dict(net.named_buffers()), kvstore=store),
            local.finish,
        ):
            fill(net, store.rank + 2 * (not optimizer.state))
            act()
            assert is_of_rank_0(net)
        assert torch.equal(optimizer.state[net.weight]["exp_avg"], moment)
        return net.weight.tolist()

    first, second = make_job(2, 1).parallel(work)
    assert first == second


@pytest.mark.costly
def test_copies_casts_compilation_and_skipped_steps(make_job, caplog):
    """Rank 1's GradScaler skips the second step, and rank 0's does not."""

    def work(store):
        net = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(net.weight)
        optimizer, scaler = torch.optim.SGD(net.parameters(), 1.0), torch.amp.GradScaler("cpu")
        local = LocalSteps(torch.compile(net, backend="eager"), 2, store, None, optimizer=optimizer)
        average, frozen = torch.optim.swa_utils.AveragedModel(net), copy.deepcopy(net)
        torch.save(net, io.BytesIO())
        for step in range(4):
            value = torch.inf if (store.rank, step) == (1, 1) else 1.0
            scaler.scale(net(torch.full((1,), value, dtype=net.weight.dtype)).sum()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            local.step()
            if step % 2:
                average.update_parameters(net)
                net.to(torch.float64)
        return net.weight.item(), average.module.weight.item(), frozen.weight.item()

    assert make_job(2, 1, timings=NO_WAITS).parallel(work) == [(-3.5, -2.5, 0.0)] * 2
    assert all(message.startswith("auto_scale is off") for message in caplog.messages)
