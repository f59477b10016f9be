"""The compiled loops give the same bits as the plain ones, and refuse sizes that do not go together."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType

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

BOTH = (kernels, plain_kernels)
SIZES = [(0, 128), (1, 128), (127, 128), (128, 128), (1000, 128), (4096, 64), (777, 7), (300_000, 128), (50, 1)]


def values_of(elements: int) -> Vector:
    """Gaussian at many magnitudes, with blocks of zeros and subnormal values."""
    rng = np.random.default_rng(elements)
    values = rng.standard_normal(elements).astype(np.float32) * np.float32(2.0) ** rng.integers(-20, 20, elements)
    values = values.astype(np.float32)
    values[: elements // 5] *= np.float32(1e-43)
    values[elements // 5 : elements // 4] = 0.0
    values[elements // 2 :: 9] = -0.0
    return values


def quantised(by: ModuleType, values: Vector, block: int, limit: int) -> tuple[ScaleBits, Codes, Vector]:
    bits = np.empty(-(-values.size // block), np.uint16)
    codes = np.empty(values.size, np.int8)
    lost = np.empty_like(values)
    by.encode(values, block, limit, bits, codes, lost)
    bare = np.empty_like(codes)
    by.encode(values, block, limit, bits, bare, None)
    assert np.array_equal(bare, codes)
    return bits, codes, lost


def bits_of(array: npt.NDArray[np.float32]) -> bytes:
    return (array + np.float32(0)).tobytes()  # turns -0.0 into 0.0


def test_they_are_compiled_where_that_is_possible() -> None:
    assert ARE_COMPILED or not CAN_COMPILE, "installing compiles swarm/vector/_kernels.c; it must have failed"


@pytest.mark.parametrize("limit", [127, 7])
@pytest.mark.parametrize(("elements", "block"), SIZES)
def test_compiled_and_plain_kernels_encode_alike(elements: int, block: int, limit: int) -> None:
    values = values_of(elements)
    (bits, codes, lost), (plain_bits, plain_codes, plain_lost) = (quantised(by, values, block, limit) for by in BOTH)
    assert np.array_equal(bits, plain_bits)
    halfway = codes != plain_codes
    assert halfway.sum() <= max(1, elements // 10_000)
    assert np.abs(codes.astype(int) - plain_codes)[halfway].max(initial=0) <= 1
    assert bits_of(lost[~halfway]) == bits_of(plain_lost[~halfway])


@pytest.mark.parametrize("last", [1.0, np.nan, np.inf, 1e30])
@pytest.mark.parametrize(("elements", "block"), SIZES)
def test_accumulate_returns_the_squared_norm_of_the_sum(elements: int, block: int, last: float) -> None:
    bits, codes, _ = quantised(plain_kernels, values_of(elements), block, 127)
    for by in BOTH:
        (total := values_of(elements))[-1:] = last
        found = by.accumulate(codes, block, bits, 3.0, total)
        assert found == pytest.approx(plain_kernels.squared_norm(total), rel=1e-4, nan_ok=True)


@pytest.mark.parametrize("weight", [1.0, 3.0, 2.0**20 - 1])
@pytest.mark.parametrize(("elements", "block"), SIZES)
def test_compiled_and_plain_kernels_decode_to_the_same_bits(elements: int, block: int, weight: float) -> None:
    bits, codes, _ = quantised(plain_kernels, values_of(elements), block, 127)
    written = [np.empty(elements, np.float32) for _ in BOTH]
    summed = [values_of(elements) for _ in BOTH]
    for by, out, total in zip(BOTH, written, summed, strict=True):
        by.dequantise(codes, block, bits, weight, out)
        by.accumulate(codes, block, bits, weight, total)
    assert bits_of(written[0]) == bits_of(written[1])
    assert bits_of(summed[0]) == bits_of(summed[1])


@pytest.mark.parametrize(("elements", "block"), [*SIZES, (600_000, 600_000)])
def test_both_sum_the_squares_of_the_decoded_values(elements: int, block: int) -> None:
    values = values_of(elements) if block < 1000 else np.ones(elements, np.float32)  # its codes overflow 32 bits
    bits, codes, _ = quantised(plain_kernels, values, block, 127)
    kernels.dequantise(codes, block, bits, 1.0, values)
    wanted = float(np.square(values, dtype=np.float64).sum())
    assert [by.squares(codes, block, bits) for by in BOTH] == pytest.approx([wanted, wanted], rel=1e-9)


@pytest.mark.parametrize("target", TARGETS)
def test_every_instruction_set_gives_the_same_bits(target: str, tmp_path: Path) -> None:
    built = build_extension(target, "_kernels", tmp_path)
    for elements, block in SIZES:
        found: list[list[bytes]] = []
        for by in (built, kernels):
            bits, codes, lost = quantised(by, summed := values_of(elements), block, 127)
            by.accumulate(codes, block, bits, 1 / 3, summed)
            assert by.check(codes, block, bits, 0x7000, 127) == ""
            found.append([each.tobytes() for each in (bits, codes, lost, summed)])
        assert found[0] == found[1], (elements, block)


@pytest.mark.parametrize("by", BOTH)
def test_encode_returns_the_largest_magnitude_even_if_not_finite(by: ModuleType) -> None:
    values = values_of(1000)
    bits = np.empty(8, np.uint16)
    codes = np.empty(1000, np.int8)
    assert by.encode(values, 128, 127, bits, codes, None) == np.abs(values).max()
    assert by.encode(values[:0], 128, 127, bits[:0], codes[:0], None) == 0.0
    for bad in (np.inf, -np.inf, np.nan, -np.nan):
        values[777] = bad
        found = by.encode(values, 128, 127, bits, codes, None)
        assert not found <= MAX_MAGNITUDE, (bad, found)


@pytest.mark.parametrize("by", BOTH)
@pytest.mark.parametrize("elements", [130, 256])
def test_each_fault_is_named(by: ModuleType, elements: int) -> None:
    bits = np.array([0x3F80, 0], np.uint16)
    codes = np.ones(elements, np.int8)
    codes[128:] = 0
    assert by.check(codes, 128, bits, 0x7000, 127) == ""
    for bad in (0x7001, 0x7F80, 0x7FC0, 0x8000, 0xBF80, 0x007F, 1):
        for place in (0, 1):
            spoiled = bits.copy()
            spoiled[place] = bad
            assert by.check(codes, 128, spoiled, 0x7000, 127) == "scale", hex(bad)
    for place in (0, 127):
        spoiled = codes.copy()
        spoiled[place] = -128
        assert by.check(spoiled, 128, bits, 0x7000, 127) == "code"
    for place in (128, elements - 1):
        spoiled = codes.copy()
        spoiled[place] = 1
        assert by.check(spoiled, 128, bits, 0x7000, 127) == "zero scale"


@pytest.mark.skipif(not ARE_COMPILED, reason="the plain kernels have numpy's own errors")
def test_mismatched_buffer_sizes_are_refused() -> None:
    values = np.zeros(256, np.float32)
    bits = np.zeros(2, np.uint16)
    codes = np.zeros(256, np.int8)
    calls: list[Callable[[], object]] = [
        lambda: kernels.encode(values, 128, 127, bits[:1], codes, None),
        lambda: kernels.encode(values, 0, 127, bits, codes, None),
        lambda: kernels.encode(values, 128, 127, bits, codes[:-1], None),
        lambda: kernels.encode(values, 128, 127, bits, codes, values[:-1]),
        lambda: kernels.encode(values, 64, 127, bits, codes, None),
        lambda: kernels.check(codes[:-129], 128, bits, 0x7000, 127),
        lambda: kernels.dequantise(codes, 128, bits, 1.0, values[:-1]),
        lambda: kernels.accumulate(codes, 128, bits[:-1], 1.0, values),
    ]
    for call in calls:
        with pytest.raises(ValueError, match=r"buffer \d has \d+ bytes|a block needs"):
            call()
    shifted = np.zeros(5, np.uint8)[1:].view(np.uint16)
    with pytest.raises(ValueError, match="not aligned"):
        kernels.dequantise(codes, 128, shifted, 1.0, values)
    fixed = np.zeros(256, np.float32)
    fixed.flags.writeable = False
    with pytest.raises(ValueError, match="read-only"):
        kernels.encode(values, 128, 127, bits, codes, fixed)
    with pytest.raises((BufferError, TypeError, ValueError)):
        kernels.dequantise(codes, 128, bits, 1.0, np.zeros(512, np.float32)[::2])


@pytest.mark.parametrize("codec", [Int8Block(128), Int4Block(64)])
def test_codec_gives_nearly_the_same_bytes_with_compiled_or_plain_kernels(
    codec: Int8Block | Int4Block, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = np.random.default_rng(3).standard_normal(300_001).astype(np.float32)
    data = codec.encode(values)
    decoded = codec.decode(codec.encode(values), values.size)
    monkeypatch.setattr("swarm.vector.blocks.kernels", plain_kernels)
    plain = codec.encode(values)
    assert len(plain) == len(data)
    assert sum(a != b for a, b in zip(plain, data, strict=True)) <= 30
    assert bits_of(codec.decode(data, values.size)) == bits_of(decoded)


@pytest.mark.parametrize("by", BOTH)
@pytest.mark.parametrize("elements", [0, 1, 63, 64, 65, 1000, 300_001])
def test_sums_count_each_value_once(by: ModuleType, elements: int) -> None:
    values = np.random.default_rng(elements).integers(1, 8, elements).astype(np.float32)  # their sums are exact
    assert by.squared_norm(values) == np.square(values, dtype=np.float64).sum()
    values = values_of(elements)
    assert by.checksum(values) == sum(values.view(np.uint32).tolist()) % 2**32


@pytest.mark.parametrize("by", BOTH)
@pytest.mark.parametrize("bad", [np.nan, -np.inf, 1e30])
def test_norm_reveals_a_non_finite_value_at_any_position(by: ModuleType, bad: float) -> None:
    for values in np.where(np.eye(150), bad, 1).astype(np.float32):
        assert not np.isfinite(by.squared_norm(values))


@pytest.mark.parametrize(("elements", "block"), [*SIZES, (10_001, 4096)])
def test_the_loops_of_secure_sums_give_the_same_bits(elements: int, block: int) -> None:
    rng = np.random.default_rng(0)
    values = values_of(elements)
    blocks = -(-elements // block)
    steps = rng.uniform(1e-3, 1, blocks).astype(np.float32)
    noise = rng.integers(0, 2**16, elements, np.uint16)

    def outputs(by: ModuleType) -> list[bytes]:
        codes = np.empty_like(noise)
        lost = np.empty_like(values)
        means = np.empty(blocks)
        by.round_randomly(values, block, steps, 127, noise, codes, lost)
        by.mean_squares(values, block, means)
        return [each.tobytes() for each in (codes, lost, means)]

    assert outputs(kernels) == outputs(plain_kernels)


@pytest.mark.parametrize("elements", [1, 129, 5000])
@pytest.mark.parametrize("codec", [Int8Block(128), Int4Block(64), Int8Block(7)])
@pytest.mark.parametrize("by", BOTH)
def test_single_pass_for_codes_and_error_matches_two_passes(
    elements: int, codec: BlockCodec, by: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarm.vector.blocks.kernels", by)
    values = values_of(elements)
    kept = Int8Chunks.zeros(Grid(elements, elements))
    data = codec.encode(values, lost := np.empty_like(values))
    assert kept.encode_keeping_error(0, values, codec, 3.0) == data
    assert kept.codes(0) == INT8_CODEC.encode(lost * 3)
    with pytest.raises(ValueError, match="NaN"):
        kept.encode_keeping_error(0, values * np.nan, codec)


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
    base = values_of(1001)
    state = rule.zero_state(1001)
    assert rule.step(base, state, base[::-1].copy(), 1) == [*map(checksum, (base, *state))]
