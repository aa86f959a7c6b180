"""`Settings`: what it parses, and that each public signature takes what it declares."""

import copy
import importlib
import inspect

import numpy as np
import pytest

import kvstore
from kvstore.errors import ParameterError
from kvstore.local_steps.settings import DECLARATIONS, Interface, Settings, names_of

SWITCHES = ["auto_scale", "balance", "cpu_offload", "auto_resume", "sync_frozen", "detect_edits", "share_data"]


@pytest.mark.parametrize("name", SWITCHES)
@pytest.mark.parametrize(("given", "value"), [("false", False), ("True", True), (0, False), (np.True_, True)])
def test_every_switch_reads_text_and_numbers(name, given, value):
    assert getattr(Settings.parse({name: given}, Interface.TRAINER), name) is value


def test_balance_as_text_does_what_it_says():
    def balancer(text):
        return kvstore.LocalSteps(
            kvstore.create("device"), {"w": np.zeros(2)}, balance=text
        )._engine.run.schedule.balancer

    assert balancer("false") is None and balancer("true") is not None


@pytest.mark.parametrize("name", ["balance", "auto_resume", "sync_frozen"])
def test_a_switch_refuses_other_text(name):
    with pytest.raises(ParameterError, match=f"'{name}' is 'auto'"):
        Settings.parse({name: "auto"}, Interface.TORCH)


@pytest.mark.parametrize(
    ("unknown", "closest"), [("every", "sync_every"), ("learning_rate", "outer_lr"), ("momentum", "outer_momentum")]
)
def test_an_unknown_name_is_refused_with_the_setting_that_it_means(unknown, closest):
    with pytest.raises(ParameterError, match=f"no setting '{unknown}'; available, closest first: {closest},"):
        Settings.parse({unknown: 1}, Interface.TRAINER)


def test_text_gives_the_same_settings_as_values():
    text = {"sync_every": " 50", "delay": "AUTO", "outer_lr": "0.5", "round_deadline": "2min", "outlier_factor": "none"}
    values = Settings(sync_every=50, delay="auto", outer_lr=0.5, round_deadline=120.0, outlier_factor=None)
    assert Settings.parse(text, Interface.ARRAYS) == values


def test_each_setting_that_must_match_is_compared():
    matching = {name for name, declaration in DECLARATIONS.items() if declaration.must_match}
    assert Settings().values_to_compare().keys() & DECLARATIONS.keys() == matching


def load(path):
    module, _, name = path.partition(":")
    if "." in module:
        pytest.importorskip({"huggingface": "transformers"}.get(module.split(".")[-1], module.split(".")[-1]))
    return getattr(importlib.import_module(module), name)


TRAINER = "kvstore.bindings.huggingface:LocalStepsCallback"
LIGHTNING = "kvstore.bindings.lightning:LocalStepsCallback"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "interface", "objects"),
    [
        ("kvstore:LocalSteps", Interface.ARRAYS, {"kv", "arrays"}),
        ("kvstore.bindings.torch:LocalSteps", Interface.TORCH, {"model", "optimizer", "ddp"}),
        ("kvstore.bindings.accelerate:use_local_steps", Interface.TORCH, {"accelerator", "model", "optimizer"}),
        (TRAINER, Interface.TRAINER, set()),
        (LIGHTNING, Interface.LIGHTNING, set()),
    ],
)
def test_a_signature_has_the_declared_names_and_defaults(path, interface, objects):
    parameters = {name: one for name, one in inspect.signature(load(path)).parameters.items() if name not in objects}
    if parameters.pop("settings", None) is None:
        assert set(parameters) == set(names_of(interface))
    defaults = {name: parameter.default for name, parameter in parameters.items()}
    # The array class never balances by default, and says so in its signature.
    expected = Settings(balance=False) if interface is Interface.ARRAYS else Settings()
    assert Settings.parse(defaults, interface) == expected


@pytest.mark.slow
@pytest.mark.parametrize("path", [TRAINER, LIGHTNING])
@pytest.mark.parametrize("wrong", [{"outer_lr": -1}, {"delay": "soon"}, {"fragments": 0}, {"replica_size": "two"}])
def test_a_callback_refuses_a_wrong_value_when_it_is_created(path, wrong):
    with pytest.raises(ParameterError) as raised:
        load(path)(**wrong)
    assert [raised.value.parameter] == list(wrong)


@pytest.mark.slow
@pytest.mark.parametrize("path", [TRAINER, LIGHTNING])
def test_a_callback_keeps_its_settings_in_a_copy_and_refuses_their_assignment(path):
    callback = copy.deepcopy(load(path)(sync_every="auto", share_data="true", balance="false", outer_momentum=0))
    assert callback._cycle.settings == Settings("auto", share_data=True, balance=False, outer_momentum=0.0)
    for name in DECLARATIONS:
        with pytest.raises(AttributeError, match=f"pass {name}=2 when"):
            setattr(callback, name, 2)
