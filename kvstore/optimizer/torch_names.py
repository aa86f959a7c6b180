"""PyTorch's names for optimizer arguments. A name is translated only where it selects the same formula."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from kvstore.validation import canonical, given_twice, wrong_parameter

ONLY_IN_TORCH = (
    *("adadelta", "adafactor", "adamax", "asgd", "lbfgs"),
    *("muon", "nadam", "radam", "rprop", "sparseadam"),
)
"""The optimizers of `torch.optim` that servers lack. Errors must not suggest that their names are misspelled."""

_SAME = {"lr": "learning_rate", "weight_decay": "wd"}
"""PyTorch's names that mean the same as a parameter of every rule."""
_OF_RULE = {"rmsprop": {"alpha": "gamma1"}}
"""PyTorch's names that mean the same as a parameter of one rule, by rule."""
_DIFFERENT = {
    "adagrad": {"weight_decay": "wd instead, which is decoupled; PyTorch's weight_decay is added to the gradient"},
    "rmsprop": {"eps": "epsilon instead, which is added under the square root; PyTorch's eps is added after it"},
    "sgd": {"nesterov": "False; the optimizer 'nag' has Nesterov momentum"},
    "signum": {"weight_decay": "wd (added to the gradient) or wd_lh (decoupled) instead"},
}
"""Arguments that would train differently than in PyTorch unless they are 0 or False, and what to use instead."""


def translate(optimizer: str, fields: Collection[str], params: Mapping[str, object]) -> dict[str, object]:
    """Return `params` with PyTorch's argument names replaced by the optimizer's own. Unknown names are kept.

    `betas` becomes `beta1` and `beta2`, and Adam's `eps` becomes `epsilon` with `bias_corrected_epsilon`. Arguments
    without an equivalent are dropped if they are 0 or False, except RMSProp's `eps`. The result is a new dict.

    Args:
        optimizer: The registered name of the optimizer.
        fields: The names of its parameters.
        params: The user's arguments.

    Raises:
        ParameterError: A parameter is given under two names, or PyTorch's argument has no equivalent.
    """
    owner = f"optimizer {optimizer!r}"
    unsupported = _DIFFERENT.get(optimizer, {})
    synonyms = _SAME | _OF_RULE.get(optimizer, {})
    translated: dict[str, object] = {}
    given_as: dict[str, str] = {}

    for given_name, value in params.items():
        name = canonical(given_name, (*fields, *synonyms, *unsupported, "betas", "eps"))
        if name in fields:
            own_params = {name: value}
        elif name in unsupported:
            # A value of 0 or False has no effect and is dropped, except that `eps` is always rejected here.
            if value or name == "eps":
                raise wrong_parameter(owner, given_name, value, unsupported[name])
            own_params = {}
        elif name == "betas" and "beta1" in fields and "beta2" in fields:
            own_params = dict(zip(("beta1", "beta2"), _pair(value, owner), strict=True))
        elif name == "eps" and "bias_corrected_epsilon" in fields:
            own_params = {"epsilon": value, "bias_corrected_epsilon": True}
        else:
            own_params = {synonyms.get(name, name): value}

        # Reject two arguments that set the same field, such as `lr` and `learning_rate`.
        for field in own_params:
            if given_as.setdefault(field, given_name) != given_name:
                raise given_twice(owner, given_as[field], given_name)
        translated |= own_params
    return translated


def _pair(betas: object, owner: str) -> Sequence[object]:
    """Return the two elements of `betas`, a sequence or text such as "(0.9, 0.999)", without converting them.

    Raises ParameterError unless there are exactly two.
    """
    pair = betas.strip().strip("()[]").split(",") if isinstance(betas, str) else betas
    if not isinstance(pair, Sequence) or len(pair) != 2:
        raise wrong_parameter(owner, "betas", betas, "two numbers, such as (0.9, 0.999)")
    return pair
