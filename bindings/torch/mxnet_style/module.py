"""An MXNet-style `Module`: a network with its loss, optimizer and store, and a training loop."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager, suppress
from itertools import chain, repeat
from os import PathLike
from typing import Any, cast

import numpy as np

import torch
from kvstore.base import keyword_alias
from kvstore.bindings.torch.communication.differing_tensors import equalize
from kvstore.bindings.torch.communication.store import Compression, Store
from kvstore.bindings.torch.model.parameters import Exclusion, refused
from kvstore.bindings.torch.mxnet_style.trainer import Optimizer, Trainer
from kvstore.store import KVStore
from torch import Tensor, nn

type Loss = Callable[[Tensor, Tensor], Tensor]
"""A function from the outputs and targets of a batch to their mean loss, a single number."""

_SAMPLES = "fit/samples"
"""The key that sums the batch sizes of all workers in each step."""


class Module:
    """A network with its loss, its optimizer and a training loop, in the style of MXNet's Module.

    A loader yields batches (inputs, targets), or (inputs, more inputs, ..., targets), as `torch.utils.data.DataLoader`
    does. Batches are moved to the device of the network's parameters. All ranks create the module at the same point,
    and start from rank 0's weights.

    Args:
        net: The network to train.
        loss: A function `loss(outputs, targets)` that returns the mean over the samples of a batch.
        kvstore: A store, or the name of one. Default: None, which is the job's store, or "device" outside a job.
        compression_params: The codec for the gradients: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto"}`. `gradkv codecs` lists the codecs. Default: None, which sets no codec.
        optimizer: A `torch.optim` class or instance, which runs on this worker. Or the name of a store optimizer, such
            as "sgd" or "adam", which runs in the store. Default: `torch.optim.SGD`.
        optimizer_params: The arguments of the optimizer's class, such as `{"lr": 0.1}`, or the parameters of the store
            optimizer, such as `{"learning_rate": 0.1}`. Default: None.
        hierarchical: In a job on several machines, sum the gradients uncompressed within each machine first, so that a
            gradient crosses the link between machines only once. Default: True.
        detect_edits: Notice weights that are changed outside of the optimizer, and keep them equal on all ranks. That
            reads the weights twice in each step. Default: True.

    Raises:
        ParameterError: An argument is invalid.
        UnknownNameError: The optimizer, the codec or the store is not registered.
        NotSupportedError: Compression was requested on a "local" store.
        ConfigError: A `torch.optim` optimizer was combined with a "dist_async" store.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from kvstore.bindings.torch import Module

        module = Module(torch.nn.Linear(8, 2), torch.nn.CrossEntropyLoss(), optimizer_params={"lr": 0.1})
        torch.manual_seed(module.kvstore.rank)  # different data on each worker
        batches = [(inputs, (inputs[:, 0] > 0).long()) for inputs in torch.randn(10, 32, 8)]

        module.fit(batches, epochs=2)
        print(module.score(batches))
    """

    def __init__(
        self,
        net: nn.Module,
        loss: Loss,
        kvstore: Store | None = None,
        compression_params: Compression | None = None,
        optimizer: Optimizer = torch.optim.SGD,
        optimizer_params: Mapping[str, Any] | None = None,
        *,
        hierarchical: bool = True,
        detect_edits: bool = True,
    ) -> None:
        """Validate `net` and `loss`, and create the `Trainer`, which joins the store and copies rank 0's weights."""
        if not isinstance(net, nn.Module) or not callable(loss):
            raise refused("net, loss", f"{type(net).__name__}, {type(loss).__name__}", "a torch.nn.Module, a function")

        self.net = net
        self.loss = loss
        self.trainer = Trainer(
            net,
            optimizer,
            optimizer_params,
            kvstore,
            compression_params,
            hierarchical=hierarchical,
            detect_edits=detect_edits,
        )
        self._epochs = 0

    @property
    def kvstore(self) -> KVStore:
        """The store through which the gradients are summed."""
        return self.trainer.kvstore

    def fit(
        self,
        loader: Iterable[Any],
        epochs: int = 1,
        validation: Iterable[Any] | None = None,
        *,
        begin_epoch: int | None = None,
    ) -> None:
        """Train the network. Every rank calls it with its own shard of the data; rank 0 shows progress and its loss.

        Each step equals that of a single process on all workers' batches combined, even if their sizes differ. A worker
        that runs out of batches contributes zero gradients until the epoch ends for all. If the optimizer runs in the
        store, neither holds: all batches have equal weight, and all workers need the same number of them.

        Each step pools BatchNorm's running statistics. After each epoch, the workers take rank 0's other buffers, so
        all have the same model. Workers of an asynchronous store wait for nobody, and keep their own buffers.

        Args:
            loader: An iterable of this worker's batches. `set_epoch` of its `DistributedSampler` is called for each
                epoch.
            epochs: The number of passes over `loader`. Default: 1.
            validation: A loader that rank 0 scores after each epoch. That must take less than `KVSTORE_PEER_TIMEOUT`,
                because the other ranks wait at their next step. Default: None.
            begin_epoch: How many of the `epochs` a resumed training has already done. They are skipped. Default: None,
                which skips none.

        Raises:
            ParameterError: `epochs` or `begin_epoch` is invalid, or a batch contains objects other than tensors.
        """
        if not isinstance(epochs, int) or epochs < 1:
            raise refused("epochs", repr(epochs), "an integer >= 1")
        if begin_epoch is not None:
            if not isinstance(begin_epoch, int) or not 0 <= begin_epoch <= epochs:
                raise refused("begin_epoch", repr(begin_epoch), f"an integer from 0 to epochs ({epochs})")
            self._epochs = begin_epoch

        if self.trainer.optimizer is not None:
            # If workers are lost, the servers scale this sum up like the gradients.
            self.kvstore.mark_averaged(_SAMPLES)
            self.kvstore.broadcast(_SAMPLES, np.zeros((), np.int64))

        # Importing rich draws a random number, which would change the course of a seeded script.
        random_state = random.getstate()
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

        random.setstate(random_state)

        # Only rank 0 prints, and the progress bar is shown only on a terminal.
        steps = len(loader) if isinstance(loader, Sized) else None
        console = Console(quiet=self.kvstore.rank != 0, highlight=False, markup=False, soft_wrap=True)
        columns = TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn()
        hidden = console.quiet or not console.is_terminal
        with Progress(*columns, console=console, transient=True, disable=hidden) as progress:
            bar = progress.add_task("")
            for epoch in range((begin_epoch or 0) + 1, epochs + 1):
                sampler: Any = getattr(loader, "sampler", None)
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(self._epochs)

                name = f"epoch {epoch}/{epochs}"
                start = time.monotonic()
                loss = 0.0
                progress.reset(bar, total=steps, description=name)
                for loss in self._run_epoch(loader):
                    progress.update(bar, advance=1, description=f"{name}: loss {loss:.4f}")
                self._epochs += 1

                text = f"{name}  loss {loss:.4f}"
                if validation is not None and self.kvstore.rank == 0:
                    text += f"  score {self.score(validation):.4f}"
                with suppress(OSError):  # A full disk must not end the training.
                    console.print(f"{text}  {time.monotonic() - start:.1f} s")

    @keyword_alias("fname", "path")
    def save_optimizer_states(self, path: str | PathLike[str]) -> None:
        """Save the optimizer's state and update counts. If the optimizer runs on servers, every rank must call it.

        Args:
            path: The file to write. MXNet's keyword `fname` works too.
        """
        if self.trainer.optimizer is None:
            self.kvstore.save_optimizer_states(path)
        else:
            self.trainer.save_states(path)

    @keyword_alias("fname", "path")
    def load_optimizer_states(self, path: str | PathLike[str]) -> None:
        """Load a file of `save_optimizer_states`, on every rank. As in MXNet, the optimizer keeps its settings.

        Args:
            path: The file to read. MXNet's keyword `fname` works too.

        Raises:
            CheckpointError: The file is corrupt, or belongs to another model or torch optimizer. Nothing has changed.
        """
        # Loading replaces the groups' settings too, so remember them and put them back afterwards.
        optimizer = self.trainer.optimizer
        groups = [] if optimizer is None else optimizer.param_groups
        settings = [{name: value for name, value in group.items() if name != "params"} for group in groups]
        self.trainer.load_states(path)
        for group, group_settings in zip([] if optimizer is None else optimizer.param_groups, settings, strict=True):
            group.update(group_settings)

    def score(self, loader: Iterable[Any], metric: Callable[[Tensor, Tensor], Any] | None = None) -> float:
        """Evaluate the network on this worker only, in evaluation mode and without gradients.

        Args:
            loader: An iterable of batches, each with its targets last.
            metric: A function `metric(outputs, targets)` that returns the mean over a batch. Default: None, which is
                the accuracy for integer targets, and `loss` otherwise.

        Returns:
            The mean of the metric over all samples, or 0 if there are none.
        """
        total = 0.0
        samples = 0
        with self._evaluating():
            for batch in loader:
                *inputs, targets = self._moved(batch)
                measure = metric or (self.loss if targets.is_floating_point() else accuracy)
                total += float(measure(self.net(*inputs), targets)) * len(targets)
                samples += len(targets)
        return total / max(samples, 1)

    def predict(self, loader: Iterable[Any] | Tensor) -> Tensor:
        """Run the network on this worker only, in evaluation mode and without gradients.

        Args:
            loader: An iterable of batches, whose targets are ignored, or of batches with inputs only. It may also be a
                single tensor of inputs.

        Returns:
            The outputs for all samples, in order, as one tensor on the CPU.
        """
        with self._evaluating():
            outputs = []
            for batch in [loader] if isinstance(loader, Tensor) else loader:
                moved = self._moved(batch, least=1)
                outputs.append(self.net(*(moved[:-1] or moved)).cpu())  # Drop the targets, if there are any.
            return torch.cat(outputs) if outputs else torch.empty(0)

    def _run_epoch(self, loader: Iterable[Any]) -> Iterator[float]:
        """Train for one epoch, and yield this worker's running mean loss after each of its batches.

        With a torch optimizer, each loss is weighted by its batch's size, and this worker keeps stepping with zero
        gradients until no worker has a batch left. At the end, the workers of a synchronous store get rank 0's buffers,
        except for a replacement.
        """
        self.net.train()
        total_loss = 0.0
        samples_seen = 0

        # With a torch optimizer, this worker keeps stepping until no worker has a batch left.
        steps_jointly = self.trainer.optimizer is not None
        count_factor = (
            self.kvstore.num_slots if self.kvstore.average else 1
        )  # This cancels an averaging store's division.

        for batch in chain(loader, repeat(None)) if steps_jointly else loader:
            # A batch of None means that this worker has run out. The batch sizes are summed during the forward pass.
            *inputs, targets = [()] if batch is None else self._moved(batch)
            samples = len(targets)
            total_handle = (
                self.kvstore.pushpull_async(_SAMPLES, np.asarray(samples * count_factor, np.int64))
                if steps_jointly
                else None
            )

            self.net.zero_grad()
            loss = None if batch is None else self.loss(self.net(*inputs), cast(Tensor, targets))

            # Weight the loss by this batch's size over the mean size of all workers' batches.
            share = 1.0
            if total_handle is not None:
                samples_of_all = int(total_handle.wait())
                if not samples_of_all:
                    break
                share = samples * self.kvstore.num_slots / samples_of_all

            if loss is not None:
                (loss * share).backward()
                total_loss = total_loss + float(loss.detach()) * samples
                samples_seen = samples_seen + samples
            self.trainer._count_samples(samples)
            self.trainer.step()
            if loss is not None:
                yield total_loss / samples_seen

        store = self.kvstore
        # The epochs of a replacement worker end at other steps than those of the workers that began the job.
        if store.num_slots > 1 and not store.type.endswith("_async") and not store.replaces:
            self._equalize_buffers()

    def _equalize_buffers(self) -> None:
        """Give all ranks rank 0's buffers, as DDP does, except those that it ignores or that the `state_dict` lacks."""
        saved = self.net.state_dict().keys()
        excluded = Exclusion().select(self.net)
        if buffers := {name: b for name, b in self.net.named_buffers() if name in saved and id(b) not in excluded}:
            equalize(self.kvstore.group, buffers, "the model's buffers")

    def _moved(self, batch: Any, least: int = 2) -> list[Any]:
        """Return the tensors of a batch as a list, on the network's device.

        Raises ParameterError if the batch has fewer than `least` entries, or an entry that is not a tensor.
        """
        tensors = list(batch) if isinstance(batch, list | tuple) else [batch]
        if len(tensors) < least or not all(isinstance(tensor, Tensor) for tensor in tensors):
            batch_text = f"a batch of ({', '.join(type(item).__name__ for item in tensors)})"
            raise refused("loader", batch_text, "batches of tensors: (inputs, targets)")

        device = next(self.net.parameters()).device
        return [tensor.to(device) for tensor in tensors]

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        """Put the network into evaluation mode without gradients for the block, and restore its mode afterwards."""
        training = self.net.training
        self.net.eval()
        try:
            with torch.no_grad():
                yield
        finally:
            self.net.train(training)


def accuracy(outputs: Tensor, targets: Tensor) -> float:
    """Return the fraction of samples whose largest output is the target class. `outputs` is (samples, classes)."""
    return float((outputs.argmax(1) == targets).float().mean())
