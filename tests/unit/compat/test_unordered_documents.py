"""In a run without the ordered log, a peer guesses the same order of requests as release 0.11, however they arrive."""

from collections.abc import Sequence
from itertools import count, islice, permutations

import pytest

from swarm.chain.run import Run
from swarm.charter import epochs, former_keys, proposal
from swarm.charter.epochs import Rules, apply_document, apply_record_documents
from swarm.charter.key_change import KeyHistory
from swarm.charter.log import Log, apply_in_order
from swarm.charter.manifest import Member
from swarm.compat import unordered_documents
from swarm.identity.key import Identity
from swarm.storage.documents import DocumentStore
from swarm.storage.rulebook import RoundRules, Rulebook
from tests.governing import make_amendment, make_revocation
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.charter.key_changes import (
    NEW,
    NEWER,
    OLD,
    OTHERS,
    OWN_PEER,
    RECOVERY,
    THIEF,
    THIEFS_PEER,
    WITHOUT_LOG,
    ban,
    change,
    edited,
    history_in,
    leave,
    signed_by,
    withdraw,
)

RULES = WITHOUT_LOG


def guessed(rules: Rules, requests: Sequence[bytes]) -> Rules:
    """Return the rules that a peer with these requests proposes after a record with these rules."""
    proposed, _ = apply_in_order(rules, unordered_documents.choose(rules, requests))
    return proposed


def received(documents: Sequence[bytes], founded: Rules = RULES) -> Rules:
    """Return the rules that a peer proposes for the first round, if these documents come to it in one message."""
    rulebook = Rulebook(Run(founded.charter), DocumentStore(founded))
    rulebook.take(documents)
    rulebook.update(RoundRules(founded, 1))
    return rulebook.own_choice.run.rules


def test_amendments_and_revocations_apply_in_whatever_order_they_arrive() -> None:
    newcomer = MEMBER_KEYS[4]
    members = (*RULES.charter.members, Member(name="m4", key=newcomer.peer_id))
    admission = make_amendment(RULES, OTHERS, members=members)
    documents = (
        admission,
        make_amendment(apply_document(RULES, admission), [*OTHERS, newcomer], deadlines={"floor_s": 0.5}),
        make_revocation(RULES.run_id, newcomer.peer_id, [newcomer], peer=THIEFS_PEER),
        ban(RULES, [OLD], peer=OWN_PEER),
    )
    expected = apply_record_documents(RULES, documents, 1)

    for order in permutations(documents):
        assert received(order).in_force == expected.in_force


def test_a_recovery_and_the_changes_of_a_thief_give_the_same_rules_in_any_order() -> None:
    theft = change(RULES, OLD, THIEF)
    documents = (theft, change(apply_document(RULES, theft), THIEF, NEWER), change(RULES, RECOVERY, NEW))

    results = [received(order) for order in permutations(documents)]

    assert {history_in(rules).key for rules in results} == {NEW.peer_id}
    assert len({rules.in_force for rules in results}) == 1


def test_a_rival_change_after_a_rollback_does_not_undo_an_expulsion() -> None:
    rival, recorded = sorted((change(RULES, OLD, NEW), change(RULES, OLD, NEWER)), key=epochs.digest_of)
    expulsion = ban(apply_document(RULES, recorded), OTHERS)

    assert received([recorded, expulsion, rival]).member_keys == {key.peer_id for key in OTHERS}


def test_of_two_changes_with_the_same_key_one_wins_everywhere_and_a_record_settles_it() -> None:
    winner, loser = sorted((change(RULES, OLD, NEW), change(RULES, OLD, THIEF)), key=epochs.digest_of)

    assert received([winner, loser]) == received([loser, winner]) == apply_document(RULES, winner)
    after_record = unordered_documents.requests_after(Log(RULES).extended([loser]))
    assert after_record.plus_waiting([winner, loser]).documents == (loser,)


def test_too_many_rivals_cancel_each_other() -> None:
    rivals = [
        change(RULES, OLD, peer_identity(600 + number))
        for number in range(unordered_documents.MAX_RIVAL_KEY_CHANGES + 3)
    ]

    assert received(rivals) == received(rivals[::-1]) == RULES


def test_rivals_by_recovery_keys_cannot_fill_a_node_without_records() -> None:
    store = DocumentStore(RULES)
    keys = (peer_identity(600 + number) for number in count())

    def flood(rules: Rules, signer: Identity, depth: int) -> None:
        """Send three rivals, each of which beats the last, and names a recovery key that signs rivals of its own."""
        key_of = {change(rules, signer, OLD, recovery_key=key): key for key in islice(keys, 3)}
        for data in sorted(key_of, key=epochs.digest_of, reverse=True):
            if store.take([data]) and depth > 1:
                flood(apply_document(rules, data), key_of[data], depth - 1)

    flood(RULES, RECOVERY, 4)

    assert len(store.held) == 4 * 3
    assert history_in(guessed(RULES, store.held)).position == (1, 0)
    assert received(store.held[::-1]) == guessed(RULES, store.held)


def test_rivals_of_rivals_cannot_fill_a_node_without_records() -> None:
    store = DocumentStore(RULES)
    keys = (peer_identity(600 + number) for number in count())

    def flood(rules: Rules, signer: Identity, depth: int) -> None:
        """Send three rivals, each of which beats the last and is followed by rivals of its own."""
        key_of = {change(rules, signer, key): key for key in islice(keys, 3)}
        for data in sorted(key_of, key=epochs.digest_of, reverse=True):
            if store.take([data]) and depth > 1:
                flood(apply_document(rules, data), key_of[data], depth - 1)

    flood(RULES, OLD, 4)

    # Of 120 changes, it takes three rivals at each of four places.
    assert len(store.held) == 4 * 3
    assert history_in(guessed(RULES, store.held)).position == (0, 1)
    assert received(store.held[::-1]) == guessed(RULES, store.held)
    store.take([change(RULES, RECOVERY, NEW)])
    assert history_in(guessed(RULES, store.held)).key == NEW.peer_id


def test_a_change_that_follows_rivals_applies_once_a_record_has_settled_them() -> None:
    rivals = [change(RULES, OLD, NEW), change(RULES, OLD, THIEF)]
    recorded = apply_record_documents(RULES, rivals[:1], 1)
    held = [*rivals, change(recorded, NEW, NEWER)]

    assert history_in(guessed(RULES, held)).position == (0, 1)
    assert history_in(guessed(recorded, held)).key == NEWER.peer_id


@pytest.mark.parametrize("signer", [OLD, RECOVERY], ids=["member key", "recovery key"])
@pytest.mark.parametrize("number", range(4))
def test_an_expulsion_between_the_changes_of_two_signers_outlasts_a_rollback(signer: Identity, number: int) -> None:
    second_key = peer_identity(600 + number)  # The digests of the two changes differ with it.
    history = KeyHistory(RULES.charter.members[1])
    before = epochs.encode(proposal.new_key_change(RULES, history, OTHERS[0], key=second_key, term=0))
    expulsion = make_revocation(RULES.run_id, OTHERS[2].peer_id, [OLD, second_key, OTHERS[1]])
    expelled = apply_record_documents(RULES, [before, expulsion], 1)
    after = change(expelled, signer, NEW)

    for order in permutations((before, expulsion, after)):
        assert received(order).in_force == apply_document(expelled, after).in_force


def test_another_change_lets_a_node_verify_an_amendment_that_crossed_with_a_recovery() -> None:
    amendment = make_amendment(RULES, [OLD, *OTHERS[:2]], run={"contact": "x"})
    recovery = change(RULES, RECOVERY, NEW)
    recorded = apply_record_documents(RULES, [amendment, recovery], 1)

    for signer in (NEW, RECOVERY):
        again = change(recorded, signer, NEWER)
        assert received([recovery, amendment, again]).in_force == apply_document(recorded, again).in_force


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
        assert received(order).in_force == rules.in_force
    assert received([by_stolen_key, *documents]).in_force == rules.in_force


def test_a_withdrawal_of_data_outlasts_the_key_that_signed_it_and_a_rollback() -> None:
    first_change = change(RULES, OLD, NEW)
    rules = apply_document(RULES, first_change)
    withdrawal = withdraw(rules, NEW)
    withdrawn = apply_document(rules, withdrawal)

    recovery = change(withdrawn, RECOVERY, NEWER)

    for order in permutations((recovery, withdrawal, first_change)):
        assert received(order).in_force == apply_document(withdrawn, recovery).in_force
    # A node may have missed the first change, or have followed a rival.
    assert received([recovery, withdrawal]).revoked.withdrawals == withdrawn.revoked.withdrawals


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

    store = DocumentStore(RULES)
    store.take([by_owner, recovery])

    assert not store.take([by_thief])
    for order in permutations((by_owner, recovery, by_thief)):
        assert received(order).in_force == apply_document(withdrawn, recovery).in_force


def test_a_recovery_that_never_applies_does_not_block_a_revocation() -> None:
    impostor = edited(change(RULES, RECOVERY, NEW), [THIEF, NEW], signer=THIEF.peer_id)

    assert guessed(RULES, [impostor, withdraw(RULES, OLD)]).revoked.withdrawals


def test_a_change_keeps_the_most_important_revocations_if_there_are_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(former_keys, "MAX_KEPT_REVOCATIONS", 2)
    important = [make_revocation(RULES.run_id, OTHERS[2].peer_id, [OLD, *OTHERS[:2]]), withdraw(RULES, OLD)]
    own_bans = [ban(RULES, [OLD], peer=peer_identity(600 + number).peer_id) for number in range(4)]
    recovery = change(apply_record_documents(RULES, [*own_bans, *important], 1), RECOVERY, NEW)

    reapplied = guessed(RULES, [*own_bans, *important, recovery])

    assert reapplied.in_force == apply_record_documents(RULES, [*important, recovery], 1).in_force


def test_an_amendment_outlasts_the_departure_of_a_signer_but_no_later_one_counts_it() -> None:
    signers = [OLD, *OTHERS[:2]]
    amendment = make_amendment(RULES, signers, run={"contact": "x"})
    amended = apply_document(RULES, amendment)
    departure = signed_by(amended, proposal.new_departure(amended, OLD.peer_id), [OLD])
    too_late = make_amendment(amended, signers, run={"contact": "y"})

    for order in permutations((amendment, departure, too_late)):
        assert received(order).in_force == apply_document(amended, departure).in_force
