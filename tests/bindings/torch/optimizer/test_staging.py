"""How gradients are laid out in pinned memory."""

import itertools

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.communication.staging import pack

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("width", "layers"), [(768, 3), (720, 8), (2560, 5), (4096, 9)])
def test_a_few_blocks_hold_a_transformers_gradients_with_little_waste(width, layers):
    layer = [0, 6, *[4 * width] * 4, *(4 * factor * width**2 for factor in (3, 1, 4, 4))]
    nbytes = dict(enumerate(layer * layers))
    blocks = pack(nbytes)
    assert sorted(key for _, offsets in blocks for key in offsets) == list(nbytes)
    for size, offsets in blocks:
        spans = sorted((offset, offset + nbytes[key]) for key, offset in offsets.items())
        assert size.bit_count() == 1 and all(start % 8 == 0 for start, _ in spans)
        assert all(end <= start for (_, end), (start, _) in itertools.pairwise([*spans, (size, size)]))
    assert len(blocks) <= 5 and sum(size for size, _ in blocks) < 1.2 * sum(nbytes.values())
