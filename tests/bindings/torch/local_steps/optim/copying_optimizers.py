"""Optimizers that hold their own copy of the weights, in the ways that training scripts do."""

from contextlib import nullcontext

import torch
from torch import nn


class MasterSGD(torch.optim.Optimizer):
    """Keeps master weights in its state, from the first step on, or with `eager` from the start."""

    def __init__(self, parameters, lr=0.02, eager=False):
        super().__init__(parameters, {"lr": lr})
        for parameter in self.param_groups[0]["params"] if eager else ():
            self._state_of(parameter)

    def _state_of(self, parameter):
        state = self.state[parameter]
        if not state:
            master = parameter.detach().float().clone()
            state.update(master=master, momentum=torch.zeros_like(master))
        return state

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self._state_of(parameter)
            state["momentum"].mul_(0.5).add_(parameter.grad.float())
            parameter.copy_(state["master"].sub_(state["momentum"], alpha=self.defaults["lr"]))

    def load_state_dict(self, state_dict):
        """PyTorch casts the state to the parameters' dtype. Version 2.16 warns of that unless it is asked to."""
        with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)(False):
            super().load_state_dict(state_dict)
        for index, state in state_dict["state"].items():
            parameter = self.param_groups[0]["params"][index]
            self.state[parameter] = {name: one.to(parameter.device, copy=True) for name, one in state.items()}


class Beside:
    """An optimizer of torch.optim trains the masters, in groups that reorder them, and the script copies them."""

    def __init__(self, parameters, lr=0.02):
        self.masters = {parameter: nn.Parameter(parameter.detach().float().clone()) for parameter in parameters}
        groups = [{"params": [one for one in self.masters.values() if one.dim() == dim]} for dim in (1, 2)]
        self.optimizer = torch.optim.SGD(groups, lr, momentum=0.5)

    @torch.no_grad()
    def step(self):
        for parameter, master in self.masters.items():
            master.grad = parameter.grad.float()
        self.optimizer.step()
        for parameter, master in self.masters.items():
            parameter.copy_(master)
