"""Each PyTorch binding refuses to resume with other initial weights, and resumes the same script."""

import copy
import subprocess
import sys

import pytest

from kvstore.errors import MismatchError
from kvstore.launchers.resume import find_starting_point
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Trainer  # noqa: E402

pytestmark = pytest.mark.slow

APIS = pytest.mark.parametrize("api", ["LocalSteps", "DistributedOptimizer", "Trainer", "Trainer on servers"])


@pytest.fixture
def launch(make_job, tmp_path):
    def start(api, net, until, is_named=False, **options):
        """Train copies of `net` on two workers, and return the step at which each began, or its error."""
        resume = find_starting_point(str(tmp_path), str(tmp_path) * is_named).resume
        job = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=1, resume=resume)
        start.nets = [copy.deepcopy(net) for _ in job.stores]

        def script(store):
            try:
                return train(store, api, start.nets[store.rank], until, **options)
            except MismatchError as error:
                return str(error)

        outcomes = job.parallel(script)
        job.close()
        return outcomes

    return start


def new_net(seed=None):
    if seed is not None:
        torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 1))


def train(store, api, net, until, rate=0.01):
    optimizer = torch.optim.SGD([weight for weight in net.parameters() if weight.requires_grad], rate)
    if api == "LocalSteps":
        local = LocalSteps(net, 1, store, None, optimizer=optimizer)
        steps = [optimizer.step, local.step]
    elif api == "DistributedOptimizer":
        steps = [DistributedOptimizer(optimizer, net, kvstore=store).step]
    else:
        given = (optimizer,) if api == "Trainer" else ("sgd", {"learning_rate": rate})
        trainer = Trainer(net, *given, kvstore=store)
        steps = [lambda: trainer.step(1)]

    began = store.round
    while store.round < until:
        net.zero_grad()
        net(torch.ones(16) + store.rank).sum().backward()
        for step in steps:
            step()
        wait_for_snapshot(store)
    return began


def are_refusals(outcomes, text="initial weights are not those"):
    return all(text in str(outcome) for outcome in outcomes)


@APIS
def test_another_seed_is_refused_unless_the_checkpoint_is_named(launch, api):
    assert launch(api, new_net(0), 4) == [0, 0]
    assert are_refusals(launch(api, new_net(1), 8))
    assert launch(api, new_net(1), 8, is_named=True) in ([2, 2], [3, 3], [4, 4])


@APIS
def test_weights_without_a_seed_and_the_scripts_own_checkpoint_resume(launch, api):
    torch.manual_seed(2**40)
    launch(api, new_net(), 4)
    assert launch(api, new_net(2**41), 8) in ([2, 2], [3, 3], [4, 4])
    assert launch(api, launch.nets[0], 12) in ([6, 6], [7, 7], [8, 8])


@APIS
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_fine_tune_of_the_same_base_is_refused(launch, api, is_frozen):
    net = new_net(0)
    net[0].requires_grad_(not is_frozen)
    launch(api, net, 4)
    net[0].weight.data += 0.01 * torch.randn(16, 16)
    assert are_refusals(launch(api, net, 8), "For a new training, choose an empty checkpoint directory")


@pytest.mark.parametrize("api", ["DistributedOptimizer", "Trainer"])
def test_a_rate_that_the_checkpoint_would_replace_is_refused(launch, api):
    launch(api, new_net(0), 4)
    assert are_refusals(launch(api, new_net(0), 8, rate=0.5), "learning rate, 0.5, is not the one")


@pytest.mark.costly
def test_transformers_tells_the_weights_that_it_has_read_from_new_ones(tmp_path):
    transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")
    from kvstore.bindings.torch.internals import is_pretrained

    config = transformers.LlamaConfig(
        vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1
    )
    new = transformers.LlamaModel(config)
    assert not any(map(is_pretrained, new.parameters()))
    new.save_pretrained(tmp_path)
    loaded = transformers.LlamaForSequenceClassification.from_pretrained(tmp_path)
    assert [name for name, weight in loaded.named_parameters() if not is_pretrained(weight)] == ["score.weight"]


def test_the_seed_of_a_model_is_known_after_the_script_has_set_another(monkeypatch):
    monkeypatch.setenv("KVSTORE_CHECKPOINT_DIR", "saved")
    code = (
        "import torch, kvstore.bindings.torch; from kvstore.group.seeds import chosen_seeds; "
        "torch.nn.Linear(1, 1); torch.manual_seed(7); torch.nn.Linear(1, 1); torch.manual_seed(42); "
        "print(chosen_seeds())"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout == "[7, 42]\n"
