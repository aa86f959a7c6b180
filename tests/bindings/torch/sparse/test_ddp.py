"""Sparse gradients under both DDP hooks, and a table on the servers beside DDP: one job of two processes."""

import pytest

import kvstore

pytestmark = pytest.mark.slow

FOLDER = RANK = None  # the prelude of every worker's script sets them


def one_step(hook, dtype):
    """Rank 1 has only the padding row."""
    import torch

    net = torch.nn.Embedding.from_pretrained(torch.ones(4, 1, dtype=dtype), freeze=False, padding_idx=0, sparse=True)
    ddp = torch.nn.parallel.DistributedDataParallel(net)
    ddp.register_comm_hook(None, hook)
    ddp(torch.tensor([[1, 1, 2], [0]][RANK])).sum().backward()
    gradient = net.weight.grad
    torch.optim.SGD(net.parameters(), 1.0).step()
    return [gradient.is_coalesced(), gradient._indices().tolist(), gradient._values().tolist(), net.weight.tolist()]


def trained(table, hook, steps):
    """Return the table's rows and the dense weights after steps of two passes. Without a hook, train alone."""
    import contextlib

    import torch

    torch.manual_seed(0)
    net = torch.nn.Sequential(table, torch.nn.Linear(8, 600))
    batches, optimizer = torch.randint(50, (steps, 2, 4, 3)), torch.optim.SGD(net.parameters(), 0.1)
    ddp = net
    if hook is not None:
        ddp, batches = torch.nn.parallel.DistributedDataParallel(net), batches[:, :, RANK::2]
        ddp.register_comm_hook(None, hook)
    for first, second in batches:
        optimizer.zero_grad()
        with getattr(ddp, "no_sync", contextlib.nullcontext)():
            ddp(first).square().mean().backward()
        ddp(second).square().mean().backward()
        optimizer.step()
    return table(torch.arange(50)[:, None]).detach(), net[1].weight.detach()


def with_hooks():
    import torch

    from kvstore.bindings.torch import ServerEmbeddingBag, codec_hook, comm_hook

    kv = kvstore.create("dist_sync")
    torch.distributed.init_process_group("gloo", init_method=f"file://{FOLDER}/rendezvous", rank=RANK, world_size=2)
    initial = torch.from_numpy(kvstore.SeededTable((50, 8), seed=1).to_dense())
    tables = {
        "replicated": lambda: torch.nn.EmbeddingBag.from_pretrained(initial.clone(), freeze=False, sparse=True),
        "on the servers": lambda: ServerEmbeddingBag(50, 8, "sgd", {"learning_rate": 0.1}, seed=1, kvstore=kv),
    }
    two_bit, found = {"type": "2bit", "threshold": 0.01}, {}
    for name, hook in {"codec": codec_hook, "comm": lambda params: comm_hook(kv, params)}.items():
        found[name] = {"one step": [one_step(hook(two_bit), dtype) for dtype in (torch.float32, torch.bfloat16)]}
        for kind, table in tables.items():
            for case, params, steps in (("exact", {**two_bit, "min_elements": 10**6}, 4), ("compressed", two_bit, 1)):
                expected, result = trained(tables["replicated"](), None, steps), trained(table(), hook(params), steps)
                errors = [float((ours - theirs).abs().max()) for ours, theirs in zip(result, expected, strict=True)]
                found[name][f"{kind}, {case}"] = [*errors, [part.tolist() for part in result]]

    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Embedding(1000, 8, sparse=True))
    ddp.register_comm_hook(None, hook := codec_hook())
    sent = []
    with ddp.join():  # rank 1 runs out of data
        for _ in range(3 - RANK):
            ddp.zero_grad()
            ddp(torch.tensor([5, 5, 900 + RANK])).sum().backward()
            sent.append(hook.bytes_sent)
    found["bytes"] = sent[1] - sent[0]
    torch.distributed.destroy_process_group()
    return found


def test_hooks_average_rows_as_one_process_does(run_job, preloaded):
    first, second = run_job(with_hooks, 2, 1, uses=[one_step, trained], python=preloaded).ok()
    assert first == second
    assert first["bytes"] == 8 + 2 * (4 + 4 * 8), "a header, and each distinct row once with its id"
    for found in (first["codec"], first["comm"]):
        assert found["one step"] == [[True, [[1, 2]], [[1], [0.5]], [[1], [0], [0.5], [1]]]] * 2
        for kind in ("replicated", "on the servers"):
            assert found[f"{kind}, exact"][:2] == pytest.approx([0, 0], abs=1e-6)
            of_table, of_dense, _ = found[f"{kind}, compressed"]
            assert of_table < 1e-6 < 1e-4 < of_dense, "only the dense layer is compressed"
