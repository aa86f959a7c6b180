"""Lightning, accelerate and the Hugging Face Trainer drive a `DistributedOptimizer` on two workers.

Each job also trains in one process on both workers' data. It returns, by case, the relative error of the progress and
the number of rounds. Seven batches in groups of three make an epoch end with a short group.
"""

from importlib.util import find_spec

import pytest

pytestmark = pytest.mark.slow


def compared(train, cases):
    import torch

    store, found = kvstore.joined("dist_sync") or kvstore.create("dist_sync"), {}  # noqa: F821
    for name, case in cases.items():
        progress = []
        for rank in (None, store.rank):
            torch.manual_seed(0)
            net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 8))
            data = torch.randn(7, 4, 8)[:, slice(None) if rank is None else slice(rank, None, 2)]
            start = torch.nn.utils.parameters_to_vector(net.parameters()).detach()
            before = sum(key["pushes"] for name, key in store.stats()["keys"].items() if "flags" not in name)
            train(net, data, rank is not None, **case)
            progress.append(torch.nn.utils.parameters_to_vector(net.parameters()).detach() - start)
        pushes = sum(key["pushes"] for name, key in store.stats()["keys"].items() if "flags" not in name) - before
        found[name] = [float((progress[1] - progress[0]).norm() / progress[0].norm()), pushes / 4]
    return found


def with_lightning():
    import lightning
    import torch

    from kvstore.bindings.torch import DistributedOptimizer
    from kvstore.errors import ConfigError

    def train(net, data, distributed, passes=1, skips=False, manual=False, scaled=False, hooks=False):
        class Model(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.net, self.automatic_optimization = net, not manual

            def training_step(self, inputs, number):
                loss = (self.net(inputs) - inputs).float().square().mean(1)
                if skips and number == 6:  # only rank 0 has a loss
                    return loss[::2].mean() / 2 if not distributed else None if RANK else loss.mean()  # noqa: F821
                if not manual:
                    return loss.mean()
                optimizer = self.optimizers()  # Lightning's wrapper
                optimizer.zero_grad()
                if (self.current_epoch, number) == (1, 0):
                    self.net.zero_grad()
                    optimizer.add_param_group({"params": list(self.net[2].parameters())})
                self.manual_backward(loss.mean())
                self.clip_gradients(optimizer, 0.1, "norm")
                return optimizer.step()

            def on_after_backward(self):
                if hooks and distributed and self.trainer.is_last_batch:
                    self.trainer.optimizers[0].synchronize()

            def on_before_optimizer_step(self, optimizer):
                if hooks and distributed:
                    optimizer.synchronize()

            def configure_optimizers(self):
                optimizer = torch.optim.SGD((self.net[0] if manual else self.net).parameters(), 0.5, momentum=0.9)
                if distributed:
                    optimizer = DistributedOptimizer(
                        optimizer, self.named_parameters(), backward_passes_per_step=passes
                    )
                return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

        scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
        lightning.Trainer(
            accelerator="cpu", max_epochs=2, accumulate_grad_batches=passes, barebones=True,
            gradient_clip_val=None if manual else 0.1,
            plugins=[lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", scaler)] if scaled else [],
        ).fit(Model(), torch.utils.data.DataLoader(data, batch_size=None))  # fmt: skip

    cases = {
        "accumulated, with hooks": {"passes": 3, "hooks": True},
        "scaled": {"passes": 3, "scaled": True},
        "manual": {"manual": True},
        "skipped, with hooks": {"passes": 3, "skips": True, "hooks": True},
        "scaled, with hooks": {"passes": 3, "scaled": True, "hooks": True},
    }
    found = compared(train, cases)

    # Without the guide's hooks, Lightning clips each rank's own gradients of an epoch's short last accumulation.
    try:
        compared(train, {"accumulated": {"passes": 3}})
    except ConfigError as error:
        found["accumulated"] = "on_before_optimizer_step" in str(error)
    return found


def with_hugging_face():
    import accelerate
    import torch
    import transformers

    from kvstore.bindings.torch import DistributedOptimizer

    def train(net, data, distributed, loop):
        optimizer = torch.optim.SGD(net.parameters(), 0.5, momentum=0.9)
        if distributed:
            optimizer = DistributedOptimizer(
                optimizer, net.named_parameters(), sync_when=lambda: accelerator.sync_gradients
            )
        if loop == "accelerate":
            accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=3)
            loader = torch.utils.data.DataLoader(data.flatten(0, 1), batch_size=data.shape[1])
            net, optimizer, loader = accelerator.prepare(net, optimizer, loader)
            for inputs in (inputs for _ in range(2) for inputs in loader):
                with accelerator.accumulate(net):
                    accelerator.backward((net(inputs) - inputs).square().mean())
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(net.parameters(), 0.1)
                    optimizer.step()
                    optimizer.zero_grad()
            return

        class Trainer(transformers.Trainer):
            def compute_loss(self, model, inputs, **_):
                return (model(inputs["input"]) - inputs["input"]).square().mean()

        arguments = transformers.TrainingArguments(
            str(FOLDER / f"{RANK}"), use_cpu=True, num_train_epochs=2, per_device_train_batch_size=1,  # noqa: F821
            gradient_accumulation_steps=3, max_grad_norm=0.1, report_to=[], disable_tqdm=True,
        )  # fmt: skip
        trainer = Trainer(net, arguments, train_dataset=[{"input": x} for x in data], optimizers=(optimizer, None))
        accelerator = trainer.accelerator
        trainer.train()

    return compared(train, {loop: {"loop": loop} for loop in ("accelerate", "Trainer")})


@pytest.mark.skipif(find_spec("lightning") is None, reason="Lightning is not installed")
def test_lightning(run_job, preloaded):
    for found in run_job(with_lightning, 2, 1, uses=[compared], python=preloaded).ok():
        assert found == {
            "accumulated": True,
            "accumulated, with hooks": [pytest.approx(0, abs=1e-4), 6],
            "scaled": [pytest.approx(0, abs=1e-2), 6],  # the layers compute in float16
            "manual": [pytest.approx(0, abs=1e-4), (14 + 7) / 2],
            "skipped, with hooks": [pytest.approx(0, abs=1e-4), 6],
            "scaled, with hooks": [pytest.approx(0, abs=1e-2), 6],
        }


@pytest.mark.skipif(find_spec("transformers") is None, reason="transformers is not installed")
def test_accelerate_and_the_hugging_face_trainer(run_job, preloaded):
    for found in run_job(with_hugging_face, 2, 1, uses=[compared], python=preloaded).ok():
        assert found == {loop: [pytest.approx(0, abs=1e-4), 6] for loop in ("accelerate", "Trainer")}
