"""The form that `plan` and `bench-codec` predict for a lossless pull."""

from dataclasses import replace

import pytest

from kvstore.server.measure.coding import CodecCost, lossless_pull

SLOW_LINK = 1e6


@pytest.mark.parametrize(("workers", "bits"), [(1, 1.6), (2, 8 / 3), (3, 4), (7, 4), (8, 8), (127, 8), (128, 32)])
def test_the_levels_of_a_2bit_sum(workers, bits):
    push = CodecCost(share=2 / 32, has_levels=True, decodes_on_workers=False)
    assert 32 * lossless_pull(push, workers, SLOW_LINK).share == pytest.approx(bits)


def test_payloads_are_the_other_workers_but_all_are_decoded():
    assert lossless_pull(CodecCost(share=0.125, decode=1e-9), 4, SLOW_LINK) == ("payloads", 0.375, 4e-9)


@pytest.mark.parametrize(("rate", "form"), [(1.79e8, "payloads"), (1.8e8, "plain")])
def test_the_cpu_counts_twice(rate, form):
    """Payloads save 0.875 of the bytes, less 1 ns of copying each, and cost 2 x 2 ns. That is even at 179.5 MB/s."""
    assert lossless_pull(CodecCost(share=0.125, decode=1e-9), 2, rate).form == form


@pytest.mark.parametrize(("rate", "form"), [(0.99e9, "payloads"), (1e9, "plain"), (1e10, "plain")])
def test_from_8_gbit_not_even_a_free_decoding_pays(rate, form):
    assert lossless_pull(CodecCost(share=0.125), 2, rate).form == form


def test_a_sparse_sum_has_the_elements_of_any_worker_and_is_decoded_once():
    push = CodecCost(share=0.125, decode=1e-9, density=0.1)
    form, share, decode = lossless_pull(push, 8, SLOW_LINK)
    assert (form, share, decode) == ("sparse", pytest.approx(1.25 * (1 - 0.9**8)), 1e-9)
    assert lossless_pull(push, 2, SLOW_LINK).form == "payloads"


def test_a_codec_may_refuse_to_have_its_payloads_forwarded():
    push = CodecCost(share=0.125)
    assert lossless_pull(replace(push, decodes_on_workers=False), 2, SLOW_LINK) == ("plain", 1, 0)
