"""The codecs int2 and int3 against a slow oracle, at their edges, and on bytes no encoder makes."""

import struct
from collections.abc import Callable
from types import ModuleType

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from swarm.chain.run import max_quantised_norm
from swarm.errors import ProtocolError
from swarm.vector.fallback import few_bits as plain_few_bits
from swarm.vector.few_bit_codecs import FewBitCodec, Int2Block, Int3Block
from swarm.vector.few_bits import few_bits
from swarm.vector.grid import MAX_MAGNITUDE, Vector

BLOCK = 64
CODECS = Int2Block(BLOCK), Int3Block(BLOCK)
SCALES = {"int2": (1, 4), "int3": (1, 3, 6, 10)}
GUESSES = {"int2": (1.2,), "int3": (0.6, 1.3, 2.3)}
each_codec = pytest.mark.parametrize("codec", CODECS, ids=lambda codec: codec.name)
SIZES = st.sampled_from((64, 128, 256))
SUBNORMAL = 2.0**-133
VALUES = st.floats(-(2.0**98), 2.0**98, width=32) | st.floats(-2, 2, width=32) | st.sampled_from([0.0, -0.0, SUBNORMAL])


def as_bfloat16(value: float) -> float:
    """Return the nearest bfloat16, found by search."""
    bits = int(np.float32(abs(value)).view(np.uint32)) >> 16
    candidates = np.array([bits << 16, (bits + 1) << 16], np.uint32).view(np.float32)
    return float(np.copysign(min(candidates, key=lambda one: abs(float(one) - abs(value))), value))


def slow_decoded(values: Vector, name: str) -> list[float]:
    """One block by the definition, a value at a time in double precision."""
    sizes = SCALES[name]
    guesses = GUESSES[name]
    place = max(range(len(values)), key=lambda i: abs(values[i]))
    others = [abs(float(value)) for i, value in enumerate(values) if i != place]
    mean = sum(others) / len(others)
    guessed = [sizes[sum(value > guess * mean for guess in guesses)] for value in others]
    along = sum(value * size for value, size in zip(others, guessed, strict=True))
    scale = as_bfloat16(along / sum(size * size for size in guessed))
    decoded = [float(np.copysign(min(sizes, key=lambda size: abs(abs(x) / scale - size)) * scale, x)) for x in values]
    decoded[place] = as_bfloat16(float(values[place]))
    return decoded


@each_codec
@pytest.mark.parametrize("elements", [2, 63, 64])
def test_values_match_the_definition(elements: int, codec: FewBitCodec) -> None:
    values = np.random.default_rng(elements).standard_normal(elements).astype(np.float32)
    assert codec.decode(codec.encode(values), elements).tolist() == slow_decoded(values, codec.name)


def test_int2_has_the_expected_byte_layout() -> None:
    values = np.full(BLOCK, 1, np.float32)
    values[[1, 16, 33, 50]] = -1, 4, -4, -9
    codes = bytes([0b00_00_10_00, 0b00_11_00_01, *bytes(14)])
    assert Int2Block(BLOCK).encode(values) == head(1, -9, 50) + codes


def test_int3_has_the_expected_byte_layout() -> None:
    values = np.full(BLOCK, 1, np.float32)
    values[[1, 16, 33, 49, 50]] = -1, 3, -6, 10, -20
    lower = bytes([0b00_00_10_00, 0b10_01_00_01, *bytes(14)])
    upper = bytes([0b0000_0000, 0b0101_0000, *bytes(6)])
    data = head(1, -20, 50) + lower + upper
    assert np.array_equal(Int3Block(BLOCK).decode(data, BLOCK), values)


def head(scale: float, largest: float, place: int) -> bytes:
    """The bytes before the codes of a single block."""
    return struct.pack("<HHB", *(int(np.float32(one).view(np.uint32)) >> 16 for one in (scale, largest)), place)


@pytest.mark.parametrize(
    ("codec", "size", "gaussian", "t3"), [(Int2Block(128), 0.3, 0.33, 0.38), (Int3Block(256), 0.4, 0.19, 0.27)]
)
def test_quantisation_error_stays_within_its_bound(codec: FewBitCodec, size: float, gaussian: float, t3: float) -> None:
    random = np.random.default_rng(0)
    for values, max_error in ((random.standard_normal(2**20), gaussian), (random.standard_t(3, 2**20), t3)):
        _check_error(codec, values.astype(np.float32), size, max_error)


def _check_error(codec: FewBitCodec, values: Vector, size: float, most: float) -> None:
    lost = np.empty_like(values)
    assert len(codec.encode(values, lost)) <= size * values.size
    assert np.sqrt(np.mean(lost**2) / np.mean(values**2)) <= most


@each_codec
def test_blocks_of_one_magnitude_and_of_one_huge_value_are_nearly_exact(codec: FewBitCodec) -> None:
    equal = np.full(BLOCK, -3.3, np.float32)
    huge = np.zeros(BLOCK, np.float32)
    huge[17] = 1e30
    beside = equal.copy()
    beside[17] = 1e30
    for values in (equal, huge, beside):
        assert np.allclose(codec.decode(codec.encode(values), BLOCK), values, rtol=2**-8, atol=0)


def test_norm_bound_allows_the_worst_case_growth_from_quantising() -> None:
    """Most values are just above 2.5 scales and count as 4, and the others are small and count as 1."""
    values = np.repeat(np.array([0.065, 1.91, 1.912], np.float32), (44, 174, 38))
    for codec in (Int2Block(256), Int3Block(256)):
        norm = float(np.linalg.norm(values))
        assert codec.is_within(codec.encode(values), 256, max_quantised_norm(codec, norm / 16))


@each_codec
def test_zero_values_encode_to_zero_bytes(codec: FewBitCodec) -> None:
    assert not any(codec.encode(np.array([0, -0.0, 0, 1e-40], np.float32)))


def test_a_scale_is_never_above_the_largest_value() -> None:
    """Just below the smallest normal bfloat16, the mean of some equal values is rounded up to it."""
    values = np.full(129, np.uint32(0x007F7FFF).view(np.float32))
    for codec in (Int2Block(256), Int3Block(256)):
        codec.check(codec.encode(values), values.size)


@each_codec
def test_no_decoded_value_is_above_the_largest_magnitude(codec: FewBitCodec) -> None:
    values = np.full(BLOCK, 0.15 * MAX_MAGNITUDE, np.float32)
    values[:11] = MAX_MAGNITUDE
    assert codec.decode(codec.encode(values), BLOCK).max() == MAX_MAGNITUDE


@given(values=hnp.arrays(np.float32, st.integers(0, 300), elements=VALUES), block=SIZES, bits=st.sampled_from((2, 3)))
def test_compiled_or_not_the_bits_are_the_same(values: Vector, block: int, bits: int) -> None:
    compiled, plain = (_both_ways(loops, bits, values, block) for loops in (few_bits, plain_few_bits))
    assert compiled == plain


def _both_ways(loops: ModuleType, bits: int, values: Vector, block: int) -> list[bytes]:
    blocks = -(-values.size // block)
    heads = np.empty(blocks, np.uint16), np.empty(blocks, np.uint16), np.empty(blocks, np.uint8)
    packed = np.empty(blocks * block // 8 * bits, np.uint8)
    lost = np.empty_like(values)
    largest = loops.encode(bits, values, block, *heads, packed, lost)
    out = np.empty_like(values)
    total = np.ones_like(values)
    loops.decode(bits, out, block, *heads, packed, 1.0, False)
    loops.decode(bits, total, block, *heads, packed, 3.5, True)
    assert np.array_equal(lost, values - out)
    return [struct.pack("f", largest), *(each.tobytes() for each in (*heads, packed, lost, out, total))]


def broken(codec: FewBitCodec, change: Callable[[np.ndarray], None]) -> bytes:
    """A good encoding of 100 values, whose blocks have 64 and 36, with some bytes changed."""
    values = np.random.default_rng(1).standard_normal(100).astype(np.float32)
    data = np.frombuffer(codec.encode(values), np.uint8).copy()
    change(data)
    return data.tobytes()


def _set(place: int, *new: int) -> Callable[[np.ndarray], None]:
    def change(data: np.ndarray) -> None:
        data[place : place + len(new)] = new

    return change


def _code_beside_the_largest(data: np.ndarray) -> None:
    turn, rest = divmod(int(data[8]), BLOCK // 4)
    data[10 + rest] |= 1 << (2 * turn)


@each_codec
@pytest.mark.parametrize(
    ("change", "what"),
    [
        (_set(0, 0x80, 0xBF), "scale"),
        (_set(0, 0x80, 0x7F), "scale"),
        (_set(0, 0x01, 0x00), "scale"),
        (_set(0, 0x00, 0x45), "scale"),
        (_set(0, 0x00, 0x00), "scale zero"),
        (_set(4, 0x80, 0x7F), "largest value"),
        (_set(4, 0xC0, 0xFF), "largest value"),
        (_set(4, 0x00, 0x80), "largest value"),
        (_set(4, 0x01, 0x00), "largest value"),
        (_set(8, BLOCK), "place"),
        (_set(9, 36), "place"),
        (_code_beside_the_largest, "beside a largest value"),
        (_set(41, 0xC0), "padding"),
    ],
)
def test_bytes_that_no_encoder_writes_are_refused(
    codec: FewBitCodec, change: Callable[[np.ndarray], None], what: str
) -> None:
    codec.check(broken(codec, lambda data: None), 100)
    with pytest.raises(ProtocolError, match=what):
        codec.check(broken(codec, change), 100)


@pytest.mark.parametrize(("place", "what"), [(26 + 37 % 8, "beside a largest value"), (-1, "padding")])
def test_upper_bits_that_no_encoder_makes_are_refused(place: int, what: str) -> None:
    codec = Int3Block(BLOCK)
    values = np.ones(100, np.float32)
    values[37] = 9
    data = bytearray(codec.encode(values))
    data[place] |= 1 << (37 // 8 if place > 0 else 7)
    with pytest.raises(ProtocolError, match=what):
        codec.check(bytes(data), 100)


@each_codec
@pytest.mark.parametrize("block", [0, 4, 100, 512])
def test_unsupported_block_sizes_are_refused(codec: FewBitCodec, block: int) -> None:
    with pytest.raises(ValueError, match="64, 128 or 256"):
        type(codec)(block)
