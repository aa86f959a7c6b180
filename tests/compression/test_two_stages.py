"""What codecs declare about the DDP hook's all-reduce."""

import pytest

from kvstore.compression.registry import codec_class, make_codec, parse_params
from kvstore.compression.two_stages import encodes_twice

DECLARED = [  # settings; a fixed size; two stages; two stages for a subclass that declares nothing
    ("none natural 2bit 1bit", True, True, False),
    ("2bit,error_feedback=off 1bit,error_feedback=off", True, False, False),
    ("eden eden,bits=1 drive fp16 bf16 fp8 int8", True, True, True),
    ("balanced balanced,bits=1 qsgd,bits=4", False, True, True),
    ("qsgd,bits=2 terngrad topsum topk randomk dgc ef21 powersgd sparseloco", False, False, False),
]


@pytest.mark.parametrize(
    ("setting", "fixed", "twice", "subclass_twice"),
    [(setting, *rest) for settings, *rest in DECLARED for setting in settings.split()],
)
def test_built_in_codecs_and_their_subclasses(setting, fixed, twice, subclass_twice):
    params = parse_params(setting, top_level=False)
    codec = make_codec(params)
    assert (codec.fixed_payload_size, encodes_twice(codec)) == (fixed, twice)

    class DerivedParams(type(params), frozen=True, tag="derived"):
        pass

    class Derived(codec_class(params.type)):
        params_type = DerivedParams

    derived = Derived(DerivedParams(**{name: getattr(params, name) for name in params.__struct_fields__}))
    assert (derived.fixed_payload_size, encodes_twice(derived)) == (False, subclass_twice)
