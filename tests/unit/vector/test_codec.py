"""The codecs in which updates travel: against slow reference code, at their edges, and on bytes that no encoder writes.

A block codec, such as `Int8Block(256)`, cuts the values into blocks of that size. It sends a bfloat16 *scale* for each
block, followed by a small integer *code* for each value. A value is decoded as its code times its block's scale.
"""

import struct
from itertools import zip_longest
from typing import get_args, get_type_hints

import numpy as np
import pytest

from swarm.charter.manifest import Reduce
from swarm.errors import ProtocolError
from swarm.vector.blocks import Int4Block, Int8Block
from swarm.vector.codec import Codec, make_codec
from swarm.vector.few_bit_codecs import Int2Block, Int3Block
from swarm.vector.floats import Bfloat16Codec, Float32Codec
from swarm.vector.grid import MAX_MAGNITUDE, Vector
from tests.unit.vector.arrays import (
    BFLOAT16_INFINITY,
    BFLOAT16_ONE,
    bfloat16_bits,
    floats_from_bits,
    gaussian,
    nearest_bfloat16,
)

CODECS = [
    Int8Block(256),
    Int8Block(7),
    Int8Block(200_000),
    Int4Block(64),
    Int4Block(7),
    Int3Block(256),
    Int2Block(128),
    Bfloat16Codec(),
    Float32Codec(),
]
FOR_EACH_CODEC = pytest.mark.parametrize("codec", CODECS, ids=lambda codec: f"{codec.name}-{codec.encoded_bytes(1000)}")
INT8_MAX_CODE = 127
INT4_MAX_CODE = 7
SCALE_BYTES = 2


def round_trip(codec: Codec, values: Vector) -> Vector:
    return codec.decode(codec.encode(values), values.size)


class ReferenceEncoding:
    """A block codec's definition, computed one value at a time in double precision."""

    def __init__(self, values: Vector, block: int, max_code: int) -> None:
        self.scale_bytes = b""
        self.codes: list[int] = []
        self.decoded: list[float] = []
        for start in range(0, len(values), block):
            block_values = values[start : start + block]
            scale = nearest_bfloat16(max(abs(block_values)) / np.float32(max_code))
            block_codes = [round(float(value) / scale) for value in block_values]
            self.scale_bytes += struct.pack("<H", bfloat16_bits(scale))
            self.codes += block_codes
            self.decoded += [code * scale for code in block_codes]


@pytest.mark.parametrize(("elements", "block"), [(1, 256), (255, 256), (256, 256), (1000, 256), (50, 7)])
def test_int8_layout_and_values_match_the_definition(elements: int, block: int) -> None:
    values = gaussian(elements)
    reference = ReferenceEncoding(values, block, INT8_MAX_CODE)

    data = Int8Block(block).encode(values)

    assert data == reference.scale_bytes + struct.pack(f"{elements}b", *reference.codes)
    assert Int8Block(block).decode(data, elements).tolist() == reference.decoded


@pytest.mark.parametrize(("elements", "block"), [(1, 64), (2, 64), (63, 64), (64, 64), (1001, 64), (50, 7)])
def test_int4_layout_and_values_match_the_definition(elements: int, block: int) -> None:
    values = gaussian(elements)
    reference = ReferenceEncoding(values, block, INT4_MAX_CODE)
    # The first half of the codes fills the low four bits of the bytes, and the second half the high ones.
    half = (elements + 1) // 2
    pairs = zip_longest(reference.codes[:half], reference.codes[half:], fillvalue=0)
    code_bytes = bytes((low & 0xF) | (high & 0xF) << 4 for low, high in pairs)

    data = Int4Block(block).encode(values)

    assert data == reference.scale_bytes + code_bytes
    assert Int4Block(block).decode(data, elements).tolist() == reference.decoded


@pytest.mark.parametrize("codec", [Int8Block(128), Int8Block(204_800), Int4Block(64)], ids=lambda codec: codec.name)
def test_decoded_values_do_not_depend_on_tile_boundaries(codec: Codec) -> None:
    """Codecs work through long vectors in *tiles*. These slices hold whole blocks, but are cut across the tiles."""
    values = gaussian(500_001)
    slice_elements = 204_800

    decoded = round_trip(codec, values)

    for start in range(0, values.size, slice_elements):
        bounds = slice(start, start + slice_elements)
        assert round_trip(codec, values[bounds]).tobytes() == decoded[bounds].tobytes()


def test_halves_round_to_even() -> None:
    values = np.array([127, 0.5, 1.5, 2.5, -0.5, -1.5, -2.5, -127], np.float32)

    scale, *codes = struct.unpack("<H8b", Int8Block(8).encode(values))

    assert scale == BFLOAT16_ONE
    assert codes == [127, 0, 2, 2, 0, -2, -2, -127]


def test_bfloat16_rounds_to_nearest_with_ties_to_even() -> None:
    rounded_bits = {
        0x3F80_0000: 0x3F80,  # exact
        0x3F80_7FFF: 0x3F80,  # just below a tie
        0x3F80_8000: 0x3F80,  # a tie that goes down
        0x3F80_8001: 0x3F81,  # just above a tie
        0x3F81_8000: 0x3F82,  # a tie that goes up
        0xBF81_8000: 0xBF82,  # the same, but negative
        0x8000_0000: 0x8000,  # negative zero
        0x0001_8000: 0x0002,  # subnormal
    }
    codec = Bfloat16Codec()

    data = codec.encode(floats_from_bits(*rounded_bits))

    assert struct.unpack("<8H", data) == tuple(rounded_bits.values())
    assert codec.decode(data, 8).view(np.uint32).tolist() == [bits << 16 for bits in rounded_bits.values()]


@pytest.mark.parametrize(
    ("codec", "max_error"),
    [(Int8Block(128), 0.0066), (Int4Block(64), 0.109), (Bfloat16Codec(), 0.0017)],
    ids=["int8", "int4", "bfloat16"],
)
def test_rms_error_on_gaussian_values_is_in_the_expected_range(codec: Codec, max_error: float) -> None:
    values = gaussian(262_144)

    error = round_trip(codec, values) - values

    assert max_error / 2 < np.sqrt(np.mean(error**2)) < max_error


@FOR_EACH_CODEC
@pytest.mark.parametrize("elements", [0, 1, 256, 70_001, 262_145])
def test_all_readers_agree(codec: Codec, elements: int) -> None:
    data = codec.encode(gaussian(elements))
    assert len(data) == codec.encoded_bytes(elements)

    decoded = codec.decode(memoryview(data), elements)
    assert decoded.dtype == np.float32
    assert decoded.shape == (elements,)

    out = np.full(elements, 7, np.float32)
    codec.decode_into(data, out)
    assert out.tobytes() == decoded.tobytes()

    # `accumulate` adds the decoded values times a weight to a sum, or with `is_first` replaces the sum.
    weight = 3
    weighted = np.float32(weight) * decoded
    total = gaussian(elements, seed=1)
    expected = total + weighted
    codec.accumulate(bytearray(data), elements, weight, total)
    assert total.tobytes() == expected.tobytes()
    codec.accumulate(data, elements, 1, total, is_checked=True)
    assert total.tobytes() == (expected + decoded).tobytes()
    codec.accumulate(data, elements, weight, total, is_first=True)
    assert total.tobytes() == weighted.tobytes()


@FOR_EACH_CODEC
@pytest.mark.parametrize(("elements", "stride"), [(1, 1), (256, 3), (70_001, 17)])
def test_measuring_an_encoding_equals_measuring_its_values(codec: Codec, elements: int, stride: int) -> None:
    data = codec.encode(gaussian(elements))
    decoded = codec.decode(data, elements)
    other = decoded + gaussian(elements, seed=1)

    squares, sample = codec.squares_and_sample(data, elements, stride)
    product = codec.inner_product(data, other)

    assert sample.tobytes() == decoded[::stride].tobytes()
    assert squares == pytest.approx(np.square(decoded, dtype=np.float64).sum(), rel=1e-4)
    assert product == pytest.approx(np.dot(decoded.astype(np.float64), other), rel=1e-4)


@FOR_EACH_CODEC
@pytest.mark.parametrize("elements", [0, 1, 70_001, 262_145])
def test_reported_error_is_the_value_minus_the_decoded_value(codec: Codec, elements: int) -> None:
    values = gaussian(elements)
    values[::17] = -0.0
    error = np.full(elements, 7, np.float32)

    data = codec.encode(values, lost_N=error)

    assert data == codec.encode(values)
    assert error.tobytes() == (values - codec.decode(data, elements)).tobytes()


def test_is_checked_skips_validation() -> None:
    with_invalid_code = struct.pack("<H3b", BFLOAT16_ONE, 5, -128, 1)
    out = np.empty(3, np.float32)

    Int8Block(4).decode_into(with_invalid_code, out, is_checked=True)

    assert out.tolist() == [5, -128, 1]


@FOR_EACH_CODEC
def test_unaligned_bytes_decode_alike(codec: Codec) -> None:
    data = codec.encode(gaussian(100))

    at_odd_address = memoryview(b"x" + data)[1:]

    assert codec.decode(at_odd_address, 100).tobytes() == codec.decode(data, 100).tobytes()


def test_encoding_accepts_a_read_only_slice_and_does_not_change_it() -> None:
    values = gaussian(1000)
    original = values.copy()
    read_only = values[3:700]
    read_only.flags.writeable = False

    assert Int8Block(64).encode(read_only) == Int8Block(64).encode(original[3:700].copy())
    assert values.tobytes() == original.tobytes()


def test_zeros_have_scale_zero() -> None:
    zeros = np.array([0, -0.0, 0, 0, -0.0, -0.0], np.float32)

    assert Int8Block(4).encode(zeros) == bytes(2 * SCALE_BYTES + zeros.size)
    assert Int4Block(4).encode(zeros) == bytes(2 * SCALE_BYTES + zeros.size // 2)


@pytest.mark.parametrize(("codec", "max_code"), [(Int8Block(4), INT8_MAX_CODE), (Int4Block(4), INT4_MAX_CODE)])
@pytest.mark.parametrize("tiny", [1e-45, 1e-40, 1.2e-38, 1e-36, 1.6e-36])
def test_tiny_values_never_become_infinite(codec: Codec, max_code: int, tiny: float) -> None:
    values = np.array([tiny, -tiny, tiny / 3], np.float32)

    decoded = round_trip(codec, values)

    # The error is at most one scale, or the whole block if that scale would be subnormal.
    assert np.isfinite(decoded).all()
    assert np.abs(decoded - values).max() <= max(tiny / max_code, max_code * np.finfo(np.float32).tiny)


@FOR_EACH_CODEC
def test_the_largest_values_survive(codec: Codec) -> None:
    values = np.array([MAX_MAGNITUDE, -MAX_MAGNITUDE, 1], np.float32)
    max_error = MAX_MAGNITUDE / (3 if codec.name in ("int2", "int3") else INT4_MAX_CODE)

    assert np.allclose(round_trip(codec, values), values, rtol=2**-8, atol=max_error)


@FOR_EACH_CODEC
@pytest.mark.parametrize("bad_value", [np.nan, np.inf, -np.inf, 2.0**101, -(2.0**101)])
@pytest.mark.parametrize("index", [0, 70_000])
def test_encode_refuses_what_is_not_finite_or_too_large(codec: Codec, bad_value: float, index: int) -> None:
    values = gaussian(70_001)
    values[index] = bad_value

    with pytest.raises(ValueError, match="did training diverge"):
        codec.encode(values)


def test_a_signalling_nan_is_refused_without_a_warning() -> None:
    signalling_nan = floats_from_bits(0x7F80_0001)

    for codec in CODECS:
        with pytest.raises(ValueError, match="NaN"):
            codec.encode(signalling_nan)
    with pytest.raises(ProtocolError):
        Float32Codec().check(signalling_nan.tobytes(), 1)


@pytest.mark.parametrize(
    ("codec", "three_values"),
    [
        pytest.param(Int8Block(4), struct.pack("<H3b", BFLOAT16_ONE, 5, -128, 1), id="int8 code -128"),
        pytest.param(Int4Block(4), struct.pack("<H2B", BFLOAT16_ONE, 0x08, 0x01), id="int4 code -8"),
        pytest.param(Bfloat16Codec(), struct.pack("<3H", BFLOAT16_ONE, BFLOAT16_ONE, BFLOAT16_INFINITY), id="bfloat16"),
        pytest.param(Float32Codec(), struct.pack("<3f", 1, 2, np.inf), id="float32"),
    ],
)
def test_a_refused_chunk_changes_nothing(codec: Codec, three_values: bytes) -> None:
    total = gaussian(3)

    with pytest.raises(ProtocolError):
        codec.accumulate(three_values, 3, 1, total)
    with pytest.raises(ProtocolError):
        codec.decode_into(three_values, total)
    with pytest.raises(ProtocolError):
        codec.decode(three_values, 3)

    assert total.tobytes() == gaussian(3).tobytes()


@pytest.mark.parametrize("codec", [Int8Block(1), Int4Block(1), Bfloat16Codec(), Float32Codec()], ids=lambda c: c.name)
def test_the_largest_that_an_encoder_writes_is_the_largest_accepted(codec: Codec) -> None:
    data = codec.encode(np.array([MAX_MAGNITUDE], np.float32))
    # Block codecs begin with the scale, and the others with the only value. Raise that by one unit.
    width = SCALE_BYTES if codec.name.startswith("int") else len(data)
    raised_bits = int.from_bytes(data[:width], "little") + 1
    too_large = raised_bits.to_bytes(width, "little") + data[width:]

    codec.check(data, 1)
    with pytest.raises(ProtocolError, match="out of range"):
        codec.check(too_large, 1)


@pytest.mark.parametrize("block", [1, 4, 6, 7])
@pytest.mark.parametrize("index", range(6))
def test_a_zero_scale_admits_no_code_in_any_block(block: int, index: int) -> None:
    elements = 6
    codec = Int8Block(block)
    data = bytearray(codec.encode(np.zeros(elements, np.float32)))
    codes_start = len(data) - elements

    data[codes_start + index] = 1
    with pytest.raises(ProtocolError, match="scale zero"):
        codec.check(data, elements)

    # The same code is valid once its block has a scale.
    struct.pack_into("<H", data, SCALE_BYTES * (index // block), BFLOAT16_ONE)
    codec.check(data, elements)


def test_make_codec_gives_the_expected_sizes() -> None:
    assert make_codec("int8", 256).encoded_bytes(257) == 2 * SCALE_BYTES + 257
    assert make_codec("int4", 256).encoded_bytes(257) == 2 * SCALE_BYTES + 129
    assert make_codec("bfloat16", 256).encoded_bytes(257) == 2 * 257
    assert make_codec("float32", 256).encoded_bytes(257) == 4 * 257


def test_make_codec_refuses_bad_arguments() -> None:
    with pytest.raises(ValueError, match="fp4"):
        make_codec("fp4", 256)
    with pytest.raises(ValueError, match="block"):
        make_codec("int8", 0)


def test_every_codec_a_charter_can_name_can_be_made_and_is_tested_here() -> None:
    names = set(get_args(get_type_hints(Reduce)["codec"])) - {"plugin"}  # which stands for an installed codec

    assert {make_codec(name, 128).name for name in names} == names
    assert {codec.name for codec in CODECS} == names


@pytest.mark.parametrize("codec", [Int8Block(128), Int4Block(64)], ids=["int8", "int4"])
def test_the_norm_bound_is_exact_whether_or_not_the_scales_alone_decide(codec: Codec) -> None:
    constant = np.full(1000, 3, np.float32)
    spike = np.zeros(1000, np.float32)
    spike[-1] = -50

    for values in (gaussian(1000), constant, spike):
        data = codec.encode(values)
        rms = float(np.sqrt(np.mean(codec.decode(data, values.size).astype(np.float64) ** 2)))
        for factor in (0.0, 0.5, 0.9999, 1.0001, 2.0, 100.0):
            assert codec.is_within(data, values.size, max_rms=factor * rms) == (factor > 1)
