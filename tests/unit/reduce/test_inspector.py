"""Tests of `Inspector`: owners sign their means, receivers check the limits, and a signed wrong mean is proof.

The owner of a chunk signs a statement of its result's root mean square (RMS), which the previous round's results limit.
A statement that breaks the limit is a proof, which bars its author from owning chunks for some rounds. Records track
this in their service list, which counts the rounds that a volunteer has served, or if negative, is still barred.
"""

import dataclasses
import math

import numpy as np
import pytest
from msgspec.structs import replace

from peers.founding.pacing import with_codec
from swarm.chain.committee import PROVEN_ROUNDS, barred_owners, refused_owners, service_after, unproven_volunteers
from swarm.chain.lengths import MAX_REACHES, Lengths, MeanLimits, lengths_agree
from swarm.chain.owner_statements import BARRED_ROUNDS, MAX_REFUSED, convicted_owners, read_statements
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.inspector import WrongMeanError, stated_length
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.plan import ReducePlan
from swarm.reduce.shares import OwnerLimits
from swarm.round.checking.suspects import Suspects
from tests.legacy_charters import legacy_charter
from tests.unit.reduce.inspectors import (
    ALL_CONTRIBUTORS,
    CHUNKS,
    EARLIER_LENGTHS,
    KEYS,
    PEER_IDS,
    ROSTER,
    RUN,
    USUAL_LENGTHS,
    make_inspector,
    make_volunteer_roster,
)

# Roster indices.
RECEIVER = 0
OWNER = 1
RELAY = 2
UNDIALABLE = 3

OWNER_ID = PEER_IDS[OWNER]
RELAY_ID = PEER_IDS[RELAY]
CHUNK_ELEMENTS = RUN.grid.length(0)
IDLE_CHUNK = 3
USUAL_RMS = 0.01
EXCESSIVE_RMS = 5.0


def signed_result(rms: float, chunk: int = 0, signer: int = OWNER) -> wire.ChunkResult:
    data = RUN.codec.encode(np.full(CHUNK_ELEMENTS, rms, np.float32))
    return make_inspector(signer).sign(wire.ChunkResult(chunk, ALL_CONTRIBUTORS, memoryview(data)))


def signed_statement(rms: float, signer: int = OWNER) -> wire.Sealed:
    """Return the statement that a result carries in its field `made`."""
    statement = signed_result(rms, signer=signer).made
    assert statement is not None
    return statement


@pytest.mark.parametrize(
    ("rms", "chunk"), [(USUAL_RMS, 0), (0.15, 0), (1e-9, 0), (0.15, IDLE_CHUNK), (0.0, IDLE_CHUNK)]
)
def test_a_result_within_the_limits_passes_from_any_peer(rms: float, chunk: int) -> None:
    make_inspector(RECEIVER).check(signed_result(rms, chunk), sender=RELAY_ID)


@pytest.mark.parametrize(
    ("rms", "chunk"),
    [(0.2, 0), (0.2, IDLE_CHUNK), (0.0, 0), (1e25, 0)],
    ids=["too long", "too long in an idle chunk", "zeros in a busy chunk", "huge"],
)
def test_wrong_result_is_blamed_on_its_owner_and_not_on_the_relaying_peer(rms: float, chunk: int) -> None:
    refused: list[wire.Sealed] = []

    with pytest.raises(WrongMeanError):
        make_inspector(RECEIVER, refused=refused).check(signed_result(rms, chunk), sender=RELAY_ID)

    assert [statement.author for statement in refused] == [OWNER_ID]


VALID_RESULT = signed_result(USUAL_RMS)
RESULT_WITH_OTHER_DATA = replace(VALID_RESULT, data=signed_result(EXCESSIVE_RMS).data)
TAMPERED_RESULTS = {
    "no statement": replace(VALID_RESULT, made=None),
    "other data": RESULT_WITH_OTHER_DATA,
    "other chunk": replace(VALID_RESULT, chunk=1),
    "other contributors": replace(VALID_RESULT, contributors=ROSTER.bitmap([0])),
    "other author": replace(VALID_RESULT, made=replace(signed_statement(USUAL_RMS), author=RELAY_ID)),
    "signed by a peer that owns nothing": signed_result(USUAL_RMS, signer=UNDIALABLE),
    "passed off as a group's sum": wire.Sum(0, ALL_CONTRIBUTORS, VALID_RESULT.data, made=VALID_RESULT.made),
}


@pytest.mark.parametrize("case", TAMPERED_RESULTS)
def test_relaying_peer_cannot_frame_the_owner_of_a_result(case: str) -> None:
    refused: list[wire.Sealed] = []

    with pytest.raises(ProtocolError):
        make_inspector(RECEIVER, refused=refused).check(TAMPERED_RESULTS[case], sender=RELAY_ID)

    assert not refused


def test_result_that_is_replayed_in_the_next_round_is_not_blamed_on_its_owner() -> None:
    refused: list[wire.Sealed] = []
    inspector = make_inspector(RECEIVER, roster=make_volunteer_roster(ROSTER.round + 1), refused=refused)

    with pytest.raises(ProtocolError):
        inspector.check(VALID_RESULT, sender=RELAY_ID)

    assert not refused


def test_owner_is_not_blamed_if_the_leader_has_sent_it_another_roster() -> None:
    other_roster = dataclasses.replace(ROSTER, digest=b"another roster of the same ballot")
    refused: list[wire.Sealed] = []

    with pytest.raises(ProtocolError, match="for another roster"):
        make_inspector(RECEIVER, roster=other_roster, refused=refused).check(VALID_RESULT, sender=PEER_IDS[OWNER])

    assert not refused


def test_owner_that_sends_other_data_than_it_signed_is_blamed_but_not_convicted() -> None:
    refused: list[wire.Sealed] = []

    with pytest.raises(ProtocolError):
        make_inspector(RECEIVER, refused=refused).check(RESULT_WITH_OTHER_DATA, sender=OWNER_ID)

    assert refused == [VALID_RESULT.made]
    assert not convicted_owners(refused, round_number=ROSTER.round + 1)


@pytest.mark.parametrize("codec", ["bfloat16", "int8", "int4", "int3", "int2"])
def test_no_updates_make_an_honest_owner_fail(codec: str) -> None:
    """Blocks of one large value and many small ones are those that quantising lengthens most."""
    run = Run(with_codec(RUN.charter, codec))
    owner = make_inspector(OWNER, run)
    receiver = make_inspector(RECEIVER, run)
    is_large_n = np.arange(CHUNK_ELEMENTS) % 256 == 0

    for small_share in (0.0, *np.geomspace(1e-3, 1, 60)):
        for large in (0.0, 1e-30, 1e-14, 1e-12, 1e6):
            mean_n = np.where(is_large_n, large, small_share * large).astype(np.float32)
            limited = owner.apply_limits(chunk=0, closed=ClosedSum(frozenset(range(4)), mean_n), residual=None)
            data = memoryview(run.result_codec.encode(limited.values_n))
            result = owner.sign(wire.ChunkResult(0, ROSTER.bitmap(limited.counted), data))

            receiver.check(result, sender=OWNER_ID)


def test_the_charters_learning_rate_bounds_the_first_round_and_any_history() -> None:
    run = Run(replace(RUN.charter, model=replace(RUN.charter.model, config_json="{}")))
    steps = 100
    tokens_per_step = 1024
    roster = make_volunteer_roster(tokens=steps * tokens_per_step)
    no_history = Lengths()
    excessive_history = MeanLimits(run, roster, no_history).after([ALL_CONTRIBUTORS] * CHUNKS, [EXCESSIVE_RMS] * CHUNKS)

    for history in (no_history, excessive_history):
        max_rms = MeanLimits(run, roster, history).max_rms(chunk=0, bitmap=ALL_CONTRIBUTORS)
        assert max_rms == pytest.approx(MAX_REACHES * steps * run.charter.training.inner_lr)


def test_voters_allow_for_rounding_in_the_leaders_summary_of_lengths() -> None:
    def summarise(factor: float) -> Lengths:
        lengths = [rms * factor for rms in USUAL_LENGTHS]
        return MeanLimits(RUN, ROSTER, Lengths()).after([ALL_CONTRIBUTORS] * CHUNKS, lengths)

    assert lengths_agree(summarise(factor=1.1), EARLIER_LENGTHS)
    assert not lengths_agree(summarise(factor=1.5), EARLIER_LENGTHS)


def test_voters_refuse_a_tampered_summary_of_lengths() -> None:
    assert not lengths_agree(replace(EARLIER_LENGTHS, reach=math.nan), EARLIER_LENGTHS)
    assert not lengths_agree(replace(EARLIER_LENGTHS, loose_until=99), EARLIER_LENGTHS)
    assert not lengths_agree(replace(EARLIER_LENGTHS, ratios=b""), EARLIER_LENGTHS)


def test_only_a_proof_bars_an_owner_and_the_bar_expires() -> None:
    proof = signed_statement(EXCESSIVE_RMS)
    harmless = signed_statement(USUAL_RMS, signer=RELAY)
    accusing_roster = make_volunteer_roster(ROSTER.round + 1, statements=(proof, harmless))
    long_service = ((OWNER_ID, 500),)

    # Both accused peers own nothing in that round, but only the proof has a lasting effect.
    service = service_after(long_service, accusing_roster, [ALL_CONTRIBUTORS])
    assert barred_owners(service) == {OWNER_ID: BARRED_ROUNDS - 1}
    assert refused_owners(accusing_roster, service=()) == {OWNER_ID, RELAY_ID}

    # When the bar expires, the owner has lost its earlier service.
    for _ in range(BARRED_ROUNDS - 1):
        assert refused_owners(ROSTER, service) == {OWNER_ID}
        service = service_after(service, ROSTER, [ALL_CONTRIBUTORS])
    assert not barred_owners(service)
    assert unproven_volunteers(ROSTER, service) == {OWNER_ID}

    # The old proof cannot bar it again.
    late_roster = make_volunteer_roster(ROSTER.round + BARRED_ROUNDS, statements=accusing_roster.refused)
    assert not barred_owners(service_after(service, late_roster, [ALL_CONTRIBUTORS]))


def test_leader_accepts_only_proofs_against_known_peers() -> None:
    suspects = Suspects(RUN.id, sink=lambda event: None)
    harmless = signed_statement(USUAL_RMS)
    proof_against_stranger = signed_statement(EXCESSIVE_RMS, signer=RELAY)
    proof = signed_statement(EXCESSIVE_RMS)

    suspects.receive_proofs((harmless, proof_against_stranger, proof), known={OWNER_ID})

    assert suspects.statements == (proof,)


def test_leader_refuses_forged_proofs_too_many_proofs_and_those_of_another_run() -> None:
    suspects = Suspects(RUN.id, sink=lambda event: None)
    proof = signed_statement(EXCESSIVE_RMS)
    forged = replace(proof, author=PEER_IDS[RECEIVER])

    with pytest.raises(ProtocolError):
        suspects.receive_proofs((forged,), known=set(PEER_IDS))
    with pytest.raises(ProtocolError):
        suspects.receive_proofs((proof,) * (MAX_REFUSED + 1), known=set(PEER_IDS))
    with pytest.raises(ProtocolError, match="another run"):
        read_statements((proof,), run_id="other")


def test_a_forger_cannot_end_its_conviction_with_an_expired_proof_against_itself() -> None:
    suspects = Suspects(RUN.id, sink=lambda event: None)
    suspects.follow(2 * BARRED_ROUNDS, service=())
    old_statement = wire.decode(signed_statement(USUAL_RMS).payload, wire.MeanMade)
    forgery = wire.seal(KEYS[OWNER], replace(old_statement, round=2 * BARRED_ROUNDS))
    suspects.convict(forgery, "is forged")

    suspects.receive_proofs((signed_statement(EXCESSIVE_RMS),), known={OWNER_ID})
    suspects.follow(2 * BARRED_ROUNDS + 1, service=())

    assert suspects.statements == (forgery,)


def test_a_restored_conviction_ends_in_time_however_far_the_run_was_rolled_back() -> None:
    statement = wire.decode(signed_statement(USUAL_RMS).payload, wire.MeanMade)
    earlier = Suspects(RUN.id, sink=lambda event: None)
    earlier.follow(999, service=())
    earlier.convict(wire.seal(KEYS[OWNER], replace(statement, round=1000)), "is forged")
    suspects = Suspects(RUN.id, sink=lambda event: None)
    suspects.restore(earlier.encode())

    suspects.follow(10, service=())
    suspects.follow(10 + BARRED_ROUNDS - 1, service=())
    assert suspects.has_convicted(OWNER_ID)
    suspects.follow(10 + BARRED_ROUNDS, service=())
    assert not suspects.has_convicted(OWNER_ID)


def test_saved_convictions_of_another_run_are_refused() -> None:
    suspects = Suspects(RUN.id, sink=lambda event: None)
    suspects.convict(signed_statement(USUAL_RMS), "is forged")

    with pytest.raises(ProtocolError, match="another run"):
        Suspects("other", sink=lambda event: None).restore(suspects.encode())


def test_an_owner_cannot_shorten_its_bar_with_an_older_proof() -> None:
    suspects = Suspects(RUN.id, sink=lambda event: None)
    proof = signed_statement(EXCESSIVE_RMS)
    older_proof = wire.seal(KEYS[OWNER], replace(wire.decode(proof.payload, wire.MeanMade), round=1))

    suspects.receive_proofs((proof, older_proof), known={OWNER_ID})
    assert suspects.statements == (proof,)

    # Even in a roster, a proof that is about to expire does not replace a longer bar.
    barred_for_200_rounds = ((OWNER_ID, -200),)
    late_roster = make_volunteer_roster(round_number=BARRED_ROUNDS, statements=(older_proof,))
    assert barred_owners(service_after(barred_for_200_rounds, late_roster, [ALL_CONTRIBUTORS])) == {OWNER_ID: 199}


def test_service_credit_requires_a_contribution_to_most_chunks_that_have_any() -> None:
    contributors_by_chunk = [(0, 1, 2), (0, 1, 2), (0, 1), (0,), (), ()]
    bitmaps = [ROSTER.bitmap(contributors) for contributors in contributors_by_chunk]

    service = service_after(before=(), roster=ROSTER, contributors=bitmaps)

    assert dict(service).keys() == {PEER_IDS[0], PEER_IDS[1]}


def test_service_credit_requires_tokens() -> None:
    assert not service_after(before=(), roster=make_volunteer_roster(tokens=0), contributors=[ALL_CONTRIBUTORS])


@pytest.mark.parametrize(
    ("proven", "refused", "expected_owners"),
    [
        pytest.param({0, 1}, set[int](), {0, 1}, id="only proven peers"),
        pytest.param({0, 1}, {0}, {1}, id="no refused peer"),
        pytest.param({0}, {0}, {1, 2}, id="unproven peers as the last resort"),
    ],
)
def test_fallback_owners_are_proven_and_not_refused_unless_nobody_else_is_left(
    proven: set[int], refused: set[int], expected_owners: set[int]
) -> None:
    service = tuple(
        (peer, PROVEN_ROUNDS if index in proven else PROVEN_ROUNDS - 1) for index, peer in enumerate(PEER_IDS)
    )
    refused_ids = frozenset(PEER_IDS[index] for index in refused)
    limits = OwnerLimits.for_run(RUN, unproven_volunteers(ROSTER, service), refused_ids)
    plan = ReducePlan(ROSTER, CHUNKS, levels=2, limits=limits)

    # Let each owner of the first chunk fail in turn.
    owners = set[int]()
    owner = plan.owner(plan.root, chunk=0, failed=owners)
    while owner is not None:
        owners.add(owner)
        owner = plan.owner(plan.root, chunk=0, failed=owners)

    assert owners == expected_owners


@pytest.mark.parametrize(
    ("mean_factor", "encoding_factor", "is_raised"),
    [
        pytest.param(1, 1, True, id="only rounding lengthens it"),
        pytest.param(1.2, 1.2, False, id="mean longer than its update"),
        pytest.param(1, 2, False, id="faulty encoding"),
        pytest.param(0.5, 0.5, False, id="short mean"),
    ],
)
def test_a_sums_stated_length_covers_rounding_and_no_fault(
    mean_factor: float, encoding_factor: float, is_raised: bool
) -> None:
    codec = Run(legacy_charter(genesis=1, codec="int4")).codec
    # In a block whose largest value is 7, int4 rounds to whole numbers, so each 0.6 becomes 1.
    update_n = np.array([7.0] + [0.6] * 63, np.float32)
    rounded_length = math.sqrt(7**2 + 63)
    length = float(np.linalg.norm(update_n))
    data = codec.encode(update_n * np.float32(encoding_factor))

    stated = stated_length(codec, update_n * np.float32(mean_factor), data, length)

    assert stated == (pytest.approx(rounded_length) if is_raised else length)
