"""Random programs with `Trainer` and `Module` end with the same weights, bit for bit, if they are interrupted."""

import copy
import random
from functools import partial
from itertools import pairwise

import pytest

import kvstore
from tests.kvstore.conftest import Job

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import Module, Trainer  # noqa: E402

pytestmark = pytest.mark.slow

EPOCHS, LAYERS, WIDTH = 6, 3, 16
OPTIMIZERS = [
    ("sgd", {}), ("sgd", {"momentum": 0.9, "wd": 0.01, "rescale_grad": 0.5}), ("nag", {"momentum": 0.5}),
    ("adam", {"lr_mult": {"0": 2}}), ("rmsprop", {"clip_gradient": 0.1}),
    (torch.optim.SGD, {"momentum": 0.9}), (torch.optim.Adam, {}),
]  # fmt: skip
SCHEDULES = [{"name": "factor", "step": 2, "factor": 0.7}, {"name": "cosine", "max_update": 20, "warmup_steps": 3}]


class Net(torch.nn.ParameterList):
    """Its layers have one shape, so nothing but the result tells if they get each other's state."""

    __call__ = torch.nn.Module.__call__

    def forward(self, inputs):
        for weight in self:
            inputs = (inputs @ weight).tanh()
        return inputs


def noise(seed, rows):
    return torch.randn(rows, WIDTH, generator=torch.Generator().manual_seed(seed))


class Program:
    """A script that trains some of the layers in each epoch. It is interrupted before the epochs in `stops`."""

    def __init__(self, seed, kind, folder):
        draw = random.Random(f"{kind} {seed}")
        self.kind, self.path = kind, folder / "states"
        self.optimizer, params = OPTIMIZERS[seed % len(OPTIMIZERS)]
        self.params = params | {"lr": 0.05}
        self.rates = {draw.randrange(EPOCHS - 1): rate for rate in (0.02, 0.004)}
        if isinstance(self.optimizer, str) and draw.random() < 0.6:
            self.params["schedule"], self.rates = draw.choice(SCHEDULES), {}
        threshold = 0.5 if kind == "Trainer" else 2**-7
        self.compression = draw.choice([None, *[{"type": "2bit", "threshold": threshold}] * 2])
        self.workers = draw.choice([1, 2])
        self.servers = [draw.randint(1, 3) for _ in range(EPOCHS)]
        self.average, self.lossless, self.freezes_first = (draw.random() < 0.5 for _ in range(3))
        self.trained = [draw.sample(range(LAYERS), draw.randint(1, LAYERS)) for _ in range(EPOCHS)]
        self.batch_sizes = [draw.choice([4, 5, 8]) for _ in range(EPOCHS)]
        self.stops = sorted(draw.sample(range(1, EPOCHS), 2))
        self.weights = Net(noise(layer, WIDTH) / 4 for layer in range(LAYERS))

    def run(self, weights, begin, end):
        """Return each rank's network and learning rates, from a new job."""
        train = partial(self.train, weights, begin, end)
        if self.workers == 1:
            return [train(kvstore.create("device"))]
        settings = {"timeout": 30.0, "transport": "tcp", "rate_limit": 10_000 if self.lossless else None}
        job = Job()
        try:
            job.start(self.workers, self.servers[begin], "dist_sync", settings, self.average)
            return job.parallel(train)
        finally:
            job.close()

    def train(self, weights, begin, end, kv):
        net, rates = copy.deepcopy(weights), []
        self.freeze(net, begin if self.freezes_first else 0)
        if self.kind == "Module":
            module = Module(net, torch.nn.functional.mse_loss, kv, self.compression, self.optimizer, self.params)
            trainer, save, load = module.trainer, module.save_optimizer_states, module.load_optimizer_states
            for epoch in sorted(self.rates.keys() & range(begin)):  # as in MXNet, its file has no settings
                trainer.set_learning_rate(self.rates[epoch])
        else:
            trainer = Trainer(net, self.optimizer, self.params, kv, self.compression)
            save, load = trainer.save_states, trainer.load_states
        if begin:
            load(self.path)
        data = torch.utils.data.TensorDataset(noise(10, 10 * self.workers), noise(11, 10 * self.workers))
        sampler = torch.utils.data.DistributedSampler(data, self.workers, kv.rank)
        for epoch in range(begin, end):
            rates.append(trainer.learning_rate)
            if epoch in self.stops and epoch != begin and self.compression:  # as in MXNet, no file has the residuals
                kv.clear_gradient_compression(flush=False)
                trainer.set_gradient_compression(self.compression)
            if epoch in self.rates:
                trainer.set_learning_rate(self.rates[epoch])
            self.freeze(net, epoch)
            loader = torch.utils.data.DataLoader(data, self.batch_sizes[epoch], sampler=sampler)
            if self.kind == "Trainer":
                sampler.set_epoch(epoch)
                for inputs, targets in loader:
                    net.zero_grad()
                    (net(inputs) - targets).square().sum().backward()
                    trainer.step(len(inputs) * self.workers)
            elif epoch == begin:
                module.fit(loader, epoch + 1, begin_epoch=epoch)
            else:
                module.fit(loader)
        save(self.path)
        return net, rates

    def freeze(self, net, epoch):
        for layer, weight in enumerate(net):
            weight.requires_grad_(layer in self.trained[epoch])


@pytest.mark.parametrize("seed", range(14))
@pytest.mark.parametrize("kind", ["Trainer", "Module"])
def test_an_interrupted_program_equals_an_uninterrupted_one(kind, seed, tmp_path):
    program = Program(seed, kind, tmp_path)
    net = program.weights
    expected, expected_rates = program.run(net, 0, EPOCHS)[0]
    assert not all(map(torch.equal, expected, net, strict=True))
    for begin, end in pairwise([0, *program.stops, EPOCHS]):
        results = program.run(net, begin, end)
        assert [rates for _, rates in results] == [expected_rates[begin:end]] * program.workers
        net = results[0][0]
    for net, _ in results:
        torch.testing.assert_close(net.state_dict(), expected.state_dict(), rtol=0, atol=0)


def step_size(trainer, weight, batch_size=1):
    before, weight.grad = weight[0].item(), torch.ones_like(weight)
    trainer.step(batch_size)
    return before - weight[0].item()


@pytest.mark.parametrize("has_settings", [True, False], ids=["this release", "0.7.0"])
def test_the_threshold_applies_to_the_scripts_gradient_at_any_batch_size(tmp_path, has_settings):
    weight = torch.nn.Parameter(torch.zeros(4))
    trainer = Trainer([weight], "sgd", {"lr": 1}, "device", {"type": "2bit", "threshold": 0.5})
    trainer.kvstore.save_optimizer_states(tmp_path / "states", has_settings)
    trainer.load_states(tmp_path / "states")
    assert [step_size(trainer, weight, size) for size in (256, 4, 1024)] == [0.5 / 256, 0.5 / 4, 0.5 / 1024]


@pytest.mark.parametrize("whole", [False, True])
def test_the_saved_optimizer_replaces_the_scripts(tmp_path, whole):
    weight = torch.nn.Parameter(torch.zeros(4))
    saved = Trainer([weight], "sgd", {"lr": 1, "schedule": {"name": "factor", "step": 1, "factor": 0.5}})
    step_size(saved, weight)
    (saved.kvstore.save if whole else saved.save_states)(tmp_path / "states")
    trainer = Trainer([weight], "adam", {"lr": 0.1})
    (trainer.kvstore.load if whole else trainer.load_states)(tmp_path / "states")
    assert step_size(trainer, weight) == trainer.learning_rate == 0.5


@pytest.mark.parametrize("optimizer", ["sgd", torch.optim.SGD])
def test_a_module_keeps_its_settings(tmp_path, optimizer):
    saved, module = (Module(Net([torch.zeros(4)]), print, "device", None, optimizer, {"lr": lr}) for lr in (1, 0.25))
    saved.save_optimizer_states(fname=tmp_path / "states")
    module.load_optimizer_states(fname=tmp_path / "states")
    assert step_size(module.trainer, module.net[0]) == 0.25
    with pytest.raises(kvstore.errors.ParameterError, match=r"begin_epoch: got 3, expected .* to epochs \(2\)"):
        module.fit([], 2, begin_epoch=3)


def test_one_worker_continues_from_the_states_of_two(make_job, tmp_path):
    def train(kv):
        weight = torch.nn.Parameter(torch.zeros(4))
        trainer = Trainer([weight], "sgd", {"lr": 1, "momentum": 0.5}, kv)
        if kv.num_workers == 1:
            trainer.load_states(tmp_path / "states")
        size = step_size(trainer, weight, None)
        trainer.save_states(tmp_path / "states")
        return size

    assert make_job(2).parallel(train) == [1, 1]
    assert train(kvstore.create("device")) == 1.5
