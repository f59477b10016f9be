"""The codecs int2 and int3: against slow reference code, at their edges, and on bytes that no encoder writes.

Each block's largest value is sent separately, as a bfloat16 with its position. Every other value becomes a *code*: a
sign and one of a few *multiples* of the block's scale. An encoding holds all scales, all largest values, all positions,
the lower two bits of all codes, and for int3 their third bits.
"""

import struct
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
from tests.unit.vector.arrays import bfloat16_bits, count_blocks, floats_from_bits, gaussian, nearest_bfloat16

BLOCK = 64
FOR_BOTH_CODECS = pytest.mark.parametrize("codec", [Int2Block(BLOCK), Int3Block(BLOCK)], ids=lambda codec: codec.name)
MULTIPLES = {"int2": (1, 4), "int3": (1, 3, 6, 10)}
THRESHOLDS = {"int2": (1.2,), "int3": (0.6, 1.3, 2.3)}
"""To fit a scale, the encoder first guesses each value's multiple from these multiples of the mean magnitude."""


def reference_round_trip(block: Vector, name: str) -> list[float]:
    """Encode and decode one block by the definition, a value at a time in double precision."""
    values = block.tolist()
    multiples = MULTIPLES[name]
    largest_position = int(np.argmax(np.abs(block)))
    magnitudes = [abs(value) for position, value in enumerate(values) if position != largest_position]

    # The scale is the least-squares fit to the guessed multiples.
    mean = sum(magnitudes) / len(magnitudes)
    thresholds = [threshold * mean for threshold in THRESHOLDS[name]]
    guesses = [multiples[np.searchsorted(thresholds, magnitude)] for magnitude in magnitudes]
    scale = nearest_bfloat16(np.dot(magnitudes, guesses) / np.dot(guesses, guesses))

    decoded = []
    for value in values:
        nearest_multiple = multiples[np.argmin(np.abs(abs(value) / scale - np.array(multiples)))]
        decoded.append(float(np.copysign(nearest_multiple * scale, value)))
    decoded[largest_position] = nearest_bfloat16(values[largest_position])
    return decoded


def ones_except(values_by_position: dict[int, float], elements: int = BLOCK) -> Vector:
    values = np.ones(elements, np.float32)
    for position, value in values_by_position.items():
        values[position] = value
    return values


def pack_header(*, scale: float, largest: float, position: int) -> bytes:
    """Return the bytes before the codes of a single block."""
    return struct.pack("<HHB", bfloat16_bits(scale), bfloat16_bits(largest), position)


@FOR_BOTH_CODECS
@pytest.mark.parametrize("elements", [2, 63, 64])
def test_values_match_the_definition(elements: int, codec: FewBitCodec) -> None:
    values = gaussian(elements, seed=elements)

    assert codec.decode(codec.encode(values), elements).tolist() == reference_round_trip(values, codec.name)


def test_int2_has_the_expected_byte_layout() -> None:
    values = ones_except({1: -1, 16: 4, 33: -4, 50: -9})
    # From its lowest bits up, byte i holds the codes of the values i, i + 16, i + 32 and i + 48.
    codes = bytes([0b00_00_10_00, 0b00_11_00_01]) + bytes(14)

    assert Int2Block(BLOCK).encode(values) == pack_header(scale=1, largest=-9, position=50) + codes


def test_int3_has_the_expected_byte_layout() -> None:
    values = ones_except({1: -1, 16: 3, 33: -6, 49: 10, 50: -20})
    # The lower bits are arranged as in int2. Byte i of the third bits holds the values i, i + 8, i + 16 and so on.
    lower_bits = bytes([0b00_00_10_00, 0b10_01_00_01]) + bytes(14)
    third_bits = bytes([0b0000_0000, 0b0101_0000]) + bytes(6)
    data = pack_header(scale=1, largest=-20, position=50) + lower_bits + third_bits

    assert np.array_equal(Int3Block(BLOCK).decode(data, BLOCK), values)


@pytest.mark.parametrize(
    ("codec", "bytes_per_value", "gaussian_error", "heavy_tailed_error"),
    [(Int2Block(128), 0.3, 0.33, 0.38), (Int3Block(256), 0.4, 0.19, 0.27)],
)
def test_quantisation_error_stays_within_its_bound(
    codec: FewBitCodec, bytes_per_value: float, gaussian_error: float, heavy_tailed_error: float
) -> None:
    def measure_relative_error(values: Vector) -> float:
        error = np.empty_like(values)
        assert len(codec.encode(values, lost_N=error)) <= bytes_per_value * values.size
        return np.sqrt(np.mean(error**2) / np.mean(values**2))

    random = np.random.default_rng(0)

    assert measure_relative_error(random.standard_normal(2**20).astype(np.float32)) <= gaussian_error
    assert measure_relative_error(random.standard_t(3, 2**20).astype(np.float32)) <= heavy_tailed_error


@FOR_BOTH_CODECS
@pytest.mark.parametrize(("usual", "outlier"), [(-3.3, -3.3), (0.0, 1e30), (-3.3, 1e30)])
def test_block_of_equal_values_is_nearly_exact_even_with_an_outlier(
    codec: FewBitCodec, usual: float, outlier: float
) -> None:
    values = np.full(BLOCK, usual, np.float32)
    values[17] = outlier

    assert np.allclose(codec.decode(codec.encode(values), BLOCK), values, rtol=2**-8, atol=0)


@pytest.mark.parametrize("codec", [Int2Block(256), Int3Block(256)], ids=lambda codec: codec.name)
def test_norm_bound_allows_the_worst_case_growth_from_quantising(codec: FewBitCodec) -> None:
    """Most values are just above 2.5 scales and count as 4, and the others are small and count as 1."""
    values = np.array([0.065] * 44 + [1.91] * 174 + [1.912] * 38, np.float32)
    rms = float(np.linalg.norm(values)) / values.size**0.5

    assert codec.is_within(codec.encode(values), values.size, max_quantised_norm(codec, rms))


@FOR_BOTH_CODECS
def test_zero_values_encode_to_zero_bytes(codec: FewBitCodec) -> None:
    assert not any(codec.encode(np.array([0, -0.0, 0, 1e-40], np.float32)))


@pytest.mark.parametrize("codec", [Int2Block(256), Int3Block(256)], ids=lambda codec: codec.name)
def test_a_scale_is_never_above_the_largest_value(codec: FewBitCodec) -> None:
    """Just below the smallest normal bfloat16, the mean of some equal values is rounded up to it."""
    values = floats_from_bits(0x007F7FFF).repeat(129)

    codec.check(codec.encode(values), values.size)


@FOR_BOTH_CODECS
def test_no_decoded_value_is_above_the_largest_magnitude(codec: FewBitCodec) -> None:
    values = np.full(BLOCK, 0.15 * MAX_MAGNITUDE, np.float32)
    values[:11] = MAX_MAGNITUDE

    assert codec.decode(codec.encode(values), BLOCK).max() == MAX_MAGNITUDE


def run_loops(loops: ModuleType, bits: int, values: Vector, block: int) -> list[bytes]:
    """Encode, decode and accumulate with the compiled or the plain loops, and return the bytes of every output."""
    blocks = count_blocks(values.size, block)
    scales = np.empty(blocks, np.uint16)
    largest_values = np.empty(blocks, np.uint16)
    positions = np.empty(blocks, np.uint8)
    codes = np.empty(blocks * block // 8 * bits, np.uint8)
    error = np.empty_like(values)
    max_magnitude = loops.encode(bits, values, block, scales, largest_values, positions, codes, error)

    # The last two arguments are a weight, and whether to add to the output instead of overwriting it.
    decoded = np.empty_like(values)
    total = np.ones_like(values)
    loops.decode(bits, decoded, block, scales, largest_values, positions, codes, 1.0, False)
    loops.decode(bits, total, block, scales, largest_values, positions, codes, 3.5, True)
    assert np.array_equal(error, values - decoded)

    outputs = (np.float32(max_magnitude), scales, largest_values, positions, codes, error, decoded, total)
    return [output.tobytes() for output in outputs]


ZEROS_AND_A_SUBNORMAL = st.sampled_from([0.0, -0.0, 2.0**-133])
VALUES = st.floats(-(2.0**98), 2.0**98, width=32) | st.floats(-2, 2, width=32) | ZEROS_AND_A_SUBNORMAL


@given(
    values=hnp.arrays(np.float32, st.integers(0, 300), elements=VALUES),
    block=st.sampled_from((64, 128, 256)),
    bits=st.sampled_from((2, 3)),
)
def test_compiled_or_not_the_bits_are_the_same(values: Vector, block: int, bits: int) -> None:
    assert run_loops(few_bits, bits, values, block) == run_loops(plain_few_bits, bits, values, block)


# The next tests damage the encoding of 100 values, in blocks of 64 and 36, whose parts begin at these offsets.
TWO_BLOCKS = 100
SCALES = 0
LARGEST_VALUES = 4
POSITIONS = 8
CODES = 10
BLOCK_CODE_BYTES = BLOCK // 4


def encode_two_blocks(codec: FewBitCodec) -> bytearray:
    data = bytearray(codec.encode(gaussian(TWO_BLOCKS, seed=1)))
    codec.check(bytes(data), TWO_BLOCKS)
    return data


@FOR_BOTH_CODECS
@pytest.mark.parametrize(
    ("offset", "bits", "cause"),
    [
        pytest.param(SCALES, 0xBF80, "scale", id="negative scale"),
        pytest.param(SCALES, 0x7F80, "scale", id="infinite scale"),
        pytest.param(SCALES, 0x0001, "scale", id="subnormal scale"),
        pytest.param(SCALES, 0x4500, "scale", id="scale above the largest value"),
        pytest.param(SCALES, 0x0000, "scale zero", id="zero scale with codes"),
        pytest.param(LARGEST_VALUES, 0x7F80, "largest value", id="infinite value"),
        pytest.param(LARGEST_VALUES, 0xFFC0, "largest value", id="NaN"),
        pytest.param(LARGEST_VALUES, 0x8000, "largest value", id="negative zero"),
        pytest.param(LARGEST_VALUES, 0x0001, "largest value", id="subnormal value"),
    ],
)
def test_bad_bfloat16_in_the_header_is_refused(codec: FewBitCodec, offset: int, bits: int, cause: str) -> None:
    data = encode_two_blocks(codec)

    struct.pack_into("<H", data, offset, bits)

    with pytest.raises(ProtocolError, match=cause):
        codec.check(bytes(data), TWO_BLOCKS)


@FOR_BOTH_CODECS
@pytest.mark.parametrize(
    ("offset", "byte", "cause"),
    [
        pytest.param(POSITIONS, BLOCK, "place", id="position beyond the first block"),
        pytest.param(POSITIONS + 1, TWO_BLOCKS - BLOCK, "place", id="position beyond the last value"),
        pytest.param(CODES + 2 * BLOCK_CODE_BYTES - 1, 0b11_00_00_00, "padding", id="code beyond the last value"),
    ],
)
def test_position_or_code_outside_the_values_is_refused(codec: FewBitCodec, offset: int, byte: int, cause: str) -> None:
    data = encode_two_blocks(codec)

    data[offset] = byte

    with pytest.raises(ProtocolError, match=cause):
        codec.check(bytes(data), TWO_BLOCKS)


@FOR_BOTH_CODECS
def test_code_at_the_position_of_the_largest_value_is_refused(codec: FewBitCodec) -> None:
    data = encode_two_blocks(codec)
    bit_pair, byte = divmod(data[POSITIONS], BLOCK_CODE_BYTES)

    data[CODES + byte] |= 1 << (2 * bit_pair)

    with pytest.raises(ProtocolError, match="beside a largest value"):
        codec.check(bytes(data), TWO_BLOCKS)


@pytest.mark.parametrize(("position", "cause"), [(37, "beside a largest value"), (2 * BLOCK - 1, "padding")])
def test_third_bits_that_no_encoder_makes_are_refused(position: int, cause: str) -> None:
    codec = Int3Block(BLOCK)
    data = bytearray(codec.encode(ones_except({37: 9}, elements=TWO_BLOCKS)))

    # Each block has 16 bytes of lower bits, followed by 8 bytes of third bits.
    block, position_in_block = divmod(position, BLOCK)
    bit, byte = divmod(position_in_block, 8)
    data[CODES + block * (BLOCK_CODE_BYTES + 8) + BLOCK_CODE_BYTES + byte] |= 1 << bit

    with pytest.raises(ProtocolError, match=cause):
        codec.check(bytes(data), TWO_BLOCKS)


@FOR_BOTH_CODECS
@pytest.mark.parametrize("block", [0, 4, 100, 512])
def test_unsupported_block_sizes_are_refused(codec: FewBitCodec, block: int) -> None:
    with pytest.raises(ValueError, match="64, 128 or 256"):
        type(codec)(block)
