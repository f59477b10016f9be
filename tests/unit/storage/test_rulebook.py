"""Tests of `Rulebook`: a peer's rules change when a record carries a document, not when the document arrives."""

import asyncio

import pytest

from swarm.chain.run import Run
from swarm.charter.epochs import Rules, apply_document, apply_record_documents, digest_of
from swarm.errors import CharterError
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from swarm.storage.rulebook import RoundRules, Rulebook
from tests.governing import make_amendment
from tests.unit.charter.key_changes import (
    NEW,
    OLD,
    OTHERS,
    OWN_PEER,
    THIEF,
    WITH_LOG,
    WITHOUT_LOG,
    ban,
    change,
    withdraw,
)

EITHER_RUN = pytest.mark.parametrize("founded", [WITH_LOG, WITHOUT_LOG], ids=["with the log", "without the log"])


def new_rulebook(founded: Rules = WITH_LOG) -> Rulebook:
    return Rulebook(Run(founded.charter), DocumentStore(founded))


def amendment_from_round_5(founded: Rules = WITH_LOG) -> bytes:
    return make_amendment(founded, OTHERS, from_round=5, deadlines={"floor_s": 0.5})


@EITHER_RUN
def test_an_amendment_is_proposed_from_its_round_on_and_is_in_force_once_recorded(founded: Rules) -> None:
    rulebook = new_rulebook(founded)
    amendment = amendment_from_round_5(founded)
    assert rulebook.take([amendment]) == [amendment]

    rulebook.update(RoundRules(founded, 4))
    assert rulebook.own_choice.documents == ()
    assert (rulebook.run.rules.epoch, rulebook.upcoming.rules.epoch, rulebook.newest.epoch) == (0, 0, 1)

    rulebook.update(RoundRules(founded, 5))
    assert rulebook.own_choice.documents == (amendment,)
    assert (rulebook.run.rules.epoch, rulebook.upcoming.rules.epoch) == (0, 1)

    recorded = apply_record_documents(founded, [amendment], 5)
    assert recorded.in_force == rulebook.own_choice.rules_id
    rulebook.document_store.record([amendment])
    rulebook.update(RoundRules(recorded, 6))
    assert rulebook.own_choice.documents == ()
    assert rulebook.run.rules == recorded


@EITHER_RUN
def test_a_revocation_does_not_wait_behind_an_amendment_for_a_later_round(founded: Rules) -> None:
    rulebook = new_rulebook(founded)
    revocation = ban(founded, [OLD], peer=OWN_PEER)
    rulebook.take([amendment_from_round_5(founded), revocation])

    rulebook.update(RoundRules(founded, 4))

    assert rulebook.own_choice.documents == (revocation,)
    assert rulebook.upcoming.rules == apply_document(founded, revocation)


@EITHER_RUN
def test_all_known_documents_apply_until_the_peer_has_a_head(founded: Rules) -> None:
    rulebook = new_rulebook(founded)
    assert rulebook.run.rules == founded

    rulebook.take([amendment_from_round_5(founded)])
    assert rulebook.run.rules.epoch == 1

    rulebook.update(RoundRules(founded, 1))
    assert rulebook.run.rules == founded


def test_a_follower_takes_a_leaders_choice_although_it_holds_a_rival() -> None:
    rulebook = new_rulebook()
    rulebook.take([change(WITH_LOG, OLD, THIEF)])
    rulebook.update(RoundRules(WITH_LOG, 1))
    chosen = change(WITH_LOG, OLD, NEW)

    assert rulebook.check_choice([chosen]).rules_id == apply_document(WITH_LOG, chosen).in_force


def test_a_leader_cannot_bring_an_amendment_forward() -> None:
    rulebook = new_rulebook()
    rulebook.update(RoundRules(WITH_LOG, 4))

    with pytest.raises(CharterError, match="for a later round"):
        rulebook.check_choice([amendment_from_round_5()])


def test_after_a_rollback_a_leader_must_carry_the_undone_entries_again() -> None:
    rulebook = new_rulebook()
    listed, unlisted = amendment_from_round_5(), withdraw(WITH_LOG, OLD)
    rulebook.document_store.record([listed, unlisted])

    rulebook.update(RoundRules(WITH_LOG, 1, listed=(digest_of(listed),)))

    assert rulebook.run.rules.in_force == rulebook.document_store.log.rules.in_force
    assert rulebook.check_choice([listed, unlisted]) == rulebook.own_choice
    with pytest.raises(CharterError, match="restart lists"):
        rulebook.check_choice([unlisted, listed])
    with pytest.raises(CharterError, match="an earlier record has carried"):
        rulebook.check_choice([listed])


def test_a_listed_request_replaces_its_rival_and_outlasts_a_restart_of_the_peer() -> None:
    store = MemoryStore()
    rulebook = Rulebook(Run(WITH_LOG.charter), DocumentStore(WITH_LOG, store))
    rulebook.take([change(WITH_LOG, OLD, THIEF)])
    listed = change(WITH_LOG, OLD, NEW)
    rulebook.update(RoundRules(WITH_LOG, 1, listed=(digest_of(listed),)))

    assert rulebook.take([listed]) == [listed]
    asyncio.run(rulebook.document_store.save())

    restarted = DocumentStore(WITH_LOG, store)
    restarted.load()
    assert restarted.requests == (listed,)


def test_a_listed_amendment_is_due_even_at_a_follower_that_does_not_hold_it() -> None:
    rulebook = new_rulebook()
    amendment = amendment_from_round_5()

    rulebook.update(RoundRules(WITH_LOG, 1, listed=(digest_of(amendment),)))

    assert rulebook.check_choice([amendment]).run.rules.epoch == 1
