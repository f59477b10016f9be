"""A member replaces its key alone, its recovery key outranks a thief, and nobody else can take its place."""

from functools import reduce
from itertools import permutations
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from peers.cli.charter.text import print_charter
from peers.cli.governing import read_rules
from peers.cli.passport import _new_revocation
from peers.cli.run.ban import _new_revocations
from peers.cli.run.kept_peers import PeerChoice, choose_peers
from swarm.chain.absent_voters import is_still_admitted
from swarm.chain.restarts import ballot_term, check_signers
from swarm.chain.run import Run
from swarm.charter import files, key_change, passport, proposal
from swarm.charter import restart as restarts
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.epochs import Rules, apply_document
from swarm.charter.key_change import KeyHistory, sign_recovery_key
from swarm.charter.log import apply_in_order
from swarm.charter.manifest import Charter, Member
from swarm.charter.restart import SignedRestart
from swarm.charter.revocation import Revocation
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.compat import unordered_documents
from swarm.errors import CharterError, PassportError, ProtocolError, UsageError
from swarm.governance.statements import id_of
from swarm.governance.wording import effects
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.storage.documents import DocumentStore
from tests.governing import make_amendment, make_revocation
from tests.simulation import CREATED_S, peer_identity
from tests.unit.charter.key_changes import (
    NEW,
    NEW_RECOVERY,
    NEWER,
    OLD,
    OTHERS,
    OWN_PEER,
    RECOVERY,
    THIEF,
    THIEFS_PEER,
    WITH_LOG,
    WITHOUT_LOG,
    ban,
    change,
    charter_of,
    edited,
    history_in,
    leave,
    signed_by,
    verdict_on,
)


@pytest.fixture(params=[WITH_LOG, WITHOUT_LOG], ids=["with the log", "without the log"])
def founded(request: pytest.FixtureRequest) -> Rules:
    return request.param


@pytest.mark.parametrize("signer", [OLD, RECOVERY], ids=["member key", "recovery key"])
def test_the_new_key_takes_over_and_only_listed_peers_stay(founded: Rules, signer: Identity) -> None:
    rules = apply_document(founded, change(founded, signer, NEW))

    assert rules.member_keys == {NEW.peer_id, *(key.peer_id for key in OTHERS)}
    assert isinstance(verdict_on(rules, NEW, THIEFS_PEER), Admitted)
    assert isinstance(verdict_on(rules, OLD, OWN_PEER), Admitted)
    assert verdict_on(rules, OLD, THIEFS_PEER) == Refused(Reason.REVOKED)
    with pytest.raises(PassportError, match=r"has been replaced.*run rekey"):
        rules.issue_passport(OLD, THIEFS_PEER, "DE", passport.RUN_END, CREATED_S)

    assert apply_document(rules, make_amendment(rules, [NEW, *OTHERS[:2]], run={"contact": "x"})).epoch == 1
    with pytest.raises(CharterError, match="has 2"):
        apply_document(rules, make_amendment(rules, [OLD, *OTHERS[:2]], run={"contact": "x"}))


def test_a_ban_that_names_the_first_key_covers_a_peer_of_the_new_one(founded: Rules) -> None:
    rules = apply_document(founded, change(founded, RECOVERY, NEW))
    revocation = _new_revocation(rules, NEW, OWN_PEER, None, OLD.peer_id, "stolen")

    banned = apply_document(rules, signed_by(rules, revocation, [NEW]))

    assert verdict_on(banned, NEW, OWN_PEER) == Refused(Reason.REVOKED)


@pytest.mark.parametrize("signer", [OLD, RECOVERY], ids=["member key", "recovery key"])
def test_a_ban_by_the_others_outlasts_a_key_change(founded: Rules, signer: Identity) -> None:
    signed = founded.issue_passport(OLD, OWN_PEER, "DE", passport.RUN_END, CREATED_S)
    peer_banned = apply_document(founded, ban(founded, OTHERS, peer=OWN_PEER))
    passport_revoked = apply_document(founded, ban(founded, OTHERS, digest=passport.digest(signed)))

    for banned in (peer_banned, passport_revoked):
        rules = apply_document(banned, change(banned, signer, NEW))
        assert rules.admit(signed, OWN_PEER, CREATED_S) == Refused(Reason.REVOKED)
        assert rules.revocation_reason(signed) == "noise"

    rules = apply_document(peer_banned, change(peer_banned, signer, NEW))
    assert verdict_on(rules, NEW, OWN_PEER) == Refused(Reason.REVOKED)
    assert not is_still_admitted(rules, OWN_PEER, "m0", None)


def test_a_thief_can_ban_the_owners_peer_only_until_the_recovery(founded: Rules) -> None:
    banned = apply_document(founded, ban(founded, [OLD], peer=OWN_PEER))
    recovered = apply_document(banned, change(banned, RECOVERY, NEW))

    assert verdict_on(banned, OLD, OWN_PEER) == Refused(Reason.REVOKED)
    assert isinstance(verdict_on(recovered, OLD, OWN_PEER), Admitted)
    with pytest.raises(CharterError, match="needs valid signatures of 3"):
        apply_document(founded, make_revocation(founded.run_id, OLD.peer_id, [OLD], peer=OWN_PEER))


def test_the_recovery_key_signs_no_passport_for_a_peer(founded: Rules) -> None:
    assert verdict_on(founded, RECOVERY, OWN_PEER) == Refused(Reason.BAD_SIGNATURE)
    assert verdict_on(founded, OLD, OWN_PEER, "recovery") == Refused(Reason.BAD_SIGNATURE)
    assert isinstance(verdict_on(founded, RECOVERY, OWN_PEER, "recovery"), Admitted)


def test_the_recovery_key_wins_in_whatever_order_the_changes_arrive(founded: Rules) -> None:
    theft = change(founded, OLD, THIEF)
    stolen = apply_document(founded, theft)
    documents = (theft, change(stolen, THIEF, NEWER), change(founded, RECOVERY, NEW))

    for order in permutations(documents):
        store = DocumentStore(founded)
        store.take(order)
        assert history_in(store.newest).key == NEW.peer_id


def test_a_thief_cannot_undo_a_recorded_recovery_or_name_a_recovery_key(founded: Rules) -> None:
    recovery = change(founded, RECOVERY, NEW)
    store = DocumentStore(founded)
    store.record([recovery])
    theft = change(founded, OLD, THIEF)

    assert not store.take([theft, edited(theft, [OLD, THIEF], generation=1)])
    with pytest.raises(CharterError, match="only the recovery key"):
        apply_document(founded, edited(theft, [OLD, THIEF, NEW_RECOVERY], recovery_key=NEW_RECOVERY.peer_id))
    with pytest.raises(CharterError, match="does not follow"):
        apply_document(founded, edited(recovery, [OLD, NEW], signer=OLD.peer_id))


def test_only_the_recovery_key_goes_on_once_the_member_key_has_made_too_many_changes(founded: Rules) -> None:
    rules = founded
    key = OLD
    for number in range(key_change.MAX_SERIAL):
        next_key = peer_identity(600 + number)
        rules = apply_document(rules, change(rules, key, next_key))
        key = next_key

    with pytest.raises(CharterError, match="use its recovery key"):
        change(rules, key, NEW)
    assert history_in(apply_document(rules, change(rules, RECOVERY, NEW))).key == NEW.peer_id


def test_a_replaced_recovery_key_can_do_nothing(founded: Rules) -> None:
    rules = apply_document(founded, change(founded, RECOVERY, NEW, recovery_key=NEW_RECOVERY))

    with pytest.raises(CharterError, match="neither the current key"):
        change(rules, RECOVERY, THIEF)
    assert history_in(apply_document(rules, change(rules, NEW_RECOVERY, NEWER))).key == NEWER.peer_id


def test_a_member_cannot_take_the_key_of_another(founded: Rules) -> None:
    with pytest.raises(CharterError, match="its new ones"):
        apply_document(founded, edited(change(founded, OLD, NEW), [OLD], key=OTHERS[0].peer_id))
    with pytest.raises(CharterError, match="another use"):
        apply_document(founded, change(founded, OLD, OTHERS[0]))


@pytest.mark.parametrize("listed", [("A" * 32,), ("a" * 64,), ("a" * 32,) * (key_change.MAX_KEPT_REVOCATIONS + 1)])
def test_a_change_with_a_malformed_list_of_revocations_is_refused(founded: Rules, listed: tuple[str, ...]) -> None:
    with pytest.raises(CharterError, match="revocation"):
        apply_document(founded, edited(change(founded, OLD, NEW), [OLD, NEW], revocations=listed))


def test_a_departure_names_no_epoch_while_older_releases_may_read_it() -> None:
    founded = Rules.genesis(charter_of(recovery_key=PeerId(""), needs="0.10"))
    amended = apply_document(founded, make_amendment(founded, OTHERS, run={"contact": "x"}))
    departure = proposal.new_departure(amended, OLD.peer_id)

    assert b"epoch" not in signed_by(amended, departure, [OLD])
    with pytest.raises(CharterError, match="older releases"):
        apply_document(amended, signed_by(amended, replace(departure, epoch=1), [OLD]))


def test_the_recovery_key_undoes_a_departure_but_no_expulsion(founded: Rules) -> None:
    left = apply_document(founded, leave(founded, OLD))
    expelled = apply_document(founded, make_revocation(founded.run_id, OLD.peer_id, OTHERS))

    returned = apply_document(left, change(left, RECOVERY, NEW))
    assert NEW.peer_id in returned.member_keys
    assert isinstance(verdict_on(returned, OLD, OWN_PEER), Admitted)
    assert NEW.peer_id not in apply_document(expelled, change(expelled, RECOVERY, NEW)).member_keys
    with pytest.raises(CharterError, match="has left"):
        apply_document(left, change(left, OLD, THIEF))
    with pytest.raises(CharterError, match="needs valid signatures of 3"):
        apply_document(founded, make_revocation(founded.run_id, OLD.peer_id, [OLD]))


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
def test_no_amendment_changes_the_keys_of_a_member_with_a_recovery_key(founded: Rules, entry: Member) -> None:
    amendment = make_amendment(founded, [OLD, *OTHERS], members=(entry, *founded.charter.members[1:]))

    with pytest.raises(CharterError, match="only that member can replace its keys"):
        apply_document(founded, amendment)


# --- commands ---------------------------------------------------------------------------------------------------------


def test_what_a_thief_has_signed_in_vain_does_not_keep_the_rules_from_being_read(
    founded: Rules, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    recovery = change(founded, RECOVERY, NEW)
    in_vain = change(apply_document(founded, change(founded, OLD, THIEF)), THIEF, peer_identity(600))
    charter = reduce(sign_charter, (OLD, *OTHERS), SignedCharter(charter=founded.charter))
    files.write(tmp_path / "charter.toml", charter)

    def read(*documents: bytes) -> Rules:
        paths = [tmp_path / f"{number}.json" for number in range(len(documents))]
        for path, data in zip(paths, documents, strict=True):
            path.write_bytes(data)
        return read_rules(tmp_path / "charter.toml", paths)

    assert history_in(read(in_vain, recovery)).key == NEW.peer_id
    assert "ignoring a document that is not in force" in capsys.readouterr().err
    with pytest.raises(CharterError, match="governance document"):
        read(recovery, b"{}")
    with pytest.raises(CharterError, match="neither the current key"):
        read(in_vain)


def test_a_charter_is_shown_with_the_current_keys(founded: Rules, capsys: pytest.CaptureFixture[str]) -> None:
    rules = apply_document(founded, change(founded, RECOVERY, NEW, recovery_key=NEW_RECOVERY))

    print_charter(SignedCharter(charter=rules.charter), None, rules.run_id, rules.revoked)

    shown = " ".join(capsys.readouterr().out.replace("│", " ").split())
    assert f"member m0 {NEW.peer_id} first key of m0 {OLD.peer_id}" in shown
    assert f"recovery of m0 {NEW_RECOVERY.peer_id}" in shown


def test_a_first_peer_whose_passport_is_revoked_stays_only_if_it_is_named(founded: Rules) -> None:
    signed = founded.issue_passport(OLD, OWN_PEER, "DE", passport.RUN_END, CREATED_S)

    def stays(document: bytes, *, is_shown: bool = True, keep: tuple[str, ...] = ()) -> bool:
        rules = apply_document(founded, document)
        steering = Mock(rules=rules)
        steering.passports_of.return_value = {OWN_PEER: signed} if is_shown else {}
        steering.first_peers_of.return_value = {OWN_PEER}
        return choose_peers(steering, history_in(rules), RECOVERY.peer_id, PeerChoice(keep=keep))[OWN_PEER]

    revocation = ban(founded, [OLD], digest=passport.digest(signed))
    assert not stays(revocation)
    assert not stays(revocation, is_shown=False)
    assert stays(revocation, keep=(OWN_PEER,))
    assert stays(ban(founded, [OLD], digest="a" * 64))
    assert stays(leave(founded, OLD))
    for is_shown in (True, False):
        with pytest.raises(UsageError, match="banned for good"):
            stays(ban(founded, OTHERS, peer=OWN_PEER), is_shown=is_shown, keep=(OWN_PEER,))


def test_the_others_can_make_a_members_own_ban_final(founded: Rules) -> None:
    rules = apply_document(founded, ban(founded, [OLD], peer=OWN_PEER))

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


def test_a_restart_by_the_new_key_proves_itself_to_a_peer_that_has_only_the_charter(founded: Rules) -> None:
    rules = apply_document(founded, change(founded, RECOVERY, NEW))
    signed = restart_signed_by(rules, NEW)

    check_signers(restarts.encode(signed), Run(founded.charter), founded)
    assert proposal.decode(proposal.encode(signed)) == [signed]
    assert id_of([signed]) == id_of([SignedRestart(restart=signed.restart)])
    with pytest.raises(CharterError, match="not one of the charter's founders"):
        restarts.verify_restart(replace(signed, key_histories=()), founded.charter)


def test_a_replaced_key_signs_no_new_restart_but_its_old_ones_stay_valid(founded: Rules) -> None:
    run = Run(founded.charter)
    stolen = apply_document(founded, change(founded, OLD, THIEF))
    earlier = restart_signed_by(founded, OLD)
    rules = apply_document(stolen, change(stolen, RECOVERY, NEW, term=ballot_term(run, earlier.restart)))

    check_signers(restarts.encode(earlier), run, rules)
    for later in (restart_signed_by(founded, OLD, term=2), restart_signed_by(stolen, THIEF, term=2)):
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
    store = DocumentStore(EARLIER)

    assert store.take([amendment, recovery]) == [amendment, recovery]
    assert not store.take([expulsion])
    guessed, _ = apply_in_order(EARLIER, unordered_documents.choose(EARLIER, [amendment, recovery, expulsion]))
    assert NEW.peer_id in guessed.member_keys


def test_the_others_cannot_give_a_member_a_recovery_key() -> None:
    charter = naming(THIEF, OTHERS[0])
    with pytest.raises(CharterError, match="that m0 has not signed"):
        apply_document(EARLIER, make_amendment(EARLIER, OTHERS, needs="0.11", members=charter.members))

    # Nor can they claim one in a restart.
    claimed = KeyHistory(charter.members[0])
    history = claimed.after(proposal.new_key_change(EARLIER, claimed, THIEF, key=NEW, term=0))
    signed = restarts.sign_restart(restart_signed_by(EARLIER, OTHERS[0]), EARLIER.charter, NEW, [history])
    with pytest.raises(CharterError, match="has not accepted"):
        restarts.verify_restart(signed, EARLIER.charter)
