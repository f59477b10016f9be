"""How amendments and revocations change a run's rules.

The founding charter is *epoch* 0, and each *amendment* begins the next epoch. By default, more than two thirds of the
members must sign it, which here means all three. A *revocation* withdraws a member, or some of its peers' passports.
"""

from collections.abc import Sequence
from functools import reduce
from itertools import product

import msgspec
import pytest

from swarm.charter import epochs, log
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.amendment import MAY_CHANGE, Amendment, SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Admission, Charter, Data, Genesis, Member, RateDecay, Recipe, Region, Training
from swarm.charter.passport import SignedPassport, issue, volunteer
from swarm.errors import CharterError
from swarm.identity.key import Identity
from tests.governing import change_charter, make_amendment, make_revocation, signed_amendment
from tests.unit.charter.samples import ADA, BO, CY, EXPIRES_S, NOW_S, PEERS, STRANGER, charter, identity

CHARTER = charter()
FOUNDING = Rules.genesis(CHARTER)
TWO_MAY_AMEND = Rules.genesis(change_charter(CHARTER, governance={"amend_threshold": 2}))
MIXED_RUN = Rules.genesis(change_charter(CHARTER, admission=Admission(kind="mixed")))
"""A run of both members and volunteers."""
ALL = (ADA, BO, CY)
DI = identity(4)
MEMBERS_WITH_DI = (*CHARTER.members, Member(name="Di", key=DI.peer_id))
WITHOUT_CY = {"members": CHARTER.members[:2], "weights": {"cap_percent": 50}}


def amend(rules: Rules, signers: Sequence[Identity] = ALL, **changes) -> Rules:
    return epochs.apply_document(rules, make_amendment(rules, signers, **changes))


def refusal(rules: Rules, document: bytes) -> str:
    """Check that a document is refused, and return the reason."""
    with pytest.raises(CharterError) as caught:
        epochs.apply_document(rules, document)
    return str(caught.value)


def amendment_refusal(rules: Rules, signers: Sequence[Identity] = ALL, **changes) -> str:
    return refusal(rules, make_amendment(rules, signers, **changes))


def judge(document: bytes, after: Sequence[bytes] = ()) -> log.Verdict:
    """Return the verdict on a document at a node with an empty log, which holds the requests `after`."""
    requests = reduce(log.Requests.plus, after, log.Requests.after(log.Log(FOUNDING)))
    return requests.judge(document)


def decode_amendment(document: bytes) -> SignedAmendment:
    signed = epochs.decode(document)
    assert isinstance(signed, SignedAmendment)
    return signed


def draft_amendment(rules: Rules, **fields: object) -> Amendment:
    """Return an unsigned amendment that would follow these rules, with some of its own fields replaced."""
    return msgspec.structs.replace(decode_amendment(make_amendment(rules, ALL)).amendment, **fields)


def revoke_own_peer(member: Identity, peer: Identity) -> bytes:
    return make_revocation(FOUNDING.run_id, member.peer_id, [member], peer=peer.peer_id)


def issue_passport(member: Identity, peer: Identity, expires_s: float = EXPIRES_S) -> SignedPassport:
    return issue(member, CHARTER, peer.peer_id, "DE", expires_s, NOW_S)


def admit(rules: Rules, passport: SignedPassport) -> Admitted | Refused:
    return rules.admit(passport, passport.payload.peer_id, NOW_S)


# --- amendments -------------------------------------------------------------------------------------------------------


def test_an_amendment_of_enough_members_is_the_next_epoch_of_the_same_run() -> None:
    first = amend(FOUNDING, members=MEMBERS_WITH_DI)
    second = amend(first, [ADA, BO, DI], run={"expires": EXPIRES_S + 5})

    assert (first.epoch, second.epoch) == (1, 2)
    assert first.run_id == second.run_id == FOUNDING.run_id
    assert first.charter.members == MEMBERS_WITH_DI
    assert second.charter.run.expires == EXPIRES_S + 5
    assert len({FOUNDING.digest, first.digest, second.digest}) == 3


def test_too_few_members_cannot_amend_even_with_a_stranger() -> None:
    with_four_members = amend(FOUNDING, members=MEMBERS_WITH_DI)

    assert "3 of 3 members in force and has 2" in amendment_refusal(FOUNDING, [ADA, BO], reason="x")
    assert "has 2" in amendment_refusal(FOUNDING, [ADA, BO, STRANGER])
    assert "has 2" in amendment_refusal(with_four_members, [ADA, BO, STRANGER]), "of four, three must sign"


def test_signatures_cannot_be_moved_to_another_text_or_repeated() -> None:
    valid = decode_amendment(make_amendment(FOUNDING, ALL))
    other_text = draft_amendment(FOUNDING, reason="something else that nobody signed")

    moved = SignedAmendment(amendment=other_text, signatures=valid.signatures)
    repeated = SignedAmendment(amendment=valid.amendment, signatures=(valid.signatures[0],) * 3)

    assert "has 0" in refusal(FOUNDING, epochs.encode(moved))
    assert "has 1" in refusal(FOUNDING, epochs.encode(repeated))


def test_a_former_members_signature_does_not_count() -> None:
    assert "has 1" in amendment_refusal(amend(FOUNDING, **WITHOUT_CY), [ADA, CY])


def test_the_charter_may_set_the_threshold() -> None:
    assert amend(TWO_MAY_AMEND, [ADA, BO]).epoch == 1
    assert "2 of 3" in amendment_refusal(TWO_MAY_AMEND, [ADA])
    assert "amend_threshold" in amendment_refusal(TWO_MAY_AMEND, [ADA, BO], governance={"amend_threshold": 4})


def test_gaps_and_other_histories_are_refused() -> None:
    epoch_1 = amend(FOUNDING)
    other_epoch_1 = amend(FOUNDING, reason="another one")
    skips_epoch_2 = signed_amendment(draft_amendment(epoch_1, epoch=3), ALL)
    for_another_run = signed_amendment(draft_amendment(FOUNDING, run_id="d" * 64), ALL)

    assert "those between are missing" in refusal(epoch_1, skips_epoch_2)
    assert "has its amendment" in refusal(epoch_1, make_amendment(FOUNDING, ALL))
    assert "follows another epoch 1" in refusal(epoch_1, make_amendment(other_epoch_1, ALL))
    assert "another run" in refusal(FOUNDING, for_another_run)


@pytest.mark.parametrize(
    ("changes", "named_setting"),
    [
        ({"model": {"parameters": 999}}, "model"),
        ({"model": {"state_digest": "c" * 64}}, "model"),
        ({"founders": {"threshold": 1}}, "founders"),
        ({"genesis": Genesis(peers=CHARTER.genesis.peers[:2])}, "genesis"),
        ({"run": {"name": "autumn"}}, "run.name"),
        ({"run": {"created": 1}}, "run.created"),
        ({"reduce": {"chunk_elements": 1280}}, "reduce.chunk_elements"),
        ({"reduce": {"codec": "float32"}}, "reduce.codec"),
        ({"training": Training(mode="gradient")}, "training"),
        ({"quorum": {"kind": "available"}}, "quorum.kind|runs with admission"),
        ({"regions": CHARTER.regions[:1]}, "region east-asia"),
        ({"regions": (Region(name="eu", jurisdictions=("DE", "FR", "US")), CHARTER.regions[1])}, "region eu"),
    ],
)
def test_fixed_settings_cannot_be_amended(changes: dict[str, object], named_setting: str) -> None:
    with pytest.raises(CharterError, match=named_setting):
        amend(FOUNDING, **changes)


def test_region_may_be_added() -> None:
    amended = amend(FOUNDING, regions=(*CHARTER.regions, Region(name="south", jurisdictions=("BR",))))

    assert amended.charter.region_of("BR") == "south"


def test_an_amendment_and_its_charter_are_fully_validated() -> None:
    assert "occurs 2 times" in amendment_refusal(FOUNDING, members=CHARTER.members * 2)
    assert "reason" in amendment_refusal(FOUNDING, reason="\x1b[2J")
    assert "from round 0" in amendment_refusal(FOUNDING, from_round=0)


def test_the_licences_of_data_may_be_amended_and_are_encoded_only_if_there_are_any() -> None:
    with_licences = make_amendment(FOUNDING, ALL, data=Data(licences=("CC0-1.0", "GPL-2.0")))
    without_licences = make_amendment(FOUNDING, ALL)

    assert epochs.apply_document(FOUNDING, with_licences).charter.data.licences == ("CC0-1.0", "GPL-2.0")
    assert b'"licences"' in with_licences
    assert b'"licences"' not in without_licences
    for document in (with_licences, without_licences):
        assert epochs.encode(epochs.decode(document)) == document


def test_members_may_let_the_learning_rate_fall_without_changing_the_needed_release() -> None:
    """A charter's `needs` is the oldest release that can join. Release 0.3 introduced the decay."""
    decay = RateDecay(from_round=90, rounds=10)
    needs_0_3 = Rules.genesis(change_charter(CHARTER, training={"recipe": Recipe(max_grad_norm=1.0)}, needs="0.3"))

    assert amend(needs_0_3, lr_decay=decay).charter.lr_decay == decay
    assert amend(FOUNDING, lr_decay=decay).charter.lr_decay == decay, "older peers then have to upgrade"


def test_a_table_that_charters_gain_later_is_fixed_until_it_is_listed() -> None:
    fixed = set(Charter.__struct_fields__) - set(MAY_CHANGE)

    assert {"version", "model", "outer", "privacy", "founders", "genesis"} <= fixed


# --- revocations ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("revoked", ["peer", "passport"])
def test_members_revocation_affects_only_its_own_passports_for_that_peer(revoked: str) -> None:
    passport = issue_passport(ADA, PEERS[0])
    renewed_passport = issue_passport(ADA, PEERS[0], expires_s=EXPIRES_S - 1)
    if revoked == "peer":
        revocation = revoke_own_peer(ADA, PEERS[0])
    else:
        revocation = make_revocation(FOUNDING.run_id, ADA.peer_id, [ADA], passport=passports.digest(passport))

    rules = epochs.apply_document(FOUNDING, revocation)

    assert rules.in_force.revocations
    assert rules.epoch == 0
    assert admit(rules, passport) == Refused(Reason.REVOKED)
    assert isinstance(admit(rules, issue_passport(BO, PEERS[0])), Admitted)
    assert isinstance(admit(rules, issue_passport(ADA, PEERS[1])), Admitted)
    if revoked == "peer":
        assert admit(rules, renewed_passport) == Refused(Reason.REVOKED)
    else:
        assert isinstance(admit(rules, renewed_passport), Admitted)


@pytest.mark.parametrize("signer", [BO, STRANGER], ids=["another member", "stranger"])
def test_nobody_else_can_revoke_a_members_passports_alone(signer: Identity) -> None:
    revocation = make_revocation(FOUNDING.run_id, ADA.peer_id, [signer], peer=PEERS[0].peer_id)

    assert "did not sign as a member in force" in refusal(FOUNDING, revocation)


def test_a_stranger_cannot_even_revoke_itself() -> None:
    assert "did not sign" in refusal(FOUNDING, make_revocation(FOUNDING.run_id, STRANGER.peer_id, [STRANGER]))


def test_members_together_revoke_a_member_which_then_signs_nothing_any_more() -> None:
    run_id = TWO_MAY_AMEND.run_id
    passport_from_cy = issue(CY, TWO_MAY_AMEND.charter, PEERS[2].peer_id, "DE", EXPIRES_S, NOW_S)

    rules = epochs.apply_document(TWO_MAY_AMEND, make_revocation(run_id, CY.peer_id, [ADA, BO]))

    assert admit(rules, passport_from_cy) == Refused(Reason.REVOKED)
    assert "has 1" in amendment_refusal(rules, [ADA, CY])
    assert "did not sign" in refusal(rules, make_revocation(run_id, CY.peer_id, [CY], peer=PEERS[2].peer_id))
    assert "in force already" in refusal(rules, make_revocation(run_id, CY.peer_id, [BO, ADA]))

    # The key stays revoked even after it has been removed from the charter.
    without_cy = amend(rules, [ADA, BO], **WITHOUT_CY)
    assert "under a key that is revoked" in amendment_refusal(without_cy, [ADA, BO], members=CHARTER.members)


def test_revocation_list_digest_is_independent_of_order() -> None:
    revocations = [revoke_own_peer(member, peer) for member, peer in product(ALL, PEERS)]

    forwards = reduce(epochs.apply_document, revocations, FOUNDING)
    backwards = reduce(epochs.apply_document, reversed(revocations), FOUNDING)

    assert forwards == backwards
    assert forwards.in_force.revocations == backwards.in_force.revocations != b""
    assert FOUNDING.in_force.revocations == b""


def test_non_canonical_or_oversized_document_is_rejected() -> None:
    valid = make_amendment(FOUNDING, ALL)
    with_a_space = valid.replace(b'"epoch":1', b'"epoch": 1')

    for document in (b"", b"{}", valid[:-1], with_a_space, b"\xff" * 99, b"[" * 100_000):
        assert isinstance(judge(document), log.Rejected)
    assert "longer than" in refusal(FOUNDING, b" " * (epochs.MAX_DOCUMENT_BYTES + 1))


# --- the documents that a peer holds ----------------------------------------------------------------------------------


def test_a_record_may_not_repeat_a_document() -> None:
    revocation = revoke_own_peer(ADA, PEERS[0])

    with pytest.raises(CharterError, match="in force already"):
        epochs.apply_record_documents(FOUNDING, (revocation, revocation), 7)


def test_a_new_amendment_is_accepted_once() -> None:
    amendment = make_amendment(FOUNDING, ALL)

    assert judge(amendment) == log.Accepted(amendment)
    assert judge(amendment, after=[amendment]) == log.AlreadyKnown()


def test_two_amendments_for_one_epoch_are_an_equivocation_unless_one_is_forged() -> None:
    first = make_amendment(FOUNDING, ALL)
    rival = make_amendment(FOUNDING, ALL, reason="another one")
    forged_rival = make_amendment(FOUNDING, [ADA], reason="alone")
    after_commit = log.Requests.after(log.Log(FOUNDING).extended([first]))

    judgement = judge(rival, after=[first])

    assert isinstance(judgement, log.Equivocation)
    assert judgement.both == {member.peer_id for member in ALL}, "these members have signed both"
    assert isinstance(after_commit.judge(rival), log.Equivocation)
    assert isinstance(judge(forged_rival, after=[first]), log.Rejected)


def test_an_amendment_that_arrives_before_its_predecessor_is_a_gap() -> None:
    judgement = judge(make_amendment(amend(FOUNDING), ALL))

    assert isinstance(judgement, log.Rejected)
    assert judgement.code == "gap"


# --- admission --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["member", "mixed", "open"])
def test_self_signed_passport_is_admitted_only_if_the_run_takes_volunteers(kind: str) -> None:
    rules = Rules.genesis(change_charter(CHARTER, admission=Admission(kind=kind)))
    members_passport = issue(ADA, rules.charter, PEERS[0].peer_id, "DE", EXPIRES_S, NOW_S)
    # `volunteer` would refuse the charter of a members' run, so it gets another one, but this run's id.
    self_signed = volunteer(STRANGER, MIXED_RUN.charter, "DE", EXPIRES_S, NOW_S, run=rules.run_id)

    answer = admit(rules, self_signed)

    assert isinstance(admit(rules, members_passport), Admitted)
    if kind == "member":
        assert answer == Refused(Reason.SELF_SIGNED)
    else:
        assert isinstance(answer, Admitted)
        assert answer.passport.member == "open"


def test_members_of_a_mixed_run_withdraw_a_volunteer() -> None:
    passport = volunteer(STRANGER, MIXED_RUN.charter, "DE", EXPIRES_S, NOW_S)

    rules = epochs.apply_document(MIXED_RUN, make_revocation(MIXED_RUN.run_id, STRANGER.peer_id, ALL))

    assert admit(rules, passport) == Refused(Reason.REVOKED)


def test_an_amendment_may_close_a_run_to_volunteers() -> None:
    passport = volunteer(STRANGER, MIXED_RUN.charter, "DE", EXPIRES_S, NOW_S)

    closed = amend(MIXED_RUN, admission=Admission(kind="member"))

    assert isinstance(admit(MIXED_RUN, passport), Admitted)
    assert admit(closed, passport) == Refused(Reason.SELF_SIGNED)


def test_a_new_members_passports_count_from_its_amendment_on() -> None:
    with_di = amend(FOUNDING, members=MEMBERS_WITH_DI)

    passport = issue(DI, with_di.charter, PEERS[1].peer_id, "DE", EXPIRES_S, NOW_S, run=with_di.run_id)

    assert isinstance(admit(with_di, passport), Admitted)
    assert admit(FOUNDING, passport) == Refused(Reason.UNKNOWN_MEMBER)
