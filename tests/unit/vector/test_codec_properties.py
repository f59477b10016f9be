"""Properties of the codecs in which updates travel: error bounds, sums, and readers that accept only valid bytes.

int8 and int4 cut the values into blocks. They send a bfloat16 *scale* for each block, and then a small integer *code*
for each value, which stands for that multiple of the scale.
"""

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from swarm.errors import ProtocolError
from swarm.vector.blocks import Int4Block, Int8Block
from swarm.vector.codec import Codec, make_codec
from swarm.vector.grid import MAX_MAGNITUDE, Vector
from tests.unit.vector.arrays import count_blocks

FEW_BIT_CODECS = {"int2", "int3"}
MAX_CODES = {"int8": 127, "int4": 7}
SCALE_BYTES = 2
SMALLEST_NORMAL = float(np.finfo(np.float32).tiny)

VALUES = st.floats(-MAX_MAGNITUDE, MAX_MAGNITUDE, width=32) | st.floats(-2, 2, width=32) | st.sampled_from([0.0, -0.0])
VECTORS = hnp.arrays(np.float32, st.integers(0, 70), elements=VALUES)
NON_EMPTY_VECTORS = hnp.arrays(np.float32, st.integers(1, 70), elements=VALUES)
BLOCK_SIZES = st.integers(1, 80)
ANY_NAME = st.sampled_from(["float32", "bfloat16", "int8", "int4", "int3", "int2"])
INT8_OR_INT4 = st.sampled_from(sorted(MAX_CODES))
POSITIONS = st.integers(min_value=0)
"""Tests take these modulo a length."""


def make_any_codec(name: str, block: int) -> Codec:
    """Return a codec with this size of blocks, or with one of the three sizes that int2 and int3 support."""
    if name in FEW_BIT_CODECS:
        block = (64, 128, 256)[block % 3]
    return make_codec(name, block)


CODECS = st.builds(make_any_codec, ANY_NAME, BLOCK_SIZES)


def have_same_bits(a: Vector, b: Vector) -> bool:
    return a.dtype == b.dtype == np.float32 and a.tobytes() == b.tobytes()


def assert_refused(codec: Codec, data: bytes | bytearray, elements: int, cause: str) -> None:
    """Check that every reader refuses these bytes, and leaves its output as it was."""
    data = bytes(data)
    out = np.full(elements, 5, np.float32)
    with pytest.raises(ProtocolError, match=cause):
        codec.check(data, elements)
    with pytest.raises(ProtocolError, match=cause):
        codec.decode_into(data, out)
    for is_first in (False, True):
        with pytest.raises(ProtocolError, match=cause):
            codec.accumulate(data, elements, 1, out, is_first=is_first)
    assert (out == 5).all()


@given(name=INT8_OR_INT4, values=VECTORS, block=BLOCK_SIZES)
def test_a_blockwise_error_is_at_most_half_a_scale(name: str, values: Vector, block: int) -> None:
    codec = make_codec(name, block)
    too_small_for_a_scale = SMALLEST_NORMAL * MAX_CODES[name]

    errors = np.abs(values.astype(np.float64) - codec.decode(codec.encode(values), values.size))

    for start in range(0, values.size, block):
        largest = float(np.abs(values[start : start + block]).max())
        if largest <= too_small_for_a_scale:
            max_error = too_small_for_a_scale
        else:
            scale = largest / MAX_CODES[name] * (1 + 2**-8)  # bfloat16 may round it up by that much
            max_error = scale / 2
        assert errors[start : start + block].max() <= max_error


@given(values=VECTORS)
def test_a_bfloat16_error_is_at_most_half_a_unit(values: Vector) -> None:
    codec = make_codec("bfloat16", 1)
    exact = values.astype(np.float64)
    half_the_smallest_subnormal = 2.0**-134

    decoded = codec.decode(codec.encode(values), values.size)

    assert (np.abs(exact - decoded) <= np.maximum(np.abs(exact) * 2**-8, half_the_smallest_subnormal)).all()


@given(values=VECTORS)
def test_float32_is_lossless(values: Vector) -> None:
    codec = make_codec("float32", 1)

    assert have_same_bits(codec.decode(codec.encode(values), values.size), values)


@given(name=ANY_NAME, values=VECTORS, block=BLOCK_SIZES)
def test_encoding_passes_its_own_check_and_is_stable(name: str, values: Vector, block: int) -> None:
    sender = make_any_codec(name, block)
    receiver = make_any_codec(name, block)

    data = sender.encode(values)

    receiver.check(data, values.size)
    assert len(data) == receiver.encoded_bytes(values.size)
    assert data == receiver.encode(values)


@given(codec=CODECS, values=VECTORS)
def test_reported_quantisation_error_is_exact_and_does_not_change_the_encoding(codec: Codec, values: Vector) -> None:
    error = np.full(values.size, 7, np.float32)

    data = codec.encode(values, lost_N=error)

    assert data == codec.encode(values)
    assert have_same_bits(error, values - codec.decode(data, values.size))


@given(codec=CODECS.filter(lambda codec: codec.name not in FEW_BIT_CODECS), values=VECTORS)
def test_encoding_the_decoded_gives_the_same_bytes(codec: Codec, values: Vector) -> None:
    data = codec.encode(values)
    decoded = codec.decode(data, values.size)
    # The largest code times a scale that was rounded up may be slightly too large to be encoded.
    assume(np.abs(decoded).max(initial=0) <= MAX_MAGNITUDE)

    assert codec.encode(decoded) == data


@given(codec=CODECS, values=VECTORS, weight=st.integers(1, 2**20), is_first=st.booleans(), is_checked=st.booleans())
def test_accumulate_adds_the_weighted_values(
    codec: Codec, values: Vector, weight: int, is_first: bool, is_checked: bool
) -> None:
    data = codec.encode(values)
    total = np.linspace(-3, 3, values.size, dtype=np.float32)
    weighted = codec.decode(data, values.size).astype(np.float64) * weight
    exact = weighted if is_first else total + weighted

    codec.accumulate(data, values.size, weight, total, is_first=is_first, is_checked=is_checked)

    # There are three roundings to float32: of the weighted scale, of the product and of the sum.
    smallest_subnormal = 2.0**-149
    max_error = (np.abs(weighted) * 2 + np.abs(exact)) * 2.0**-24 + smallest_subnormal
    assert (np.abs(total - exact) <= max_error).all()


@given(codec=CODECS, values=VECTORS)
def test_with_weight_one_a_sum_rounds_once(codec: Codec, values: Vector) -> None:
    data = codec.encode(values)
    total = np.linspace(-3, 3, values.size, dtype=np.float32)
    expected = total + codec.decode(data, values.size)

    codec.accumulate(data, values.size, 1, total)

    assert have_same_bits(total, expected)


@given(codec=CODECS, data=st.binary(max_size=120), elements=st.integers(0, 60), has_right_size=st.booleans())
def test_readers_never_crash_and_accept_only_finite_values(
    codec: Codec, data: bytes, elements: int, has_right_size: bool
) -> None:
    if has_right_size:
        data = (data * 300)[: codec.encoded_bytes(elements)]

    try:
        decoded = codec.decode(data, elements)
    except ProtocolError:
        return

    assert decoded.shape == (elements,)
    assert np.isfinite(decoded).all()
    total = np.zeros(elements, np.float32)
    largest_weight = 2**20
    codec.accumulate(data, elements, largest_weight, total)
    assert np.isfinite(total).all()


@given(codec=CODECS, values=VECTORS, extra_bytes=st.sampled_from([-3, -2, -1, 1, 2, 3]))
def test_another_size_is_refused(codec: Codec, values: Vector, extra_bytes: int) -> None:
    data = bytes(codec.encode(values))

    resized = data[:extra_bytes] if extra_bytes < 0 else data + bytes(extra_bytes)

    assume(len(resized) != len(data))
    assert_refused(codec, resized, values.size, "bytes where")


BAD_SCALES = {
    "infinity": 0x7F80,
    "negative infinity": 0xFF80,
    "NaN": 0x7FC0,
    "signalling NaN": 0x7F81,
    "negative": 0xBF80,
    "negative zero": 0x8000,
    "subnormal": 0x0001,
    "largest subnormal": 0x007F,
    "1e38": 0x7E96,
}


@pytest.mark.parametrize("bits", BAD_SCALES.values(), ids=BAD_SCALES.keys())
@given(name=INT8_OR_INT4, values=NON_EMPTY_VECTORS, block=BLOCK_SIZES, position=POSITIONS)
def test_a_bad_scale_is_refused(bits: int, name: str, values: Vector, block: int, position: int) -> None:
    codec = make_codec(name, block)
    data = bytearray(codec.encode(values))

    offset = SCALE_BYTES * (position % count_blocks(values.size, block))
    data[offset : offset + SCALE_BYTES] = bits.to_bytes(SCALE_BYTES, "little")

    assert_refused(codec, data, values.size, "scale that is")


@given(values=NON_EMPTY_VECTORS, block=BLOCK_SIZES, position=POSITIONS)
def test_int8_refuses_the_code_that_no_encoder_writes(values: Vector, block: int, position: int) -> None:
    codec = Int8Block(block)
    data = bytearray(codec.encode(values))
    codes_start = len(data) - values.size

    data[codes_start + position % values.size] = 0x80

    assert_refused(codec, data, values.size, "code -128")


@given(values=NON_EMPTY_VECTORS, block=BLOCK_SIZES, position=POSITIONS)
def test_int4_refuses_the_code_that_no_encoder_writes(values: Vector, block: int, position: int) -> None:
    codec = Int4Block(block)
    data = bytearray(codec.encode(values))
    element = position % values.size

    # The first half of the codes fills the low four bits of the bytes, and the second half the high ones.
    half = (values.size + 1) // 2
    offset = len(data) - half + element % half
    if element < half:
        data[offset] = (data[offset] & 0xF0) | 0x08
    else:
        data[offset] = (data[offset] & 0x0F) | 0x80

    assert_refused(codec, data, values.size, "code -8")


ODD_SIZED_VECTORS = hnp.arrays(np.float32, st.sampled_from(range(1, 62, 2)), elements=VALUES)


@given(values=ODD_SIZED_VECTORS, block=BLOCK_SIZES, padding=st.integers(1, 15))
def test_int4_refuses_padding_that_is_not_zero(values: Vector, block: int, padding: int) -> None:
    codec = Int4Block(block)
    data = bytearray(codec.encode(values))
    assert data[-1] >> 4 == 0

    data[-1] |= padding << 4

    assert_refused(codec, data, values.size, "padding")


@given(name=INT8_OR_INT4, elements=st.integers(1, 70), block=BLOCK_SIZES, position=POSITIONS)
def test_a_zero_scale_with_a_code_is_refused(name: str, elements: int, block: int, position: int) -> None:
    codec = make_codec(name, block)
    data = bytearray(codec.encode(np.zeros(elements, np.float32)))
    codec.check(bytes(data), elements)
    codes_start = SCALE_BYTES * count_blocks(elements, block)

    data[codes_start + position % (len(data) - codes_start)] = 1

    assert_refused(codec, data, elements, "scale zero")


@given(
    name=st.sampled_from(["float32", "bfloat16"]),
    values=NON_EMPTY_VECTORS,
    position=POSITIONS,
    bad_value=st.sampled_from([np.nan, np.inf, -np.inf, 2.0**101, -(2.0**101), 1e38]),
)
def test_non_finite_or_too_large_value_is_refused(name: str, values: Vector, position: int, bad_value: float) -> None:
    codec = make_codec(name, 1)
    data = bytearray(codec.encode(values))
    width = len(data) // values.size

    offset = width * (position % values.size)
    data[offset : offset + width] = np.float32(bad_value).tobytes()[-width:]  # a bfloat16 is the upper half

    assert_refused(codec, data, values.size, "not finite")
