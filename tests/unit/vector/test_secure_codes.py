"""The arithmetic of secure sums: codes are unbiased and in range, and masks cancel exactly when all parts are added.

Each peer clips its update to a public *range* for each block, and rounds it randomly to small integers, its *codes*.
It then adds random *masks* modulo 2**16: one for each other peer, which that peer subtracts, and one of its own, whose
key it reveals in the end. `SecureCodes` takes the bits of a code and the size of a block.
"""

from itertools import pairwise, product

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from swarm.errors import ProtocolError
from swarm.vector.grid import Vector
from swarm.vector.masks import add, chunk_key, group_id, mask, pair_secret, stream, unmask
from swarm.vector.secure_codes import SecureCodes, Uint16Vector, pack_ranges, unpack_ranges
from tests.unit.vector.arrays import gaussian

GROUP = group_id("run", 1, b"roster", b"ranges")
CHUNK = 7


def rounding_noise(seed: int, elements: int) -> Uint16Vector:
    return stream(chunk_key(seed.to_bytes(32, "little"), GROUP, "rounding", 0), elements)


def derive_pair_keys(peer: int, private_keys: list[X25519PrivateKey]) -> dict[int, bytes]:
    """Return the keys of the masks that a peer shares with each other one."""
    keys = {}
    for other, others_key in enumerate(private_keys):
        if other != peer:
            secret = pair_secret(private_keys[peer], others_key.public_key().public_bytes_raw())
            keys[other] = chunk_key(secret, GROUP, "pair", CHUNK)
    return keys


@given(
    seed=st.integers(0, 1000),
    elements=st.integers(1, 300),
    bits=st.integers(2, 12),
    weights=st.lists(st.integers(1, 4), min_size=3, max_size=5),
)
def test_the_sum_of_masked_parts_is_the_sum_of_codes_exactly(
    seed: int, elements: int, bits: int, weights: list[int]
) -> None:
    codec = SecureCodes(bits, 16)
    if not codec.fits(sum(weights)):
        return
    peers = range(len(weights))
    ranges = np.full(codec.blocks(elements), 2.0, np.float32)
    private_keys = [X25519PrivateKey.from_private_bytes(bytes([peer]) + bytes(31)) for peer in peers]
    own_mask_keys = {peer: chunk_key(bytes([peer, seed % 256]) + bytes(30), GROUP, "self", CHUNK) for peer in peers}
    masked_sum = np.zeros(elements, np.uint16)
    plain_sum = np.zeros(elements, np.int64)

    for peer, weight in enumerate(weights):
        update = 2 * gaussian(elements, seed + peer)
        error = np.empty_like(update)
        codes = codec.encode(update, ranges, rounding_noise(peer, elements), error)
        assert codes.max() <= codec.largest
        decoded = codec.decode_sum(codes.copy(), ranges, total_weight=1, out_N=np.empty_like(update))
        np.testing.assert_allclose(decoded + error, update, atol=1e-5)

        plain_sum += weight * codes.astype(np.int64)
        masked = mask(codes, weight, index=peer, pairs=derive_pair_keys(peer, private_keys), own=own_mask_keys[peer])
        add(masked_sum, masked)
    unmask(masked_sum, own_mask_keys)

    assert (masked_sum.astype(np.int64) == plain_sum).all()
    assert codec.is_sum(masked_sum, sum(weights))


def test_rounding_is_unbiased_and_clipping_stays_with_the_sender() -> None:
    update = np.array([0.1, 0.33, -0.77, 0.5, 5.0, -5.0, 0.0, 1.0], np.float32)
    codec = SecureCodes(4, update.size)
    range_of_one = np.ones(1, np.float32)
    trials = 4000
    mean_sent = np.zeros(update.size)
    error = np.empty_like(update)

    for trial in range(trials):
        codec.encode(update, range_of_one, rounding_noise(trial, update.size), error)
        mean_sent += (update - error) / trials

    np.testing.assert_allclose(mean_sent, np.clip(update, -1, 1), atol=0.005)
    assert error[4:6] == pytest.approx([4.0, -4.0]), "this is what was clipped off 5 and -5"


def root_mean_square(values: Vector) -> float:
    return float(np.sqrt(np.mean(values.astype(np.float64) ** 2)))


def test_ranges_follow_the_public_mean_and_have_a_floor() -> None:
    first_block = 0.5 * gaussian(64, seed=1)
    short_last_block = 3 * gaussian(10, seed=2)
    mean = np.concatenate([first_block, np.zeros(64, np.float32), short_last_block])
    kappa = 8.0
    floor_rms = 0.01

    ranges = SecureCodes(8, 64).next_ranges(mean, kappa=kappa, floor_rms=floor_rms)

    block_rms = np.array([root_mean_square(first_block), floor_rms, root_mean_square(short_last_block)])
    np.testing.assert_allclose(ranges, kappa * block_rms, rtol=2**-8)
    assert (unpack_ranges(pack_ranges(ranges), blocks=3) == ranges).all()


def test_ranges_of_zero_or_for_another_number_of_blocks_are_refused() -> None:
    with pytest.raises(ProtocolError, match="above zero"):
        unpack_ranges(pack_ranges(np.zeros(3, np.float32)), blocks=3)
    with pytest.raises(ProtocolError):
        unpack_ranges(pack_ranges(np.ones(3, np.float32)), blocks=4)


@pytest.mark.parametrize(("bits", "max_weight"), [(8, 257), (12, 16)])
def test_overflow_of_16_bits_is_detected(bits: int, max_weight: int) -> None:
    """The total weight times 2**bits - 1 must stay below 2**16."""
    assert SecureCodes(bits, 1).fits(max_weight)
    assert not SecureCodes(bits, 1).fits(max_weight + 1)


def test_a_value_above_every_possible_sum_is_detected() -> None:
    codec = SecureCodes(8, 1)

    assert codec.is_sum(np.array([3 * 255], np.uint16), total_weight=3)
    assert not codec.is_sum(np.array([3 * 255 + 1], np.uint16), total_weight=3)


def test_masks_differ_by_round_roster_purpose_and_chunk() -> None:
    groups = [GROUP, group_id("run", 2, b"roster", b"ranges"), group_id("run", 1, b"other", b"ranges")]

    keys = [
        chunk_key(bytes(32), group, purpose, chunk)
        for group, purpose, chunk in product(groups, ("pair", "self"), (0, 1))
    ]

    assert len(set(keys)) == len(keys)
    assert all((stream(key, 64) != stream(next_key, 64)).any() for key, next_key in pairwise(keys))


def test_a_mask_is_uniform_and_its_start_does_not_depend_on_its_length() -> None:
    key = chunk_key(bytes(32), GROUP, "pair", 0)

    long_mask = stream(key, 100_000)

    assert abs(float(long_mask.mean()) - (2**16 - 1) / 2) < 300
    assert (long_mask[:1000] == stream(key, 1000)).all()


def test_a_public_key_of_zeros_which_gives_no_secret_is_refused() -> None:
    private_key = X25519PrivateKey.from_private_bytes(bytes(31) + b"\x01")

    with pytest.raises(ProtocolError, match="no secret"):
        pair_secret(private_key, bytes(32))


def test_next_ranges_have_the_same_bits_however_the_mean_is_cut() -> None:
    block = 4096
    codec = SecureCodes(8, block)
    mean = gaussian(20 * block + 100, seed=5)
    pieces = [mean[start : start + 2 * block] for start in range(0, mean.size, 2 * block)]

    at_once = codec.next_ranges(mean, kappa=8.0, floor_rms=1e-6)
    piece_by_piece = [codec.next_ranges(piece, kappa=8.0, floor_rms=1e-6) for piece in pieces]

    assert (np.concatenate(piece_by_piece) == at_once).all()
