"""Tests of the inner products of a checked mean: honest owners always pass, and no bytes crash a receiver.

With `aggregation.checked`, the owner of a chunk signs the inner product of each peer's part with the mean, divided by
the mean's squared norm. The weighted average of these products, the agreement, is 1 for a true mean. Every receiver
checks the agreement, and a sender disputes the result if its own product is wrong.

Shape letters: P peers, n elements of a chunk.
"""

from contextlib import suppress

import numpy as np
import pytest
from msgspec.structs import replace

from peers.founding.pacing import with_codec
from swarm.chain.owner_statements import MAX_AGREEMENT
from swarm.chain.run import Run
from swarm.charter.manifest import Mean
from swarm.charter.needs import with_needs
from swarm.charter.rules import check_charter
from swarm.errors import CharterError, ProtocolError
from swarm.net import wire
from swarm.reduce.delivery import AuxiliaryResidual, Contribution, Delivery
from swarm.reduce.inspector import WrongMeanError, measure_rms
from swarm.reduce.judge import Judge
from swarm.reduce.open_sums import GuardedOpenSums
from swarm.vector.grid import Vector
from tests.long import example_count
from tests.unit.reduce.inspectors import PEER_IDS, ROSTER, RUN, make_inspector

CHECKED_CHARTER = with_needs(replace(RUN.charter, aggregation=Mean(guarded=True, checked=True)))
CHECKED_RUN = Run(CHECKED_CHARTER)
CHUNK = 0
LENGTH = RUN.grid.length(CHUNK)
USUAL_PARTS_Pn = 0.01 * np.random.default_rng(0).standard_normal((4, LENGTH), np.float32)

# Roster indices.
RECEIVER = 0
OWNER = 1
RELAY = 2


def compute_result(
    run: Run, parts_Pn: Vector, residual: AuxiliaryResidual | None = None, factor: float = 1.0
) -> wire.ChunkResult:
    """Average and sign as an owner does, but multiply the mean by `factor`.

    An auxiliary owner has a `residual`, in which it carries its rounding errors from round to round.
    """
    open_sums = GuardedOpenSums(run, ROSTER, Judge())
    owner = make_inspector(OWNER, run)
    for sender, part_n in enumerate(parts_Pn):
        open_sums.add_part(CHUNK, sender, run.codec.encode(part_n))
    closed = open_sums.take(CHUNK, OWNER, goes_up=False)

    if residual is None:
        limited = owner.apply_limits(CHUNK, closed, residual=None)
        data = run.result_codec.encode(factor * limited.values_n)
    else:
        limited = owner.apply_limits(CHUNK, closed, residual.begin(round_number=1))
        data = residual.encode(CHUNK, limited.values_n, run.result_codec)
        # The residual keeps the error only if this result was committed.
        residual.digests[CHUNK] = b"committed"
        residual.settle([b"committed"])

    result = wire.ChunkResult(CHUNK, ROSTER.bitmap(limited.counted), memoryview(data))
    return owner.sign(owner.attach_products(result, limited.updates))


def check_as_receiver(run: Run, result: wire.ChunkResult) -> None:
    make_inspector(RECEIVER, run).check(result, sender=PEER_IDS[OWNER])


def is_disputed(run: Run, result: wire.ChunkResult, sent_part_n: Vector) -> bool:
    """Return whether the first peer, which sent `sent_part_n`, disputes its product in the result."""
    inspector = make_inspector(RECEIVER, run)
    disputes = []
    inspector.on_disputed = disputes.append
    delivery = Delivery(run, Contribution(sent_part_n, permit=None))
    inspector.compare(result, RECEIVER, delivery, measure_rms(run.result_codec, result.data, LENGTH))
    return bool(disputes)


def draw_awkward_parts(random: np.random.Generator) -> Vector:
    """Draw the parts of one to four peers, from the worst cases for quantisers."""
    peers = random.integers(1, 5)
    shape = (peers, LENGTH)

    # Regular spikes above a low floor, with random signs.
    floor_Pn = random.choice([0, 0.072, random.random()]) * random.random(shape) ** random.choice([0, 1, 5])
    is_spike_n = np.arange(LENGTH) % random.integers(1, 130) == 0
    parts_Pn = np.where(is_spike_n, 1, floor_Pn) * random.choice([-1, 1], shape)

    if random.random() < 0.5:
        # A few trained rows of an embedding among idle ones.
        values_Pn = random.standard_normal(shape)
        row_scales = np.exp(random.uniform(1, 4) * random.normal(size=64))
        parts_Pn = values_Pn * row_scales.repeat(8)
        parts_Pn /= parts_Pn.std()

    if random.random() < 0.5:
        # Parts that are equal, cancel each other or vanish.
        parts_Pn = parts_Pn[0] * random.choice([1, 1, -1, -1 + 1e-6, 0, 1e-3], (peers, 1))

    # Sizes from above the round's limit down to almost zero.
    return (parts_Pn * random.choice([1, 0.1, 0.1, 0.03, 0.03, 0.01, 1e-14, 1e-30])).astype(np.float32)


@pytest.mark.parametrize("is_auxiliary", [False, True])
@pytest.mark.parametrize("codec", ["float32", "int8", "int4", "int3", "int2"])
def test_no_updates_make_an_honest_owner_fail(codec: str, is_auxiliary: bool) -> None:
    run = Run(with_codec(CHECKED_CHARTER, codec, result_codec=codec))
    random = np.random.default_rng(0)
    residual = AuxiliaryResidual(run.fragments) if is_auxiliary else None

    for _ in range(example_count(150)):
        parts_Pn = draw_awkward_parts(random)
        result = compute_result(run, parts_Pn, residual)

        check_as_receiver(run, result)
        assert not is_disputed(run, result, parts_Pn[RECEIVER])


@pytest.mark.parametrize("size", [0.01, 0.3, 3.0])
def test_mean_shrunk_by_coarse_quantisation_passes_below_and_at_its_limit(size: float) -> None:
    run = Run(with_codec(CHECKED_CHARTER, "float32", result_codec="int3"))
    pattern_n = np.zeros(LENGTH)
    pattern_n[::32] = 1
    pattern_n[1::8] = 0.1
    part_n = (size * pattern_n).astype(np.float32)

    # Plain quantisation shrinks this part so much that the agreement would be too high.
    quantised_n = run.result_codec.decode(run.result_codec.encode(part_n), LENGTH)
    assert part_n @ quantised_n > MAX_AGREEMENT * (quantised_n @ quantised_n)

    check_as_receiver(run, compute_result(run, np.tile(part_n, (4, 1))))


@pytest.mark.parametrize("factor", [-1.0, 0.5, 2.0])
def test_a_scaled_mean_within_the_limits_is_refused_only_if_means_are_checked(factor: float) -> None:
    unchecked_run = Run(replace(CHECKED_CHARTER, aggregation=Mean(guarded=True)))

    check_as_receiver(unchecked_run, compute_result(unchecked_run, USUAL_PARTS_Pn, factor=factor))
    with pytest.raises(WrongMeanError, match=f"their agreement is {1 / factor:.2f}"):
        check_as_receiver(CHECKED_RUN, compute_result(CHECKED_RUN, USUAL_PARTS_Pn, factor=factor))


def test_sender_disputes_a_result_computed_from_a_different_update() -> None:
    result = compute_result(CHECKED_RUN, -USUAL_PARTS_Pn)

    assert is_disputed(CHECKED_RUN, result, USUAL_PARTS_Pn[RECEIVER])


@pytest.mark.parametrize("products", [b"", bytes(32)], ids=["removed", "zeroed"])
def test_relaying_peer_cannot_change_the_products_of_a_result(products: bytes) -> None:
    tampered = replace(compute_result(CHECKED_RUN, USUAL_PARTS_Pn), products=products)
    refused: list[wire.Sealed] = []

    with pytest.raises(ProtocolError, match="not the one that its owner has signed"):
        make_inspector(RECEIVER, CHECKED_RUN, refused=refused).check(tampered, sender=PEER_IDS[RELAY])

    assert not refused


def test_any_signed_bytes_are_refused_or_read_without_an_error() -> None:
    random = np.random.default_rng(0)
    valid = compute_result(CHECKED_RUN, USUAL_PARTS_Pn)
    trials = example_count(300)
    accepted = 0

    for _ in range(trials):
        # Valid products of four peers have 32 bytes.
        extreme_floats = random.choice([0, 1, 1, -1, np.nan, np.inf, -np.inf, 3e38], 8).astype("<f4").tobytes()
        products = extreme_floats if random.random() < 0.5 else random.bytes(random.choice([0, 7, 24, 32, 33]))
        result = make_inspector(OWNER, CHECKED_RUN).sign(replace(valid, products=products))

        is_disputed(CHECKED_RUN, result, USUAL_PARTS_Pn[RECEIVER])  # must not raise
        with suppress(WrongMeanError):
            check_as_receiver(CHECKED_RUN, result)
            accepted += 1

    assert accepted < trials / 20


def test_checked_means_require_guards_and_small_blocks_in_the_charter() -> None:
    valid = with_codec(CHECKED_CHARTER, "int4")
    check_charter(valid)

    with pytest.raises(CharterError, match=r"needs aggregation\.guarded"):
        check_charter(replace(valid, aggregation=Mean(checked=True)))
    with pytest.raises(CharterError, match="block_elements of 64 at most"):
        check_charter(replace(valid, reduce=replace(valid.reduce, block_elements=128)))
