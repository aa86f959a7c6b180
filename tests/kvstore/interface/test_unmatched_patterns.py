"""A pattern of `per_key` or of an optimizer's multipliers that matches no key gets one warning."""

from __future__ import annotations

import numpy as np
import pytest

import kvstore
from kvstore.bindings import mxnet_like as mx
from kvstore.values.patterns import GeneratedPatterns, PatternCheck

KEYS = ["fc.weight", "fc.bias", "embedding", "norm.scale", 7]
ONES = dict.fromkeys(KEYS, np.ones(4, np.float32))
TWO_BIT = {"type": "2bit", "threshold": 0.5}
SETTINGS = {
    "per_key": lambda kv, names: kv.set_gradient_compression(TWO_BIT, dict.fromkeys(names, "none")),
    "lr_mult": lambda kv, names: kv.set_optimizer("sgd", lr_mult=dict.fromkeys(names, 2)),
    "wd_mult": lambda kv, names: kv.set_optimizer("sgd", wd_mult=dict.fromkeys(names, 0)),
    "multipliers": lambda kv, names: kv.set_learning_rate(multipliers=dict.fromkeys(names, 2)),
}
each_setting = pytest.mark.parametrize("argument", SETTINGS)


@pytest.fixture
def warnings(caplog):
    return lambda: [text for text in caplog.messages if "no key" in text]


@pytest.fixture
def kv():
    store = kvstore.create("device")
    store.set_optimizer("sgd")
    return store


@each_setting
@pytest.mark.parametrize("repeats", [False, True])
def test_one_warning_names_the_pattern_and_similar_keys(kv, warnings, argument, repeats):
    kv.init(ONES)
    for step in range(4):
        if repeats or not step:
            SETTINGS[argument](kv, ["*.weight", "*.bais", "7"])
        kv.push(ONES)

    (text,) = warnings()
    assert text.startswith(f"{argument}: the pattern '*.bais' matches no key")
    assert "similar keys are 'fc.bias', " in text


@pytest.mark.slow
@each_setting
def test_a_job_warns_once_for_all_ranks(make_job, warnings, argument):
    def train(kv):
        kv.set_optimizer("sgd")
        SETTINGS[argument](kv, ["*.weight", "*.bais"])
        kv.init(ONES)
        for _ in range(3):
            kv.pushpull(ONES)

    make_job(2).parallel(train)
    (text,) = warnings()
    assert text.startswith(f"{argument}: the pattern '*.bais'")


@each_setting
def test_keys_may_be_created_just_before_their_first_push(kv, warnings, argument):
    SETTINGS[argument](kv, ["norm.*", "7"])
    for _ in range(3):
        for key, value in ONES.items():
            if key not in kv:
                kv.init(key, value)
            kv.pushpull(key, value)
    kv.close()
    assert warnings() == []


def test_a_script_with_one_step_is_warned_when_it_closes_the_store(kv, warnings):
    SETTINGS["per_key"](kv, ["*.bais"])
    kv.init(ONES)
    kv.push(ONES)
    kv.close()
    assert len(warnings()) == 1


def test_later_pushes_are_not_checked(kv, monkeypatch):
    SETTINGS["per_key"](kv, ["*.bais"])
    kv.init(ONES)
    kv.push(ONES)
    kv.push(ONES)
    monkeypatch.setattr(PatternCheck, "before_push", lambda *_: pytest.fail("a third push was checked"))
    kv.push(ONES)


def trained(kv, values=ONES):
    kv.init(values)
    kv.push(values)
    kv.push(values)


def test_corrected_and_generated_patterns_get_no_warning(kv, warnings):
    SETTINGS["lr_mult"](kv, ["*.bais"])
    SETTINGS["lr_mult"](kv, ["*.bias"])
    kv.set_gradient_compression(TWO_BIT, GeneratedPatterns({"other/*": "none"}))
    trained(kv)
    assert warnings() == []


@pytest.mark.parametrize("keys", [[0, 1, 2], ["fc_weight", "fc_bias", "bn_beta"]])
def test_param_idx2name_gets_no_warning_but_a_pattern_beside_it_does(warnings, keys):
    kv, names = mx.kv.create("local"), dict(enumerate(["fc_weight", "fc_bias", "bn_beta"]))
    kv.set_optimizer(mx.optimizer.SGD(param_idx2name=names, wd_mult={"*_gama": 0}))
    trained(kv, {key: mx.nd.ones(1) for key in keys})
    (text,) = warnings()
    assert "'*_gama'" in text


def test_only_multipliers_take_brackets_literally(kv, warnings):
    SETTINGS["lr_mult"](kv, ["w[0]"])
    SETTINGS["per_key"](kv, ["w[0]"])
    trained(kv, {"w[0]": 1.0})
    assert [text.split(":")[0] for text in warnings()] == ["per_key"]


def test_many_unmatched_patterns_are_summarized(kv, caplog):
    SETTINGS["lr_mult"](kv, [f"layer{number}" for number in range(100)])
    trained(kv)
    assert caplog.messages[5:] == ["lr_mult: 95 more patterns match no key, the first of which is 'layer5'"]
