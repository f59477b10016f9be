"""The single pass that rounds and masks a part in one byte, and the loops that decode and measure such sums."""

import json
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.vector import masked_bytes, masks
from swarm.vector.blocks import Int8Block
from swarm.vector.fallback import kernels as plain_kernels
from swarm.vector.grid import Vector
from swarm.vector.kernels import ARE_COMPILED, kernels
from swarm.vector.masked_bytes import Bytes, PartKeys, encode_masked, rounding_error
from swarm.vector.secure_codes import SecureCodes
from swarm.vector.stored import INT8_CODEC
from tests.unit.vector.arrays import gaussian
from tests.unit.vector.masked_cases import CASES, compute_case, key, part_keys

COMPILED_AND_PLAIN = pytest.mark.parametrize("loops", [kernels, plain_kernels], ids=["compiled", "plain"])
FIXTURE = Path(__file__).parent / "fixtures" / "masked_bits.json"


def encode(codes: SecureCodes, update: Vector, ranges: Vector, keys: PartKeys) -> tuple[Bytes, Vector]:
    """Return a masked part and its decoded error."""
    error = np.empty(INT8_CODEC.encoded_bytes(update.size), np.uint8)
    part = encode_masked(codes, update, ranges, keys, error)
    return part, INT8_CODEC.decode(error.data, update.size)


@COMPILED_AND_PLAIN
@pytest.mark.parametrize("name", CASES)
def test_parts_errors_sums_and_ranges_have_the_committed_bits(loops: ModuleType, name: str) -> None:
    assert compute_case(name, loops) == json.loads(FIXTURE.read_text())[name]


@given(
    seed=st.integers(0, 1000),
    elements=st.integers(1, 3000),
    block=st.sampled_from([1, 16, 128, 2048]),
    peers=st.integers(3, 16),
    dropouts=st.integers(0, 2),
)
def test_the_unmasked_sum_and_the_errors_add_up_to_the_survivors_updates(
    seed: int, elements: int, block: int, peers: int, dropouts: int
) -> None:
    codes = SecureCodes(8, block, peers)
    ranges = np.random.default_rng(seed).uniform(0.5, 4, codes.blocks(elements)).astype(np.float32)
    missing = {(seed + number) % peers for number in range(dropouts)}
    keys = {index: part_keys(index, peers) for index in range(peers) if index not in missing}
    masked_sum = np.zeros(elements, np.uint8)
    sent = np.zeros(elements)
    tolerance = 1e-4

    for index, own_keys in keys.items():
        update = gaussian(elements, seed + index)
        part, error = encode(codes, update, ranges, own_keys)
        masks.add(masked_sum, part)
        sent += update - error
        tolerance += np.abs(error).max() / 250  # the error itself is stored in int8
    revealed_pairs = [(index, other, keys[index].pairs[other]) for index in keys for other in missing]
    masks.unmask(masked_sum, {index: keys[index].own for index in keys}, revealed_pairs)

    assert codes.is_sum(masked_sum, len(keys))
    decoded = codes.decode_sum(masked_sum, ranges, len(keys), np.empty(elements, np.float32))
    np.testing.assert_allclose(decoded, sent, rtol=0, atol=tolerance)


def test_every_tile_has_the_masks_that_an_owner_removes() -> None:
    elements = 2 * masked_bytes._TILE_ELEMENTS + 77
    codes = SecureCodes(8, 4096, 4)
    keys = part_keys(1, 4)

    part, _ = encode(codes, np.zeros(elements, np.float32), np.ones(codes.blocks(elements), np.float32), keys)

    zeros = np.full(elements, codes.zero, np.uint8)
    assert np.array_equal(part, masks.mask(zeros, 1, index=keys.index, pairs=keys.pairs, own=keys.own))


@COMPILED_AND_PLAIN
@pytest.mark.parametrize("limit", [7, 42])
def test_over_all_noise_a_code_is_within_a_512th_step_of_its_clipped_value(loops: ModuleType, limit: int) -> None:
    values = np.concatenate([limit * gaussian(200, seed=1), np.float32([0, limit, -limit, 1e9, -1e9])])
    repeated = np.repeat(values, 256)
    every_noise = np.tile(np.arange(256, dtype=np.uint8), values.size)[None]
    part = np.empty(repeated.size, np.uint8)
    error_bits = np.empty(repeated.size // 128, np.uint16)
    error_codes = np.empty(repeated.size, np.int8)
    step_of_one = np.ones(1, np.float32)

    loops.round_and_mask(repeated, repeated.size, step_of_one, limit, every_noise, 0, part, error_bits, error_codes)

    assert part.max() == 2 * limit
    expected_codes = part.reshape(values.size, 256).mean(axis=1)
    assert np.abs(expected_codes - limit - np.clip(values, -limit, limit)).max() <= 1 / 512


def test_the_error_depends_on_the_rounding_key_and_can_be_recomputed_from_it() -> None:
    codes = SecureCodes(8, 64, 5)
    update = gaussian(1000, seed=2)
    ranges = np.full(codes.blocks(update.size), 4, np.float32)
    keys = part_keys(2, 5)

    _, error = encode(codes, update, ranges, keys)

    exact_error = rounding_error(codes, update, ranges, keys.rounding)
    assert np.array_equal(INT8_CODEC.decode(INT8_CODEC.encode(exact_error), update.size), error)
    assert not np.array_equal(rounding_error(codes, update, ranges, key("another")), exact_error)


@COMPILED_AND_PLAIN
@pytest.mark.parametrize("bad_value", [np.nan, np.inf, -np.inf])
def test_a_value_that_is_not_finite_is_refused(
    loops: ModuleType, bad_value: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(masked_bytes, "kernels", loops)
    update = gaussian(300, seed=3)
    update[200] = bad_value

    with pytest.raises(ValueError, match=r"NaN|inf"):
        encode(SecureCodes(8, 512, 3), update, np.ones(1, np.float32), part_keys(0, 3))


@given(
    seed=st.integers(0, 1000),
    elements=st.integers(1, 10_000),
    span=st.sampled_from([128, 1024, 4096]),
    exponents=st.integers(1, 30),
)
def test_the_mean_squares_of_codes_have_the_bits_of_those_of_their_values(
    seed: int, elements: int, span: int, exponents: int
) -> None:
    """Peers of release 0.10 decode a mean before they measure it, and must get the same ranges."""
    rng = np.random.default_rng(seed)
    codec = Int8Block(128)
    magnitudes = np.repeat(2.0 ** rng.integers(0, exponents, elements // 128 + 1), 128)[:elements]
    data = codec.encode((rng.uniform(-1, 1, elements) * magnitudes).astype(np.float32))
    expected = np.empty(-(-elements // span))
    plain_kernels.mean_squares(codec.decode(data, elements), span, expected)

    measured = np.empty_like(expected)
    kernels.mean_squares_of_codes(*codec.parse(data, elements), span, measured)

    assert measured.tobytes() == expected.tobytes()


@pytest.mark.skipif(not ARE_COMPILED, reason="the plain kernels have numpy's own errors")
def test_mismatched_buffers_are_refused() -> None:
    values = np.zeros(256, np.float32)
    steps = np.ones(2, np.float32)
    streams = np.zeros(3 * 256, np.uint8)
    part = np.zeros(256, np.uint8)
    bits = np.zeros(2, np.uint16)
    codes = np.zeros(256, np.int8)

    calls_with_a_wrong_size = [
        lambda: kernels.round_and_mask(values, 128, steps[:1], 7, streams, 1, part, bits, codes),
        lambda: kernels.round_and_mask(values, 128, steps, 7, streams[:-1], 1, part, bits, codes),
        lambda: kernels.round_and_mask(values, 128, steps, 7, streams[:0], 1, part, bits, codes),
        lambda: kernels.round_and_mask(values, 128, steps, 7, streams, 1, part[:-1], bits, codes),
        lambda: kernels.round_and_mask(values, 128, steps, 7, streams, 1, part, bits[:1], codes),
        lambda: kernels.round_and_mask(values, 128, steps, 7, streams, 1, part, bits, codes[:-1]),
        lambda: kernels.decode_sum(part, 128, steps[:1], 7, values),
        lambda: kernels.decode_sum(part, 128, steps, 7, values[:-1]),
        lambda: kernels.mean_squares_of_codes(codes, 128, bits, 128, np.empty(1)),
        lambda: kernels.mean_squares_of_codes(codes, 128, bits, 192, np.empty(2)),
        lambda: kernels.mean_squares_of_codes(codes, 128, bits, 0, np.empty(2)),
    ]
    for call in calls_with_a_wrong_size:
        with pytest.raises(ValueError, match=r"buffer \d has \d+ bytes|a block must"):
            call()
