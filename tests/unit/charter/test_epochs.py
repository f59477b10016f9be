"""Applying amendments and revocations in order: signatures, permitted changes, gaps, forks and the revocation list."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.charter import epochs, holdings
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.amendment import Amendment, SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Admission, Data, Genesis, Member, RateDecay, Recipe, Region, Training
from swarm.charter.passport import SignedPassport, issue, volunteer
from swarm.errors import CharterError
from tests.governing import change_charter, make_amendment, make_revocation, signed_amendment
from tests.long import example_count
from tests.unit.charter.samples import ADA, BO, CY, EXPIRES_S, NOW_S, PEERS, STRANGER, charter, identity

CHARTER = charter()
GENESIS = Rules.genesis(CHARTER)
ALL = (ADA, BO, CY)
DI = identity(4)
MEMBERS_WITH_DI = (*CHARTER.members, Member(name="Di", key=DI.peer_id))


def refused(rules: Rules, data: bytes) -> str:
    with pytest.raises(CharterError) as caught:
        epochs.apply_document(rules, data)
    return str(caught.value)


def payload_of(data: bytes) -> Amendment:
    document = epochs.decode(data)
    assert isinstance(document, SignedAmendment)
    return document.amendment


def passport(signer: int = 0, peer: int = 0, **options: float) -> SignedPassport:
    return issue(ALL[signer], CHARTER, PEERS[peer].peer_id, "DE", options.get("expires_s", EXPIRES_S), NOW_S)


def verdict(rules: Rules, signed: SignedPassport) -> Admitted | Refused:
    return rules.admit(signed, signed.payload.peer_id, NOW_S)


# --- amendments -------------------------------------------------------------------------------------------------------


def test_an_amendment_of_enough_members_is_the_next_epoch_of_the_same_run() -> None:
    one = epochs.apply_document(GENESIS, make_amendment(GENESIS, ALL, members=MEMBERS_WITH_DI))
    assert (one.epoch, one.run_id, one.charter.members) == (1, GENESIS.run_id, MEMBERS_WITH_DI)
    two = epochs.apply_document(one, make_amendment(one, [ADA, BO, DI], run={"expires": EXPIRES_S + 5}))
    assert (two.epoch, two.run_id, two.charter.run.expires) == (2, GENESIS.run_id, EXPIRES_S + 5)
    assert len({GENESIS.digest, one.digest, two.digest}) == 3


def test_too_few_forged_or_foreign_signatures_are_refused() -> None:
    assert "3 of 3 members in force and has 2" in refused(GENESIS, make_amendment(GENESIS, [ADA, BO], reason="x"))
    assert "has 2" in refused(GENESIS, make_amendment(GENESIS, [ADA, BO, STRANGER]))
    good = epochs.decode(make_amendment(GENESIS, ALL))
    assert isinstance(good, SignedAmendment)
    other = msgspec.structs.replace(good.amendment, reason="something else that nobody signed")
    assert "has 0" in refused(GENESIS, epochs.encode(SignedAmendment(amendment=other, signatures=good.signatures)))
    twice = SignedAmendment(amendment=good.amendment, signatures=(good.signatures[0],) * 3)
    assert "has 1" in refused(GENESIS, epochs.encode(twice))
    one = epochs.apply_document(GENESIS, make_amendment(GENESIS, ALL, members=MEMBERS_WITH_DI))
    assert "has 2" in refused(one, make_amendment(one, [ADA, BO, STRANGER])), "of four, three must sign"
    without_cy = epochs.apply_document(
        GENESIS, make_amendment(GENESIS, ALL, members=CHARTER.members[:2], weights={"cap_percent": 50})
    )
    assert "has 1" in refused(without_cy, make_amendment(without_cy, [ADA, CY])), (
        "who is no member any more signs nothing"
    )


def test_the_charter_may_set_the_threshold() -> None:
    rules = Rules.genesis(change_charter(CHARTER, governance={"amend_threshold": 2}))
    assert epochs.apply_document(rules, make_amendment(rules, [ADA, BO])).epoch == 1
    assert "2 of 3" in refused(rules, make_amendment(rules, [ADA]))
    with pytest.raises(CharterError, match="amend_threshold"):
        epochs.apply_document(rules, make_amendment(rules, [ADA, BO], governance={"amend_threshold": 4}))


def test_gaps_and_other_histories_are_refused() -> None:
    one = epochs.apply_document(GENESIS, make_amendment(GENESIS, ALL))
    third = msgspec.structs.replace(payload_of(make_amendment(one, ALL)), epoch=3)
    assert "those between are missing" in refused(one, signed_amendment(third, ALL))
    assert "has its amendment" in refused(one, make_amendment(GENESIS, ALL))
    sibling = epochs.apply_document(GENESIS, make_amendment(GENESIS, ALL, reason="another one"))
    assert "follows another epoch 1" in refused(one, make_amendment(sibling, ALL))
    foreign = msgspec.structs.replace(payload_of(make_amendment(GENESIS, ALL)), run_id="d" * 64)
    assert "another run" in refused(GENESIS, signed_amendment(foreign, ALL))


@pytest.mark.parametrize(
    ("tables", "named"),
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
def test_fixed_settings_cannot_be_amended(tables: dict[str, object], named: str) -> None:
    with pytest.raises(CharterError, match=named):
        epochs.apply_document(GENESIS, make_amendment(GENESIS, ALL, **tables))


def test_region_may_be_added_and_an_amended_charter_is_fully_validated() -> None:
    more = (*CHARTER.regions, Region(name="south", jurisdictions=("BR",)))
    assert epochs.apply_document(GENESIS, make_amendment(GENESIS, ALL, regions=more)).charter.region_of("BR") == "south"
    assert "occurs 2 times" in refused(GENESIS, make_amendment(GENESIS, ALL, members=CHARTER.members * 2))
    assert "reason" in refused(GENESIS, make_amendment(GENESIS, ALL, reason="\x1b[2J"))
    assert "from round 0" in refused(GENESIS, make_amendment(GENESIS, ALL, from_round=0))


def test_the_licences_of_data_may_be_amended_and_the_document_keeps_its_one_spelling() -> None:
    named = make_amendment(GENESIS, ALL, data=Data(licences=("CC0-1.0", "GPL-2.0")))
    assert epochs.apply_document(GENESIS, named).charter.data.licences == ("CC0-1.0", "GPL-2.0")
    for document in (named, make_amendment(GENESIS, ALL)):
        assert epochs.encode(epochs.decode(document)) == document
        assert (b'"licences"' in document) == (document is named)


def test_members_may_let_the_learning_rate_fall_in_a_run_whose_charter_needs_release_0_3() -> None:
    decay = RateDecay(from_round=90, rounds=10)
    rules = Rules.genesis(change_charter(CHARTER, training={"recipe": Recipe(max_grad_norm=1.0)}, needs="0.3"))
    assert epochs.apply_document(rules, make_amendment(rules, ALL, lr_decay=decay)).charter.lr_decay == decay
    assert epochs.apply_document(GENESIS, make_amendment(GENESIS, ALL, lr_decay=decay)).charter.lr_decay == decay, (
        "peers upgrade"
    )
    assert "changes needs" in refused(GENESIS, make_amendment(GENESIS, ALL, lr_decay=decay, needs="0.3"))


def test_a_table_that_charters_gain_later_is_fixed_until_it_is_listed() -> None:
    from swarm.charter.amendment import MAY_CHANGE
    from swarm.charter.manifest import Charter

    fixed = set(Charter.__struct_fields__) - set(MAY_CHANGE)
    assert {"version", "model", "outer", "aggregation", "privacy", "founders", "genesis"} <= fixed


# --- revocations ------------------------------------------------------------------------------------------------------


def test_member_can_revoke_only_the_passports_that_it_issued() -> None:
    good = passport()
    by_peer = make_revocation(GENESIS.run_id, ADA.peer_id, [ADA], peer=PEERS[0].peer_id)
    by_digest = make_revocation(GENESIS.run_id, ADA.peer_id, [ADA], passport=passports.digest(good))
    for data in (by_peer, by_digest):
        rules = epochs.apply_document(GENESIS, data)
        assert verdict(rules, good) == Refused(Reason.REVOKED)
        assert isinstance(verdict(rules, passport(1, 0)), Admitted), "the same peer under another member's passport"
        assert isinstance(verdict(rules, passport(0, 1)), Admitted), "another peer of the member"
        assert rules.in_force.revocations
        assert rules.epoch == 0
    renewed = passport(expires_s=EXPIRES_S - 1)
    assert isinstance(verdict(epochs.apply_document(GENESIS, by_digest), renewed), Admitted)
    assert verdict(epochs.apply_document(GENESIS, by_peer), renewed) == Refused(Reason.REVOKED)
    for signer in (BO, STRANGER):
        data = make_revocation(GENESIS.run_id, ADA.peer_id, [signer], peer=PEERS[0].peer_id)
        assert "did not sign as a member in force" in refused(GENESIS, data)
    assert "did not sign" in refused(GENESIS, make_revocation(GENESIS.run_id, STRANGER.peer_id, [STRANGER]))


def test_members_together_revoke_a_member_which_then_signs_nothing_any_more() -> None:
    rules = Rules.genesis(change_charter(CHARTER, governance={"amend_threshold": 2}))
    gone = epochs.apply_document(rules, make_revocation(rules.run_id, CY.peer_id, [ADA, BO]))
    theirs = issue(CY, rules.charter, PEERS[2].peer_id, "DE", EXPIRES_S, NOW_S)
    assert verdict(gone, theirs) == Refused(Reason.REVOKED)
    assert "has 1" in refused(gone, make_amendment(gone, [ADA, CY]))
    assert "did not sign" in refused(gone, make_revocation(rules.run_id, CY.peer_id, [CY], peer=PEERS[2].peer_id))
    assert "in force already" in refused(gone, make_revocation(rules.run_id, CY.peer_id, [BO, ADA]))
    dropped = epochs.apply_document(
        gone, make_amendment(gone, [ADA, BO], members=CHARTER.members[:2], weights={"cap_percent": 50})
    )
    back = make_amendment(dropped, [ADA, BO], members=CHARTER.members)
    assert "under a key that is revoked" in refused(dropped, back)


def test_revocation_list_digest_is_independent_of_order() -> None:
    entries = [make_revocation(GENESIS.run_id, key.peer_id, [key], peer=peer.peer_id) for key in ALL for peer in PEERS]
    one = GENESIS
    other = GENESIS
    for data, again in zip(entries, reversed(entries), strict=True):
        one = epochs.apply_document(one, data)
        other = epochs.apply_document(other, again)
    assert one == other
    assert one.in_force.revocations == other.in_force.revocations != b""
    assert GENESIS.in_force.revocations == b""


def test_non_canonical_or_oversized_document_is_rejected() -> None:
    good = make_amendment(GENESIS, ALL)
    for bad in (b"", b"{}", good[:-1], good.replace(b'"epoch":1', b'"epoch": 1'), b"\xff" * 99, b"[" * 100_000):
        assert isinstance(holdings.judge(GENESIS, (), bad), holdings.Rejected)
    assert "longer than" in refused(GENESIS, b" " * (epochs.MAX_DOCUMENT_BYTES + 1))


# --- what is held -----------------------------------------------------------------------------------------------------


def test_an_amendment_waits_for_its_round_and_a_revocation_does_not() -> None:
    held = (
        make_amendment(GENESIS, ALL, from_round=7),
        make_revocation(GENESIS.run_id, ADA.peer_id, [ADA], peer=PEERS[0].peer_id),
    )
    six, used = holdings.in_force_for(GENESIS, held, 6)
    assert (six.epoch, len(six.revoked.entries), used) == (0, 1, held[1:])
    seven, used = holdings.in_force_for(GENESIS, held, 7)
    assert (seven.epoch, set(used)) == (1, set(held))
    assert epochs.apply_record_documents(GENESIS, used, 7) == epochs.apply_record_documents(GENESIS, used, 7)
    with pytest.raises(CharterError, match="in force already"):
        epochs.apply_record_documents(GENESIS, (held[1], held[1]), 7)


@settings(max_examples=example_count(20))
@given(st.permutations(range(5)))
def test_rules_in_force_do_not_depend_on_the_order_of_documents(order: list[int]) -> None:
    one = make_amendment(GENESIS, ALL, members=MEMBERS_WITH_DI)
    first = epochs.apply_document(GENESIS, one)
    documents = [
        one,
        make_amendment(first, [ADA, BO, DI], deadlines={"floor_s": 0.5}),
        make_revocation(GENESIS.run_id, ADA.peer_id, [ADA], peer=PEERS[0].peer_id),
        make_revocation(GENESIS.run_id, DI.peer_id, [DI], peer=PEERS[1].peer_id),
        make_revocation(GENESIS.run_id, BO.peer_id, [BO], peer=PEERS[2].peer_id),
    ]
    found, used = holdings.in_force_for(GENESIS, [documents[number] for number in order], 1)
    expected, _ = holdings.in_force_for(GENESIS, documents, 1)
    assert found == expected
    assert found.epoch == 2
    assert len(found.revoked.entries) == 3
    assert epochs.apply_record_documents(GENESIS, used, 1).in_force == found.in_force


def test_equivocation_gaps_and_forgeries_are_told_apart() -> None:
    first = make_amendment(GENESIS, ALL)
    second = make_amendment(GENESIS, ALL, reason="another one")
    assert holdings.judge(GENESIS, (), first) == holdings.Accepted(first)
    assert holdings.judge(GENESIS, (first,), first) == holdings.AlreadyKnown()
    found = holdings.judge(GENESIS, (first,), second)
    assert isinstance(found, holdings.Equivocation)
    assert found.both == {key.peer_id for key in ALL}
    on_record = epochs.apply_record_documents(GENESIS, (first,), 3)
    assert isinstance(holdings.judge(on_record, (first,), second), holdings.Equivocation)
    two = make_amendment(epochs.apply_document(GENESIS, first), ALL)
    late = holdings.judge(GENESIS, (), two)
    assert isinstance(late, holdings.Rejected)
    assert late.code == "gap"
    forged = holdings.judge(GENESIS, (first,), make_amendment(GENESIS, [ADA], reason="alone"))
    assert isinstance(forged, holdings.Rejected), "a forgery proves nothing against anybody"


# --- admission --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["member", "mixed", "open"])
def test_self_signed_passport_is_admitted_only_if_the_run_takes_volunteers(kind: str) -> None:
    rules = Rules.genesis(change_charter(CHARTER, admission=Admission(kind=kind)))
    wide = change_charter(CHARTER, admission=Admission(kind="open"))
    own = volunteer(STRANGER, wide, "DE", EXPIRES_S, NOW_S, run=rules.run_id)
    members = issue(ADA, rules.charter, PEERS[0].peer_id, "DE", EXPIRES_S, NOW_S)
    assert isinstance(verdict(rules, members), Admitted)
    found = verdict(rules, own)
    if kind == "member":
        assert found == Refused(Reason.SELF_SIGNED)
    else:
        assert isinstance(found, Admitted)
        assert found.passport.member == "open"


def test_members_of_a_mixed_run_withdraw_a_volunteer() -> None:
    rules = Rules.genesis(change_charter(CHARTER, admission=Admission(kind="mixed")))
    own = volunteer(STRANGER, rules.charter, "DE", EXPIRES_S, NOW_S)
    gone = epochs.apply_document(rules, make_revocation(rules.run_id, STRANGER.peer_id, ALL))
    assert verdict(gone, own) == Refused(Reason.REVOKED)


def test_admission_may_be_narrowed_by_an_amendment_and_follows_the_new_charter() -> None:
    rules = Rules.genesis(change_charter(CHARTER, admission=Admission(kind="mixed")))
    own = volunteer(STRANGER, rules.charter, "DE", EXPIRES_S, NOW_S)
    narrowed = epochs.apply_document(rules, make_amendment(rules, ALL, admission=Admission(kind="member")))
    assert isinstance(verdict(rules, own), Admitted)
    assert verdict(narrowed, own) == Refused(Reason.SELF_SIGNED)
    with_di = epochs.apply_document(GENESIS, make_amendment(GENESIS, ALL, members=MEMBERS_WITH_DI))
    theirs = issue(DI, with_di.charter, PEERS[1].peer_id, "DE", EXPIRES_S, NOW_S, run=with_di.run_id)
    assert isinstance(verdict(with_di, theirs), Admitted)
    assert verdict(GENESIS, theirs) == Refused(Reason.UNKNOWN_MEMBER)
