"""Tests of the inner products of a checked mean: honest owners always pass, and no bytes crash a receiver."""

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
from tests.unit.reduce.inspectors import IDS, ROSTER, RUN, make_inspector

CHECKED = with_needs(replace(RUN.charter, aggregation=Mean(guarded=True, checked=True)))
LENGTH = RUN.grid.length(0)
USUAL_Pn = 0.01 * np.random.default_rng(0).standard_normal((4, LENGTH), np.float32)


def made(run: Run, parts_Pn: Vector, rounding: AuxiliaryResidual | None = None, times: float = 1.0) -> wire.ChunkResult:
    """The result of an owner whose only fault is to multiply it."""
    sums = GuardedOpenSums(run, ROSTER, Judge())
    owner = make_inspector(1, run)
    codec = run.result_codec
    for participant, x_n in enumerate(parts_Pn):
        sums.add_part(0, participant, run.codec.encode(x_n))
    taken = owner.apply_limits(0, sums.take(0, 1, goes_up=False), rounding and rounding.begin(1))
    data = rounding.encode(0, taken.values_n, codec) if rounding else codec.encode(times * taken.values_n)
    if rounding:
        rounding.digests[0] = b"committed"
        rounding.settle([b"committed"])
    result = wire.ChunkResult(0, ROSTER.bitmap(taken.counted), memoryview(data))
    return owner.sign(owner.attach_products(result, taken.updates))


def disputes(run: Run, result: wire.ChunkResult, x_n: Vector) -> bool:
    sender = make_inspector(0, run)
    seen = []
    sender.on_disputed = seen.append
    sender.compare(
        result, 0, Delivery(run, Contribution(x_n, None)), measure_rms(run.result_codec, result.data, LENGTH)
    )
    return bool(seen)


def odd_parts(random: np.random.Generator) -> Vector:
    """Draw spikes above a floor, the worst case for quantisers. Parts may be equal, cancel or exceed the limit."""
    shape = random.integers(1, 5), LENGTH
    floor_Pn = random.choice([0, 0.072, random.random()]) * random.random(shape) ** random.choice([0, 1, 5])
    parts_Pn = np.where(np.arange(LENGTH) % random.integers(1, 130) == 0, 1, floor_Pn) * random.choice([-1, 1], shape)
    if random.random() < 0.5:  # a few trained rows of an embedding among idle ones
        parts_Pn = random.standard_normal(shape) * np.exp(random.uniform(1, 4) * random.normal(size=64)).repeat(8)
        parts_Pn /= parts_Pn.std()
    if random.random() < 0.5:
        parts_Pn = parts_Pn[0] * random.choice([1, 1, -1, -1 + 1e-6, 0, 1e-3], (shape[0], 1))
    return (parts_Pn * random.choice([1, 0.1, 0.1, 0.03, 0.03, 0.01, 1e-14, 1e-30])).astype(np.float32)


@pytest.mark.parametrize("is_auxiliary", [False, True])
@pytest.mark.parametrize("codec", ["float32", "int8", "int4", "int3", "int2"])
def test_no_updates_make_an_honest_owner_fail(codec: str, is_auxiliary: bool) -> None:
    run = Run(with_codec(CHECKED, codec, codec))
    random = np.random.default_rng(0)
    rounding = AuxiliaryResidual(run.fragments) if is_auxiliary else None
    for _ in range(example_count(150)):
        result = made(run, parts_Pn := odd_parts(random), rounding)
        make_inspector(0, run).check(result, IDS[1])
        assert not disputes(run, result, parts_Pn[0])


@pytest.mark.parametrize("size", [0.01, 0.3, 3.0])
def test_mean_shrunk_by_coarse_quantisation_passes_below_and_at_its_limit(size: float) -> None:
    run = Run(with_codec(CHECKED, "float32", "int3"))
    places_n = np.arange(LENGTH)
    x_n = (size * ((places_n % 32 == 0) + 0.1 * (places_n % 8 == 1))).astype(np.float32)
    plain_n = run.result_codec.decode(run.result_codec.encode(x_n), LENGTH)
    assert x_n @ plain_n > MAX_AGREEMENT * (plain_n @ plain_n)
    make_inspector(0, run).check(made(run, np.tile(x_n, (4, 1))), IDS[1])


@pytest.mark.parametrize("times", [-1.0, 0.5, 2.0])
def test_a_scaled_mean_within_the_limits_is_refused(times: float) -> None:
    unchecked = Run(replace(CHECKED, aggregation=Mean(guarded=True)))
    make_inspector(0, unchecked).check(made(unchecked, USUAL_Pn, times=times), IDS[1])
    with pytest.raises(WrongMeanError, match=f"their agreement is {1 / times:.2f}"):
        make_inspector(0, Run(CHECKED)).check(made(Run(CHECKED), USUAL_Pn, times=times), IDS[1])


def test_sender_disputes_a_result_computed_from_a_different_update() -> None:
    assert disputes(Run(CHECKED), made(Run(CHECKED), -USUAL_Pn), USUAL_Pn[0])


def test_relaying_peer_cannot_change_the_products_of_a_result() -> None:
    run = Run(CHECKED)
    seen = []
    for products in (b"", bytes(32)):
        with pytest.raises(ProtocolError, match="not the one that its owner has signed"):
            make_inspector(0, run, seen=seen).check(replace(made(run, USUAL_Pn), products=products), IDS[2])
    assert not seen


def test_any_signed_bytes_are_refused_or_read_without_an_error() -> None:
    run = Run(CHECKED)
    random = np.random.default_rng(0)
    passed = 0
    good = made(run, USUAL_Pn)
    count = example_count(300)
    for _ in range(count):
        odd = random.choice([0, 1, 1, -1, np.nan, np.inf, -np.inf, 3e38], 8).astype("<f4").tobytes()
        products = odd if random.random() < 0.5 else random.bytes(random.choice([0, 7, 24, 32, 33]))
        result = make_inspector(1, run).sign(replace(good, products=products))
        disputes(run, result, USUAL_Pn[0])
        with suppress(WrongMeanError):
            make_inspector(0, run).check(result, IDS[1])
            passed += 1
    assert passed < count / 20


def test_checked_means_require_guards_and_small_blocks_in_the_charter() -> None:
    check_charter(usual := with_codec(CHECKED, "int4"))
    with pytest.raises(CharterError, match=r"needs aggregation\.guarded"):
        check_charter(replace(usual, aggregation=Mean(checked=True)))
    with pytest.raises(CharterError, match="block_elements of 64 at most"):
        check_charter(replace(usual, reduce=replace(usual.reduce, block_elements=128)))
