"""A member replaces its key alone, its recovery key outranks a thief, and nobody else can take its place."""

from collections.abc import Sequence
from itertools import count, islice, permutations
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from peers.cli.charter.text import print_charter
from peers.cli.governing import _accept_in_order
from peers.cli.passport import _new_revocation
from peers.cli.run.ban import _new_revocations
from peers.cli.run.kept_peers import PeerChoice, choose_peers
from swarm.chain.absent_voters import is_still_admitted
from swarm.chain.restarts import ballot_term, check_signers
from swarm.chain.run import Run
from swarm.charter import epochs, holdings, key_change, passport, proposal
from swarm.charter import restart as restarts
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.cosigning import with_signature
from swarm.charter.epochs import Rules, apply_document, apply_record_documents
from swarm.charter.holdings import Rejected, find_outvoted, judge, newest_of
from swarm.charter.key_change import KeyHistory, SignedKeyChange, new_key_change, sign_recovery_key
from swarm.charter.manifest import Charter, Founders, Member
from swarm.charter.restart import SignedRestart
from swarm.charter.revocation import LEAVES, Revocation, SignedRevocation
from swarm.charter.signing import SignedCharter
from swarm.charter.withdrawal import Withdrawal
from swarm.errors import CharterError, PassportError, ProtocolError, UsageError
from swarm.governance.statements import id_of
from swarm.governance.wording import effects
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from tests.governing import change_charter, make_amendment, make_revocation
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

OLD, *OTHERS = MEMBER_KEYS[:4]
RECOVERY, NEW, NEWER, THIEF, NEW_RECOVERY = (peer_identity(500 + number) for number in range(5))
OWN_PEER = peer_identity(0).peer_id
THIEFS_PEER = peer_identity(50).peer_id


def charter_of(*, recovery_key: PeerId = RECOVERY.peer_id, needs: str = "0.11") -> Charter:
    """Return a charter of four founding members, any three of which can amend it. All four must sign a restart."""
    charter = legacy_charter(4, members=4)
    members = (replace(charter.members[0], recovery_key=recovery_key), *charter.members[1:])
    founders = Founders(keys=tuple(member.key for member in members), threshold=4)
    return change_charter(charter, needs=needs, members=members, founders=founders)


RULES = Rules.genesis(charter_of())


def history_in(rules: Rules) -> KeyHistory:
    return rules.revoked.history_of(rules.charter.members[0])


def change(
    rules: Rules, signer: Identity, key: Identity, *, recovery_key: Identity | None = None, term: int = 0
) -> bytes:
    """Return the first member's change to a new key, which keeps its own peer."""
    signed = new_key_change(
        history_in(rules),
        signer,
        run_id=rules.run_id,
        key=key,
        recovery_key=recovery_key,
        peers=[OWN_PEER],
        epoch=rules.epoch,
        term=term,
        revocations=rules.revocations_to_keep(history_in(rules)),
    )
    return epochs.encode(signed)


def edited(data: bytes, signers: Sequence[Identity], **fields: object) -> bytes:
    """Return a change with other contents and signatures."""
    document = epochs.decode(data)
    assert isinstance(document, SignedKeyChange)
    payload = replace(document.change, **fields)
    signatures = ()
    for signer in signers:
        message = key_change.key_change_bytes(payload)
        signatures = with_signature(signatures, signer, key_change.KEY_CHANGE_DOMAIN, message)
    return epochs.encode(SignedKeyChange(change=payload, signatures=signatures))


def verdict_on(rules: Rules, signer: Identity, peer: PeerId, role: passport.Role = "peer") -> Admitted | Refused:
    signed = passport.issue(
        signer, rules.charter, peer, "DE", passport.RUN_END, CREATED_S, role, run=rules.run_id, member="m0"
    )
    return rules.admit(signed, peer, CREATED_S)


def received(rules: Rules, documents: Sequence[bytes]) -> Rules:
    """Return the rules of a node to which these documents come in one message."""
    return newest_of(rules, DocumentStore(MemoryStore()).take(rules, documents))


def signed_by(rules: Rules, revocation: Revocation, signers: Sequence[Identity]) -> bytes:
    document = SignedRevocation(revocation=revocation)
    for signer in signers:
        document = proposal.add_signature(document, rules, signer)
    return proposal.encode(document)


def leave(rules: Rules, key: Identity) -> bytes:
    return signed_by(rules, Revocation(run_id=rules.run_id, key=key.peer_id, reason=LEAVES), [key])


def withdraw(rules: Rules, key: Identity, first_round: int = 3) -> bytes:
    data = Withdrawal(id="a" * 64, member="m0", kind="dataset", first_round=first_round)
    return signed_by(rules, Revocation(run_id=rules.run_id, key=key.peer_id, reason="no licence", data=data), [key])


def ban(rules: Rules, signers: Sequence[Identity], *, peer: PeerId | None = None, digest: str = "") -> bytes:
    """Return a revocation of the first member's passports, as the first signer's command would write it."""
    issuer = history_in(rules).key
    revocation = proposal.new_revocation(rules, signers[0].peer_id, issuer, "noise", peer=peer, passport=digest)
    return signed_by(rules, revocation, signers)


@pytest.mark.parametrize("signer", [OLD, RECOVERY], ids=["member key", "recovery key"])
def test_the_new_key_takes_over_and_only_listed_peers_stay(signer: Identity) -> None:
    rules = apply_document(RULES, change(RULES, signer, NEW))

    assert rules.member_keys == {NEW.peer_id, *(key.peer_id for key in OTHERS)}
    assert isinstance(verdict_on(rules, NEW, THIEFS_PEER), Admitted)
    assert isinstance(verdict_on(rules, OLD, OWN_PEER), Admitted)
    assert verdict_on(rules, OLD, THIEFS_PEER) == Refused(Reason.REVOKED)
    with pytest.raises(PassportError, match=r"has been replaced.*run rekey"):
        rules.issue_passport(OLD, THIEFS_PEER, "DE", passport.RUN_END, CREATED_S)

    assert apply_document(rules, make_amendment(rules, [NEW, *OTHERS[:2]], run={"contact": "x"})).epoch == 1
    with pytest.raises(CharterError, match="has 2"):
        apply_document(rules, make_amendment(rules, [OLD, *OTHERS[:2]], run={"contact": "x"}))


def test_a_ban_that_names_the_first_key_covers_a_peer_of_the_new_one() -> None:
    rules = apply_document(RULES, change(RULES, RECOVERY, NEW))
    revocation = _new_revocation(rules, NEW, OWN_PEER, None, OLD.peer_id, "stolen")

    banned = apply_document(rules, signed_by(rules, revocation, [NEW]))

    assert verdict_on(banned, NEW, OWN_PEER) == Refused(Reason.REVOKED)


@pytest.mark.parametrize("signer", [OLD, RECOVERY], ids=["member key", "recovery key"])
def test_a_ban_by_the_others_outlasts_a_key_change(signer: Identity) -> None:
    signed = RULES.issue_passport(OLD, OWN_PEER, "DE", passport.RUN_END, CREATED_S)
    peer_banned = apply_document(RULES, ban(RULES, OTHERS, peer=OWN_PEER))
    passport_revoked = apply_document(RULES, ban(RULES, OTHERS, digest=passport.digest(signed)))

    for banned in (peer_banned, passport_revoked):
        rules = apply_document(banned, change(banned, signer, NEW))
        assert rules.admit(signed, OWN_PEER, CREATED_S) == Refused(Reason.REVOKED)
        assert rules.revocation_reason(signed) == "noise"

    rules = apply_document(peer_banned, change(peer_banned, signer, NEW))
    assert verdict_on(rules, NEW, OWN_PEER) == Refused(Reason.REVOKED)
    assert not is_still_admitted(rules, OWN_PEER, "m0", None)


def test_a_rival_change_after_a_rollback_does_not_undo_an_expulsion() -> None:
    rival, recorded = sorted((change(RULES, OLD, NEW), change(RULES, OLD, NEWER)), key=epochs.digest_of)
    expulsion = ban(apply_document(RULES, recorded), OTHERS)

    assert received(RULES, [recorded, expulsion, rival]).member_keys == {key.peer_id for key in OTHERS}


def test_a_thief_can_ban_the_owners_peer_only_until_the_recovery() -> None:
    banned = apply_document(RULES, ban(RULES, [OLD], peer=OWN_PEER))
    recovered = apply_document(banned, change(banned, RECOVERY, NEW))

    assert verdict_on(banned, OLD, OWN_PEER) == Refused(Reason.REVOKED)
    assert isinstance(verdict_on(recovered, OLD, OWN_PEER), Admitted)
    with pytest.raises(CharterError, match="needs valid signatures of 3"):
        apply_document(RULES, make_revocation(RULES.run_id, OLD.peer_id, [OLD], peer=OWN_PEER))


def test_the_recovery_key_signs_no_passport_for_a_peer() -> None:
    assert verdict_on(RULES, RECOVERY, OWN_PEER) == Refused(Reason.BAD_SIGNATURE)
    assert verdict_on(RULES, OLD, OWN_PEER, "recovery") == Refused(Reason.BAD_SIGNATURE)
    assert isinstance(verdict_on(RULES, RECOVERY, OWN_PEER, "recovery"), Admitted)


def test_the_recovery_key_wins_in_whatever_order_the_changes_arrive() -> None:
    theft = change(RULES, OLD, THIEF)
    stolen = apply_document(RULES, theft)
    documents = (theft, change(stolen, THIEF, NEWER), change(RULES, RECOVERY, NEW))

    results = [received(RULES, order) for order in permutations(documents)]

    assert {history_in(rules).key for rules in results} == {NEW.peer_id}
    assert len({rules.in_force for rules in results}) == 1


def test_a_thief_cannot_undo_a_recorded_recovery_or_name_a_recovery_key() -> None:
    recovery = change(RULES, RECOVERY, NEW)
    recorded = apply_record_documents(RULES, [recovery], 5)
    theft = change(RULES, OLD, THIEF)

    assert isinstance(judge(recorded, [recovery], theft), Rejected)
    assert isinstance(judge(recorded, [recovery], edited(theft, [OLD, THIEF], generation=1)), Rejected)
    with pytest.raises(CharterError, match="only the recovery key"):
        apply_document(RULES, edited(theft, [OLD, THIEF, NEW_RECOVERY], recovery_key=NEW_RECOVERY.peer_id))
    with pytest.raises(CharterError, match="does not follow"):
        apply_document(RULES, edited(recovery, [OLD, NEW], signer=OLD.peer_id))


def test_of_two_changes_with_the_same_key_one_wins_everywhere_and_a_record_settles_it() -> None:
    winner, loser = sorted((change(RULES, OLD, NEW), change(RULES, OLD, THIEF)), key=epochs.digest_of)

    assert received(RULES, [winner, loser]) == received(RULES, [loser, winner]) == apply_document(RULES, winner)
    assert find_outvoted(apply_record_documents(RULES, [loser], 1), [winner, loser]) == [winner]


def test_too_many_rivals_cancel_each_other() -> None:
    rivals = [change(RULES, OLD, peer_identity(600 + number)) for number in range(holdings.MAX_RIVAL_KEY_CHANGES + 3)]

    assert received(RULES, rivals) == received(RULES, rivals[::-1]) == RULES


def test_rivals_by_recovery_keys_cannot_fill_a_node_without_records() -> None:
    store = DocumentStore(MemoryStore())
    keys = (peer_identity(600 + number) for number in count())

    def flood(rules: Rules, signer: Identity, depth: int) -> None:
        """Send three rivals, each of which beats the last, and names a recovery key that signs rivals of its own."""
        key_of = {change(rules, signer, OLD, recovery_key=key): key for key in islice(keys, 3)}
        for data in sorted(key_of, key=epochs.digest_of, reverse=True):
            if store.take(RULES, [data]) and depth > 1:
                flood(apply_document(rules, data), key_of[data], depth - 1)

    flood(RULES, RECOVERY, 4)

    assert len(store.held) == 4 * 3
    assert history_in(newest_of(RULES, store.held)).position == (1, 0)
    assert received(RULES, store.held[::-1]) == newest_of(RULES, store.held)


def test_rivals_of_rivals_cannot_fill_a_node_without_records() -> None:
    store = DocumentStore(MemoryStore())
    keys = (peer_identity(600 + number) for number in count())

    def flood(rules: Rules, signer: Identity, depth: int) -> None:
        """Send three rivals, each of which beats the last and is followed by rivals of its own."""
        key_of = {change(rules, signer, key): key for key in islice(keys, 3)}
        for data in sorted(key_of, key=epochs.digest_of, reverse=True):
            if store.take(RULES, [data]) and depth > 1:
                flood(apply_document(rules, data), key_of[data], depth - 1)

    flood(RULES, OLD, 4)

    # Of 120 changes, it takes three rivals at each of four places.
    assert len(store.held) == 4 * 3
    assert history_in(newest_of(RULES, store.held)).position == (0, 1)
    assert received(RULES, store.held[::-1]) == newest_of(RULES, store.held)
    store.take(RULES, [change(RULES, RECOVERY, NEW)])
    assert history_in(newest_of(RULES, store.held)).key == NEW.peer_id


def test_a_change_that_follows_rivals_applies_once_a_record_has_settled_them() -> None:
    rivals = [change(RULES, OLD, NEW), change(RULES, OLD, THIEF)]
    recorded = apply_record_documents(RULES, rivals[:1], 1)
    held = [*rivals, change(recorded, NEW, NEWER)]

    assert history_in(newest_of(RULES, held)).position == (0, 1)
    assert history_in(newest_of(recorded, held)).key == NEWER.peer_id


@pytest.mark.parametrize("signer", [OLD, RECOVERY], ids=["member key", "recovery key"])
@pytest.mark.parametrize("number", range(4))
def test_an_expulsion_between_the_changes_of_two_signers_outlasts_a_rollback(signer: Identity, number: int) -> None:
    second_key = peer_identity(600 + number)  # The digests of the two changes differ with it.
    history = KeyHistory(RULES.charter.members[1])
    before = epochs.encode(new_key_change(history, OTHERS[0], run_id=RULES.run_id, key=second_key, epoch=0, term=0))
    expulsion = make_revocation(RULES.run_id, OTHERS[2].peer_id, [OLD, second_key, OTHERS[1]])
    expelled = apply_record_documents(RULES, [before, expulsion], 1)
    after = change(expelled, signer, NEW)

    for order in permutations((before, expulsion, after)):
        assert received(RULES, order).in_force == apply_document(expelled, after).in_force


def test_another_change_lets_a_node_verify_an_amendment_that_crossed_with_a_recovery() -> None:
    amendment = make_amendment(RULES, [OLD, *OTHERS[:2]], run={"contact": "x"})
    recovery = change(RULES, RECOVERY, NEW)
    recorded = apply_record_documents(RULES, [amendment, recovery], 1)

    for signer in (NEW, RECOVERY):
        again = change(recorded, signer, NEWER)
        assert received(RULES, [recovery, amendment, again]).in_force == apply_document(recorded, again).in_force


def test_only_the_recovery_key_goes_on_once_the_member_key_has_made_too_many_changes() -> None:
    rules = RULES
    key = OLD
    for number in range(key_change.MAX_SERIAL):
        next_key = peer_identity(600 + number)
        rules = apply_document(rules, change(rules, key, next_key))
        key = next_key

    with pytest.raises(CharterError, match="use its recovery key"):
        change(rules, key, NEW)
    assert history_in(apply_document(rules, change(rules, RECOVERY, NEW))).key == NEW.peer_id


def test_a_replaced_recovery_key_can_do_nothing() -> None:
    rules = apply_document(RULES, change(RULES, RECOVERY, NEW, recovery_key=NEW_RECOVERY))

    with pytest.raises(CharterError, match="neither the current key"):
        change(rules, RECOVERY, THIEF)
    assert history_in(apply_document(rules, change(rules, NEW_RECOVERY, NEWER))).key == NEWER.peer_id


def test_a_member_cannot_take_the_key_of_another() -> None:
    with pytest.raises(CharterError, match="its new ones"):
        apply_document(RULES, edited(change(RULES, OLD, NEW), [OLD], key=OTHERS[0].peer_id))
    with pytest.raises(CharterError, match="another use"):
        apply_document(RULES, change(RULES, OLD, OTHERS[0]))


def test_a_node_without_records_verifies_what_each_key_signed_in_its_time() -> None:
    documents: list[bytes] = []
    rules = RULES
    for key, signer, next_key in ((OLD, OLD, NEW), (NEW, RECOVERY, NEWER)):
        documents.append(make_amendment(rules, [key, *OTHERS[:2]], run={"contact": key.peer_id}))
        rules = apply_document(rules, documents[-1])
        documents.append(change(rules, signer, next_key))
        rules = apply_document(rules, documents[-1])
    by_stolen_key = make_amendment(rules, [NEW, *OTHERS[:2]], run={"contact": "thief"})

    for order in permutations(documents):
        assert received(RULES, order).in_force == rules.in_force
    assert received(RULES, [by_stolen_key, *documents]).in_force == rules.in_force


def test_a_withdrawal_of_data_outlasts_the_key_that_signed_it_and_a_rollback() -> None:
    first_change = change(RULES, OLD, NEW)
    rules = apply_document(RULES, first_change)
    withdrawal = withdraw(rules, NEW)
    withdrawn = apply_document(rules, withdrawal)

    recovery = change(withdrawn, RECOVERY, NEWER)

    for order in permutations((recovery, withdrawal, first_change)):
        assert received(RULES, order).in_force == apply_document(withdrawn, recovery).in_force
    # A node may have missed the first change, or have followed a rival.
    assert received(RULES, [recovery, withdrawal]).revoked.withdrawals == withdrawn.revoked.withdrawals


@pytest.mark.parametrize(
    "by_thief",
    [
        withdraw(RULES, OLD, first_round=1),
        make_revocation(RULES.run_id, OTHERS[2].peer_id, [OLD, *OTHERS[:2]]),
        leave(RULES, OLD),
    ],
    ids=["withdrawal", "expulsion", "departure"],
)
def test_a_recovered_key_signs_no_revocation_after_a_rollback_or_on_a_node_without_records(by_thief: bytes) -> None:
    by_owner = withdraw(RULES, OLD)
    withdrawn = apply_document(RULES, by_owner)
    recovery = change(withdrawn, RECOVERY, NEW)

    assert isinstance(judge(RULES, [by_owner, recovery], by_thief), Rejected)
    for order in permutations((by_owner, recovery, by_thief)):
        assert received(RULES, order).in_force == apply_document(withdrawn, recovery).in_force


def test_a_recovery_that_never_applies_does_not_block_a_revocation() -> None:
    impostor = edited(change(RULES, RECOVERY, NEW), [THIEF, NEW], signer=THIEF.peer_id)

    assert newest_of(RULES, [impostor, withdraw(RULES, OLD)]).revoked.withdrawals


def test_a_change_keeps_the_most_important_revocations_if_there_are_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_change, "MAX_KEPT_REVOCATIONS", 2)
    important = [make_revocation(RULES.run_id, OTHERS[2].peer_id, [OLD, *OTHERS[:2]]), withdraw(RULES, OLD)]
    own_bans = [ban(RULES, [OLD], peer=peer_identity(600 + number).peer_id) for number in range(4)]
    recovery = change(apply_record_documents(RULES, [*own_bans, *important], 1), RECOVERY, NEW)

    reapplied = newest_of(RULES, [*own_bans, *important, recovery])

    assert reapplied.in_force == apply_record_documents(RULES, [*important, recovery], 1).in_force


@pytest.mark.parametrize("listed", [("A" * 32,), ("a" * 64,), ("a" * 32,) * (key_change.MAX_KEPT_REVOCATIONS + 1)])
def test_a_change_with_a_malformed_list_of_revocations_is_refused(listed: tuple[str, ...]) -> None:
    with pytest.raises(CharterError, match="revocation"):
        apply_document(RULES, edited(change(RULES, OLD, NEW), [OLD, NEW], revocations=listed))


def test_an_amendment_outlasts_the_departure_of_a_signer_but_no_later_one_counts_it() -> None:
    signers = [OLD, *OTHERS[:2]]
    amendment = make_amendment(RULES, signers, run={"contact": "x"})
    amended = apply_document(RULES, amendment)
    departure = signed_by(amended, proposal.new_departure(amended, OLD.peer_id), [OLD])
    too_late = make_amendment(amended, signers, run={"contact": "y"})

    for order in permutations((amendment, departure, too_late)):
        assert received(RULES, order).in_force == apply_document(amended, departure).in_force


def test_a_departure_names_no_epoch_while_older_releases_may_read_it() -> None:
    founded = Rules.genesis(charter_of(recovery_key=PeerId(""), needs="0.10"))
    amended = apply_document(founded, make_amendment(founded, OTHERS, run={"contact": "x"}))
    departure = proposal.new_departure(amended, OLD.peer_id)

    assert b"epoch" not in signed_by(amended, departure, [OLD])
    with pytest.raises(CharterError, match="older releases"):
        apply_document(amended, signed_by(amended, replace(departure, epoch=1), [OLD]))


def test_the_recovery_key_undoes_a_departure_but_no_expulsion() -> None:
    left = apply_document(RULES, leave(RULES, OLD))
    expelled = apply_document(RULES, make_revocation(RULES.run_id, OLD.peer_id, OTHERS))

    returned = apply_document(left, change(left, RECOVERY, NEW))
    assert NEW.peer_id in returned.member_keys
    assert isinstance(verdict_on(returned, OLD, OWN_PEER), Admitted)
    assert NEW.peer_id not in apply_document(expelled, change(expelled, RECOVERY, NEW)).member_keys
    with pytest.raises(CharterError, match="has left"):
        apply_document(left, change(left, OLD, THIEF))
    with pytest.raises(CharterError, match="needs valid signatures of 3"):
        apply_document(RULES, make_revocation(RULES.run_id, OLD.peer_id, [OLD]))


@pytest.mark.parametrize(
    "entry",
    [
        Member(name="m0", key=THIEF.peer_id),
        Member(name="m0", key=OLD.peer_id),
        Member(
            name="m0",
            key=OLD.peer_id,
            recovery_key=THIEF.peer_id,
            recovery_signature=sign_recovery_key(OLD, THIEF.peer_id),
        ),
    ],
    ids=["another key", "no recovery key", "another recovery key"],
)
def test_no_amendment_changes_the_keys_of_a_member_with_a_recovery_key(entry: Member) -> None:
    amendment = make_amendment(RULES, [OLD, *OTHERS], members=(entry, *RULES.charter.members[1:]))

    with pytest.raises(CharterError, match="only that member can replace its keys"):
        apply_document(RULES, amendment)


# --- commands ---------------------------------------------------------------------------------------------------------


def test_what_a_thief_has_signed_in_vain_does_not_keep_the_rules_from_being_read(
    capsys: pytest.CaptureFixture[str],
) -> None:
    recovery = change(RULES, RECOVERY, NEW)
    in_vain = change(apply_document(RULES, change(RULES, OLD, THIEF)), THIEF, peer_identity(600))

    accepted = _accept_in_order(RULES, [in_vain, recovery])

    assert history_in(newest_of(RULES, accepted)).key == NEW.peer_id
    assert "ignoring a document that is not in force" in capsys.readouterr().err
    with pytest.raises(CharterError, match="governance document"):
        _accept_in_order(RULES, [recovery, b"{}"])
    with pytest.raises(CharterError, match="neither the current key"):
        _accept_in_order(RULES, [in_vain])


def test_a_charter_is_shown_with_the_current_keys(capsys: pytest.CaptureFixture[str]) -> None:
    rules = apply_document(RULES, change(RULES, RECOVERY, NEW, recovery_key=NEW_RECOVERY))

    print_charter(SignedCharter(charter=rules.charter), None, rules.run_id, rules.revoked)

    shown = " ".join(capsys.readouterr().out.replace("│", " ").split())
    assert f"member m0 {NEW.peer_id} first key of m0 {OLD.peer_id}" in shown
    assert f"recovery of m0 {NEW_RECOVERY.peer_id}" in shown


def test_a_first_peer_whose_passport_is_revoked_stays_only_if_it_is_named() -> None:
    signed = RULES.issue_passport(OLD, OWN_PEER, "DE", passport.RUN_END, CREATED_S)

    def stays(document: bytes, *, is_shown: bool = True, keep: tuple[str, ...] = ()) -> bool:
        rules = apply_document(RULES, document)
        steering = Mock(rules=rules)
        steering.passports_of.return_value = {OWN_PEER: signed} if is_shown else {}
        steering.first_peers_of.return_value = {OWN_PEER}
        return choose_peers(steering, history_in(rules), RECOVERY.peer_id, PeerChoice(keep=keep))[OWN_PEER]

    revocation = ban(RULES, [OLD], digest=passport.digest(signed))
    assert not stays(revocation)
    assert not stays(revocation, is_shown=False)
    assert stays(revocation, keep=(OWN_PEER,))
    assert stays(ban(RULES, [OLD], digest="a" * 64))
    assert stays(leave(RULES, OLD))
    for is_shown in (True, False):
        with pytest.raises(UsageError, match="banned for good"):
            stays(ban(RULES, OTHERS, peer=OWN_PEER), is_shown=is_shown, keep=(OWN_PEER,))


def test_the_others_can_make_a_members_own_ban_final() -> None:
    rules = apply_document(RULES, ban(RULES, [OLD], peer=OWN_PEER))

    assert not _new_revocations(rules, OLD.peer_id, OWN_PEER, "m0", "noise")
    (revocation,) = _new_revocations(rules, OTHERS[0].peer_id, OWN_PEER, "m0", "noise")
    assert revocation.is_final


# --- restarts ---------------------------------------------------------------------------------------------------------


def restart_signed_by(rules: Rules, first_signer: Identity, term: int = 1) -> SignedRestart:
    founding = rules.of_epoch(0)
    assert founding is not None
    restart = restarts.new_restart(
        founding.charter, term=term, round_number=0, record="", voting_peers=[("m0", OWN_PEER)], witnesses=()
    )
    signed = SignedRestart(restart=restart)
    for key in (first_signer, *OTHERS):
        signed = proposal.add_signature(signed, rules, key)
    return signed


def test_a_restart_by_the_new_key_proves_itself_to_a_peer_that_has_only_the_charter() -> None:
    rules = apply_document(RULES, change(RULES, RECOVERY, NEW))
    signed = restart_signed_by(rules, NEW)

    check_signers(restarts.encode(signed), Run(RULES.charter), RULES)
    assert proposal.decode(proposal.encode(signed)) == [signed]
    assert id_of([signed]) == id_of([SignedRestart(restart=signed.restart)])
    with pytest.raises(CharterError, match="not one of the charter's founders"):
        restarts.verify_restart(replace(signed, key_histories=()), RULES.charter)


def test_a_replaced_key_signs_no_new_restart_but_its_old_ones_stay_valid() -> None:
    run = Run(RULES.charter)
    stolen = apply_document(RULES, change(RULES, OLD, THIEF))
    earlier = restart_signed_by(RULES, OLD)
    rules = apply_document(stolen, change(stolen, RECOVERY, NEW, term=ballot_term(run, earlier.restart)))

    check_signers(restarts.encode(earlier), run, rules)
    for later in (restart_signed_by(RULES, OLD, term=2), restart_signed_by(stolen, THIEF, term=2)):
        with pytest.raises(ProtocolError, match="keys that have not been replaced"):
            check_signers(restarts.encode(later), run, rules)


# --- runs of earlier releases -----------------------------------------------------------------------------------------

EARLIER = Rules.genesis(charter_of(recovery_key=PeerId(""), needs="0.10"))


def naming(recovery_key: Identity, signer: Identity) -> Charter:
    """Return the earlier run's charter with a recovery key for its first member."""
    first, *others = EARLIER.charter.members
    signature = sign_recovery_key(signer, recovery_key.peer_id)
    entry = replace(first, recovery_key=recovery_key.peer_id, recovery_signature=signature)
    return replace(EARLIER.charter, members=(entry, *others))


def test_a_run_of_0_10_takes_a_key_change_only_after_an_amendment_has_raised_its_release() -> None:
    with pytest.raises(CharterError, match="older releases"):
        apply_document(EARLIER, change(EARLIER, OLD, NEW))

    amendment = proposal.next_epoch(EARLIER, naming(RECOVERY, OLD), "a recovery key")
    assert "must then run Tapestry 0.11" in effects(amendment, EARLIER)[0]
    assert effects(amendment, EARLIER)[1].startswith("m0 gets a recovery key")
    for key in OTHERS:
        amendment = proposal.add_signature(amendment, EARLIER, key)
    amended = apply_document(EARLIER, proposal.encode(amendment))
    rules = apply_document(amended, change(amended, RECOVERY, NEW))

    check_signers(restarts.encode(restart_signed_by(rules, NEW)), Run(EARLIER.charter), rules)


def test_a_rollback_may_lead_to_a_round_before_the_recovery_key_was_named() -> None:
    run = Run(EARLIER.charter)
    members = naming(RECOVERY, OLD).members
    amended = apply_document(EARLIER, make_amendment(EARLIER, OTHERS, needs="0.11", members=members))
    rules = apply_document(amended, change(amended, RECOVERY, NEW))
    document = restarts.encode(restart_signed_by(rules, NEW))

    check_signers(document, run, EARLIER)

    # A recovery key does not count if the key that named it has been replaced, or if the member has another.
    upgraded = apply_document(EARLIER, make_amendment(EARLIER, OTHERS, needs="0.11"))
    replaced = apply_document(upgraded, change(upgraded, OLD, NEWER))
    members = naming(NEW_RECOVERY, OLD).members
    with_another = apply_document(EARLIER, make_amendment(EARLIER, OTHERS, needs="0.11", members=members))
    for known in (replaced, with_another):
        with pytest.raises(ProtocolError, match="keys that have not been replaced"):
            check_signers(document, run, known)


def test_a_run_of_0_10_gets_bans_that_its_peers_can_read() -> None:
    assert b"ends_with_key" not in ban(EARLIER, [OLD], peer=OWN_PEER)

    revocation = Revocation(run_id=EARLIER.run_id, key=OLD.peer_id, peer=OWN_PEER, reason="x", ends_with_key=True)
    with pytest.raises(CharterError, match="older releases"):
        apply_document(EARLIER, signed_by(EARLIER, revocation, [OLD]))


def test_a_replaced_key_cannot_expel_its_member_in_a_round_before_the_recovery_key_was_named() -> None:
    amendment = make_amendment(EARLIER, OTHERS, needs="0.11", members=naming(RECOVERY, OLD).members)
    recovery = change(apply_document(EARLIER, amendment), RECOVERY, NEW)
    expulsion = make_revocation(EARLIER.run_id, OLD.peer_id, [OLD])

    assert NEW.peer_id in newest_of(EARLIER, [amendment, recovery, expulsion]).member_keys
    assert isinstance(judge(EARLIER, [amendment, recovery], expulsion), Rejected)


def test_the_others_cannot_give_a_member_a_recovery_key() -> None:
    charter = naming(THIEF, OTHERS[0])
    with pytest.raises(CharterError, match="that m0 has not signed"):
        apply_document(EARLIER, make_amendment(EARLIER, OTHERS, needs="0.11", members=charter.members))

    # Nor can they claim one in a restart.
    claimed = KeyHistory(charter.members[0])
    history = claimed.after(new_key_change(claimed, THIEF, run_id=EARLIER.run_id, key=NEW, epoch=0, term=0))
    signed = restarts.sign_restart(restart_signed_by(EARLIER, OTHERS[0]), EARLIER.charter, NEW, [history])
    with pytest.raises(CharterError, match="has not accepted"):
        restarts.verify_restart(signed, EARLIER.charter)
