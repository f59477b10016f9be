"""The compiled loops of quantisation give the same bits as their plain Python fallback, and check their buffers.

Values are quantised in blocks. Each block has a *scale*, stored as the bits of a bfloat16, and each value becomes an
integer *code*, which stands for that multiple of the scale. The loops write their results into the arrays they get.
"""

from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pytest

from swarm.vector.blocks import BlockCodec, Int4Block, Int8Block
from swarm.vector.digest import checksum
from swarm.vector.fallback import kernels as plain_kernels
from swarm.vector.grid import MAX_MAGNITUDE, Codes, Grid, ScaleBits, Vector
from swarm.vector.kernels import ARE_COMPILED, kernels
from swarm.vector.outer import AdamWRule, NesterovRule, OuterRule
from swarm.vector.stored import INT8_CODEC, Int8Chunks
from tests.extensions import CAN_COMPILE, TARGETS, build_extension
from tests.unit.vector import masked_cases
from tests.unit.vector.arrays import BFLOAT16_ONE, count_blocks, gaussian

COMPILED_AND_PLAIN = pytest.mark.parametrize("loops", [kernels, plain_kernels], ids=["compiled", "plain"])
ELEMENTS_AND_BLOCKS = [
    (0, 128), (1, 128), (127, 128), (128, 128), (1000, 128), (4096, 64), (777, 7), (300_000, 128), (50, 1),
]  # fmt: skip
BLOCK = 128
MAX_CODE = 127
MAX_SCALE_BITS = 0x7000


def awkward_values(elements: int) -> Vector:
    """Return Gaussian values at many magnitudes, with runs of subnormal values and of zeros, and negative zeros."""
    rng = np.random.default_rng(elements)
    values = rng.standard_normal(elements).astype(np.float32) * np.float32(2.0) ** rng.integers(-20, 20, elements)
    values = values.astype(np.float32)
    values[: elements // 5] *= np.float32(1e-43)
    values[elements // 5 : elements // 4] = 0.0
    values[elements // 2 :: 9] = -0.0
    return values


class Quantised(NamedTuple):
    scales: ScaleBits
    codes: Codes
    error: Vector


def quantise(loops: ModuleType, values: Vector, block: int, max_code: int = MAX_CODE) -> Quantised:
    """Encode values, and check that the codes do not depend on whether the error is asked for."""
    scales = np.empty(count_blocks(values.size, block), np.uint16)
    codes = np.empty(values.size, np.int8)
    error = np.empty_like(values)
    loops.encode(values, block, max_code, scales, codes, error)

    codes_without_error = np.empty_like(codes)
    loops.encode(values, block, max_code, scales, codes_without_error, None)
    assert np.array_equal(codes_without_error, codes)
    return Quantised(scales, codes, error)


def comparable_bits(array: npt.NDArray[np.float32]) -> bytes:
    """Return an array's bytes, with -0.0 turned into 0.0."""
    return (array + np.float32(0)).tobytes()


def test_they_are_compiled_where_that_is_possible() -> None:
    assert ARE_COMPILED or not CAN_COMPILE, "installing compiles swarm/vector/_kernels.c; it must have failed"


@pytest.mark.parametrize("max_code", [127, 7], ids=["int8", "int4"])
@pytest.mark.parametrize(("elements", "block"), ELEMENTS_AND_BLOCKS)
def test_compiled_and_plain_kernels_encode_alike(elements: int, block: int, max_code: int) -> None:
    values = awkward_values(elements)

    compiled = quantise(kernels, values, block, max_code)
    plain = quantise(plain_kernels, values, block, max_code)

    assert np.array_equal(compiled.scales, plain.scales)
    assert np.array_equal(compiled.codes, plain.codes)
    assert comparable_bits(compiled.error) == comparable_bits(plain.error)


def test_compiled_and_plain_kernels_round_values_near_a_tie_alike() -> None:
    """Otherwise a voter without the compiled kernels would accuse an honest owner of forging a mean."""
    rng = np.random.default_rng(1)
    blocks = 2000
    scales_K1 = rng.integers(128, 256, (blocks, 1)) / 1024  # exact in bfloat16
    values_KB = (rng.integers(-MAX_CODE, MAX_CODE, (blocks, BLOCK)) + 0.5) * scales_K1
    values_KB[:, :1] = MAX_CODE * scales_K1
    values = values_KB.astype(np.float32).ravel()

    assert np.array_equal(quantise(kernels, values, BLOCK).codes, quantise(plain_kernels, values, BLOCK).codes)


@COMPILED_AND_PLAIN
@pytest.mark.parametrize("last_value", [1.0, np.nan, np.inf, 1e30])
@pytest.mark.parametrize(("elements", "block"), ELEMENTS_AND_BLOCKS)
def test_accumulate_returns_the_squared_norm_of_the_sum(
    loops: ModuleType, elements: int, block: int, last_value: float
) -> None:
    total = awkward_values(elements)
    scales, codes, _ = quantise(plain_kernels, total, block)
    total[-1:] = last_value
    weight = 3.0

    squared_norm = loops.accumulate(codes, block, scales, weight, total)

    assert squared_norm == pytest.approx(plain_kernels.squared_norm(total), rel=1e-4, nan_ok=True)


@pytest.mark.parametrize("weight", [1.0, 3.0, 2.0**20 - 1])
@pytest.mark.parametrize(("elements", "block"), ELEMENTS_AND_BLOCKS)
def test_compiled_and_plain_kernels_decode_to_the_same_bits(elements: int, block: int, weight: float) -> None:
    scales, codes, _ = quantise(plain_kernels, awkward_values(elements), block)

    def decode_and_sum(loops: ModuleType) -> dict[str, bytes]:
        decoded = np.empty(elements, np.float32)
        total = awkward_values(elements)
        loops.dequantise(codes, block, scales, weight, decoded)
        loops.accumulate(codes, block, scales, weight, total)
        return {"decoded": comparable_bits(decoded), "total": comparable_bits(total)}

    assert decode_and_sum(kernels) == decode_and_sum(plain_kernels)


@COMPILED_AND_PLAIN
@pytest.mark.parametrize(("elements", "block"), [*ELEMENTS_AND_BLOCKS, (600_000, 600_000)])
def test_squares_sums_the_squares_of_the_decoded_values(loops: ModuleType, elements: int, block: int) -> None:
    # In the huge block, all codes are the largest, so that the sum of their squares overflows 32 bits.
    values = awkward_values(elements) if block < 1000 else np.ones(elements, np.float32)
    scales, codes, _ = quantise(plain_kernels, values, block)
    decoded = np.empty_like(values)
    kernels.dequantise(codes, block, scales, 1.0, decoded)

    expected = float(np.square(decoded, dtype=np.float64).sum())
    assert loops.squares(codes, block, scales) == pytest.approx(expected, rel=1e-9)


@COMPILED_AND_PLAIN
@pytest.mark.parametrize(("elements", "block"), ELEMENTS_AND_BLOCKS)
def test_inner_product_is_that_of_the_decoded_values(loops: ModuleType, elements: int, block: int) -> None:
    scales, codes, _ = quantise(plain_kernels, gaussian(elements, seed=1), block)
    decoded = np.empty(elements, np.float32)
    kernels.dequantise(codes, block, scales, 1.0, decoded)
    values = gaussian(elements, seed=2) - decoded

    expected = float(np.dot(decoded.astype(np.float64), values))
    assert loops.inner_product(codes, block, scales, values) == pytest.approx(expected, rel=1e-4)


def encode_check_and_sum(loops: ModuleType, elements: int, block: int) -> list[bytes]:
    """Run the three main loops, and return the bytes of all their outputs."""
    total = awkward_values(elements)
    scales, codes, error = quantise(loops, total, block)
    assert loops.check(codes, block, scales, MAX_SCALE_BITS, MAX_CODE) == ""
    loops.accumulate(codes, block, scales, 1 / 3, total)
    return [array.tobytes() for array in (scales, codes, error, total)]


@pytest.mark.parametrize("target", TARGETS)
def test_every_instruction_set_gives_the_same_bits(target: str, tmp_path: Path) -> None:
    built_for_target = build_extension(target, "_kernels", tmp_path)

    for elements, block in ELEMENTS_AND_BLOCKS:
        expected = encode_check_and_sum(kernels, elements, block)
        assert encode_check_and_sum(built_for_target, elements, block) == expected, (elements, block)
    for name in masked_cases.CASES:
        assert masked_cases.compute_case(name, built_for_target) == masked_cases.compute_case(name, kernels), name


@COMPILED_AND_PLAIN
def test_encode_returns_the_largest_magnitude_even_if_not_finite(loops: ModuleType) -> None:
    def encode(values: Vector) -> float:
        scales = np.empty(count_blocks(values.size, BLOCK), np.uint16)
        return loops.encode(values, BLOCK, MAX_CODE, scales, np.empty(values.size, np.int8), None)

    values = awkward_values(1000)

    assert encode(values) == np.abs(values).max()
    assert encode(values[:0]) == 0.0
    for bad_value in (np.inf, -np.inf, np.nan, -np.nan):
        values[777] = bad_value
        is_in_range = encode(values) <= MAX_MAGNITUDE
        assert not is_in_range, bad_value


BAD_SCALES = {
    "too large": MAX_SCALE_BITS + 1,
    "infinity": 0x7F80,
    "NaN": 0x7FC0,
    "negative zero": 0x8000,
    "negative": 0xBF80,
    "largest subnormal": 0x007F,
    "smallest subnormal": 0x0001,
}


def with_item(array: np.ndarray, index: int, value: int) -> np.ndarray:
    changed = array.copy()
    changed[index] = value
    return changed


@COMPILED_AND_PLAIN
@pytest.mark.parametrize("elements", [BLOCK + 2, 2 * BLOCK])
def test_each_fault_is_named(loops: ModuleType, elements: int) -> None:
    def find_fault(codes: Codes, scales: ScaleBits) -> str:
        return loops.check(codes, BLOCK, scales, MAX_SCALE_BITS, MAX_CODE)

    # A block of ones is followed by a block of zeros.
    scales = np.array([BFLOAT16_ONE, 0], np.uint16)
    codes = np.ones(elements, np.int8)
    codes[BLOCK:] = 0

    assert find_fault(codes, scales) == ""
    for name, bad_scale in BAD_SCALES.items():
        for index in (0, 1):
            assert find_fault(codes, with_item(scales, index, bad_scale)) == "scale", name
    for index in (0, BLOCK - 1):
        assert find_fault(with_item(codes, index, -128), scales) == "code"
    for index in (BLOCK, elements - 1):
        assert find_fault(with_item(codes, index, 1), scales) == "zero scale"


@pytest.mark.skipif(not ARE_COMPILED, reason="the plain kernels have numpy's own errors")
def test_mismatched_buffers_are_refused() -> None:
    values = np.zeros(2 * BLOCK, np.float32)
    scales = np.zeros(2, np.uint16)
    codes = np.zeros(2 * BLOCK, np.int8)

    calls_with_a_wrong_size = [
        lambda: kernels.encode(values, BLOCK, MAX_CODE, scales[:1], codes, None),
        lambda: kernels.encode(values, 0, MAX_CODE, scales, codes, None),
        lambda: kernels.encode(values, BLOCK, MAX_CODE, scales, codes[:-1], None),
        lambda: kernels.encode(values, BLOCK, MAX_CODE, scales, codes, values[:-1]),
        lambda: kernels.encode(values, BLOCK // 2, MAX_CODE, scales, codes, None),
        lambda: kernels.check(codes[: BLOCK - 1], BLOCK, scales, MAX_SCALE_BITS, MAX_CODE),
        lambda: kernels.dequantise(codes, BLOCK, scales, 1.0, values[:-1]),
        lambda: kernels.accumulate(codes, BLOCK, scales[:-1], 1.0, values),
    ]
    for call in calls_with_a_wrong_size:
        with pytest.raises(ValueError, match=r"buffer \d has \d+ bytes|a block needs"):
            call()

    scales_at_odd_address = np.zeros(5, np.uint8)[1:].view(np.uint16)
    with pytest.raises(ValueError, match="not aligned"):
        kernels.dequantise(codes, BLOCK, scales_at_odd_address, 1.0, values)

    read_only = np.zeros_like(values)
    read_only.flags.writeable = False
    with pytest.raises(ValueError, match="read-only"):
        kernels.encode(values, BLOCK, MAX_CODE, scales, codes, read_only)

    strided = np.zeros(2 * values.size, np.float32)[::2]
    with pytest.raises((BufferError, TypeError, ValueError)):
        kernels.dequantise(codes, BLOCK, scales, 1.0, strided)


@pytest.mark.parametrize("codec", [Int8Block(128), Int4Block(64)])
def test_codec_gives_nearly_the_same_bytes_with_compiled_or_plain_kernels(
    codec: Int8Block | Int4Block, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = gaussian(300_001, seed=3)
    compiled_data = codec.encode(values)
    compiled_decoded = codec.decode(compiled_data, values.size)

    monkeypatch.setattr("swarm.vector.blocks.kernels", plain_kernels)
    plain_data = codec.encode(values)
    plain_decoded = codec.decode(compiled_data, values.size)

    assert len(plain_data) == len(compiled_data)
    assert np.count_nonzero(np.frombuffer(plain_data, np.uint8) != np.frombuffer(compiled_data, np.uint8)) <= 30
    assert comparable_bits(plain_decoded) == comparable_bits(compiled_decoded)


@COMPILED_AND_PLAIN
@pytest.mark.parametrize("elements", [0, 1, 63, 64, 65, 1000, 300_001])
def test_sums_count_each_value_once(loops: ModuleType, elements: int) -> None:
    small_integers = np.random.default_rng(elements).integers(1, 8, elements).astype(np.float32)  # they sum exactly
    values = awkward_values(elements)

    assert loops.squared_norm(small_integers) == np.square(small_integers, dtype=np.float64).sum()
    assert loops.checksum(values) == sum(values.view(np.uint32).tolist()) % 2**32
    halves = values.view(np.uint16)[1:]
    assert loops.checksum_of_halves(halves) == sum(halves.tolist()) % 2**32


@COMPILED_AND_PLAIN
@pytest.mark.parametrize("bad_value", [np.nan, -np.inf, 1e30])
def test_norm_reveals_a_non_finite_square_at_any_position(loops: ModuleType, bad_value: float) -> None:
    ones = np.ones(150, np.float32)

    for index in range(ones.size):
        assert not np.isfinite(loops.squared_norm(with_item(ones, index, bad_value)))


@pytest.mark.parametrize(("elements", "block"), [*ELEMENTS_AND_BLOCKS, (10_001, 4096)])
def test_the_loops_of_secure_sums_give_the_same_bits(elements: int, block: int) -> None:
    rng = np.random.default_rng(0)
    values = awkward_values(elements)
    blocks = count_blocks(elements, block)
    step_sizes = rng.uniform(1e-3, 1, blocks).astype(np.float32)
    noise = rng.integers(0, 2**16, elements, np.uint16)

    def compute_outputs(loops: ModuleType) -> list[bytes]:
        codes = np.empty_like(noise)
        error = np.empty_like(values)
        mean_squares = np.empty(blocks)
        loops.round_randomly(values, block, step_sizes, MAX_CODE, noise, codes, error)
        loops.mean_squares(values, block, mean_squares)
        decoded = np.empty_like(values)
        loops.decode_sum(noise, block, step_sizes, 3 * MAX_CODE, decoded)
        return [array.tobytes() for array in (codes, error, mean_squares, decoded)]

    assert compute_outputs(kernels) == compute_outputs(plain_kernels)


@COMPILED_AND_PLAIN
@pytest.mark.parametrize("elements", [1, 129, 5000])
@pytest.mark.parametrize("codec", [Int8Block(128), Int4Block(64), Int8Block(7)])
def test_single_pass_for_codes_and_error_matches_two_passes(
    loops: ModuleType, elements: int, codec: BlockCodec, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`encode_keeping_error` encodes a chunk, and at once stores a multiple of its error in int8."""
    monkeypatch.setattr("swarm.vector.blocks.kernels", loops)
    values = awkward_values(elements)
    error = np.empty_like(values)
    expected_data = codec.encode(values, lost_N=error)
    stored_errors = Int8Chunks.zeros(Grid(elements, chunk_elements=elements))
    error_factor = 3.0

    assert stored_errors.encode_keeping_error(0, values, codec, error_factor) == expected_data
    assert stored_errors.codes(0) == INT8_CODEC.encode(error * error_factor)
    with pytest.raises(ValueError, match="NaN"):
        stored_errors.encode_keeping_error(0, values * np.nan, codec)


@pytest.mark.parametrize(
    "rule",
    [
        NesterovRule(lr=1, momentum=0),
        NesterovRule(lr=1, momentum=0.9),
        NesterovRule(lr=1, momentum=0.9, state_dtype="bfloat16"),
        AdamWRule(lr=0.1, beta1=0.9, beta2=0.99, eps=1e-8, weight_decay=0.1),
    ],
)
def test_the_outer_step_returns_the_checksums_of_what_it_writes(rule: OuterRule) -> None:
    base = awkward_values(1001)
    mean_update = base[::-1].copy()
    state = rule.zero_state(base.size)

    checksums = rule.step(base, state, mean_update, 1)

    assert checksums == [checksum(vector) for vector in (base, *state)]
