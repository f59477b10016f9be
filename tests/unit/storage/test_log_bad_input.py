"""Whatever a server, a member or a disk supplies, a node follows no forged log and forgets no decision."""

import asyncio
from collections.abc import Sequence
from functools import cache
from itertools import permutations
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from swarm import events
from swarm.chain.log_heads import MAX_HEADS
from swarm.chain.run import Run
from swarm.charter import cosigning
from swarm.charter.epochs import digest_of
from swarm.charter.log import MAX_REFUSED_AT_ONCE, Log
from swarm.errors import StateError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.observer.restart_documents import can_supply, listed_by_recovery
from swarm.storage.document_files import StoredLog
from swarm.storage.documents import DocumentStore, read_documents
from swarm.storage.log_replica import MAX_AT_ONCE
from swarm.storage.rulebook import RoundRules, Rulebook
from swarm.storage.store import DiskStore
from tests.governing import make_amendment, make_revocation
from tests.simulation import peer_identity
from tests.unit.charter.key_changes import (
    NEW,
    NEWER,
    OLD,
    OTHERS,
    OWN_PEER,
    RECOVERY,
    THIEF,
    WITH_LOG,
    WITHOUT_LOG,
    ban,
    change,
    history_in,
    withdraw,
)
from tests.unit.storage.certified_log import CERTIFICATE, LOG, certified_store, sign_head

WITHDRAWAL, KEY_CHANGE, EXPULSION = LOG.documents
THEFT = change(WITH_LOG, OLD, THIEF)
FORGED = Log(WITH_LOG).extended([THEFT])
"""A log whose entry is valid, although no record has carried it."""


def log_of_newcomer(documents: Sequence[bytes], heads: Sequence[wire.Sealed]) -> tuple[bytes, ...]:
    newcomer = DocumentStore(WITH_LOG)
    newcomer.take(documents, heads)
    return newcomer.log.documents


def reasons(reported: Sequence[events.AnyEvent]) -> list[str]:
    return [event.reason for event in reported if isinstance(event, events.DocumentRefused)]


# --- a server's log ---------------------------------------------------------------------------------------------------


def test_a_newcomer_takes_a_certified_log_and_can_prove_it_to_the_next() -> None:
    first = certified_store()

    assert first.log.documents == log_of_newcomer(first.held, first.heads) == LOG.documents


@pytest.mark.parametrize("length", range(len(LOG.documents)))
def test_a_shortened_log_undoes_nothing_even_with_its_old_certificate(length: int, tmp_path: Path) -> None:
    asyncio.run(certified_store(DiskStore(tmp_path)).save_log())
    shortened = Log(WITH_LOG).extended(LOG.documents[:length])
    command = DocumentStore(WITH_LOG, DiskStore(tmp_path))
    command.load_log()

    command.take([*shortened.documents, THEFT], [sign_head(shortened, 1), sign_head(shortened, 2)])

    assert command.held == LOG.documents
    assert command.certified_length == len(LOG.documents)


@pytest.mark.parametrize("omitted", range(len(LOG.documents)))
def test_a_certificate_does_not_cover_a_log_with_a_gap(omitted: int) -> None:
    assert log_of_newcomer(LOG.documents[:omitted] + LOG.documents[omitted + 1 :], CERTIFICATE) == ()


def test_a_reordered_log_is_not_taken_and_the_true_one_replaces_it() -> None:
    for order in set(permutations(LOG.documents)) - {LOG.documents}:
        newcomer = DocumentStore(WITH_LOG)

        newcomer.take(order, CERTIFICATE)
        assert newcomer.log.documents == ()

        newcomer.take(LOG.documents, CERTIFICATE)
        assert newcomer.log.documents == newcomer.held == LOG.documents


def test_one_honest_server_outweighs_a_longer_forged_answer() -> None:
    forged = FORGED.extended(withdraw(FORGED.rules, THIEF, first_round) for first_round in range(1, 5))
    answers = [
        wire.DocumentsAre(forged.documents, (sign_head(forged, 3),)),
        wire.DocumentsAre(LOG.documents, CERTIFICATE),
    ]
    newcomer = DocumentStore(WITH_LOG)

    newcomer.take_answers(answers)

    assert newcomer.held == LOG.documents


@pytest.mark.parametrize(
    "second_head",
    [
        sign_head(FORGED, 1),
        sign_head(FORGED, 1, peer=peer_identity(70)),
        sign_head(FORGED, 2, issuer=OTHERS[0]),
        sign_head(FORGED, 0, issuer=OLD, peer=peer_identity(70)),
        sign_head(FORGED, 2, role="observer"),
        sign_head(FORGED, 2, run_id="d" * 64),
        sign_head(FORGED, 2, length=2),
        sign_head(Log(WITH_LOG).extended([WITHDRAWAL]), 2),
        replace(sign_head(FORGED, 2), signature=bytes(64)),
        wire.seal(THIEF, wire.unseal(sign_head(FORGED, 2), wire.LogHead)),
    ],
    ids=[
        "the same again",
        "another peer of the same member",
        "a passport that another member signed",
        "a passport by a replaced key",
        "an observer",
        "another run",
        "another length",
        "another log",
        "a wrong signature",
        "somebody else's passport",
    ],
)
def test_one_member_cannot_certify_a_log(second_head: wire.Sealed) -> None:
    assert log_of_newcomer(FORGED.documents, [sign_head(FORGED, 1), second_head]) == ()
    assert log_of_newcomer(FORGED.documents, [sign_head(FORGED, 1), second_head, sign_head(FORGED, 3)]) == (THEFT,)


def test_an_expelled_member_certifies_nothing() -> None:
    assert log_of_newcomer(LOG.documents, [sign_head(LOG, 1), sign_head(LOG, 3)]) == ()


def test_a_members_head_of_a_longer_log_does_not_spoil_the_certificate_that_it_is_part_of() -> None:
    longer = LOG.extended([withdraw(LOG.rules, NEW)])
    server = DocumentStore(WITH_LOG)

    server.take(longer.documents, [*CERTIFICATE, sign_head(longer, 1)])

    assert log_of_newcomer(server.held, server.heads) == LOG.documents


# --- floods -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def verify(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts the signatures of documents that are verified, which is most of the cost of judging one."""
    counting = Mock(wraps=cosigning.verify)
    monkeypatch.setattr(cosigning, "verify", counting)
    return counting


@cache
def undersigned_bans(run_id: str) -> list[bytes]:
    """Return a full message of different bans, each of which names a member's key beside a wrong signature."""
    template = make_revocation(run_id, OLD.peer_id, [OTHERS[0]], passport="f" * 64)
    return [template.replace(b"f" * 64, b"%064x" % number) for number in range(MAX_AT_ONCE)]


@pytest.mark.parametrize("has_head", [False, True], ids=["without a head", "with the head of an unknown log"])
def test_a_flood_of_invalid_requests_is_cut_short(verify: Mock, has_head: bool) -> None:
    reported: list[events.AnyEvent] = []
    node = DocumentStore(WITH_LOG, sink=reported.append)

    node.take(undersigned_bans(WITH_LOG.run_id), [sign_head(FORGED, 1)] if has_head else [])

    assert node.held == ()
    assert 0 < verify.call_count <= 4 * MAX_REFUSED_AT_ONCE
    assert len(reported) == 1


def test_a_flood_is_cut_short_before_a_newcomer_knows_that_the_run_has_adopted_the_log(verify: Mock) -> None:
    adoption = make_amendment(WITHOUT_LOG, OTHERS, needs="0.12", governance={"ordered_log": True})
    newcomer = DocumentStore(WITHOUT_LOG)

    newcomer.take([adoption, *undersigned_bans(WITHOUT_LOG.run_id)])

    assert newcomer.held == (adoption,)
    assert 0 < verify.call_count < MAX_AT_ONCE


def test_rival_key_changes_cannot_fill_a_node() -> None:
    node = DocumentStore(WITH_LOG)
    by_member_key = [change(WITH_LOG, OLD, peer_identity(600 + number)) for number in range(9)]
    by_recovery_key = [change(WITH_LOG, RECOVERY, peer_identity(700 + number)) for number in range(9)]

    for data in (*by_member_key, *by_recovery_key):
        node.take([data])

    assert node.held == (by_member_key[0], by_recovery_key[0])


def test_a_member_cannot_fill_a_node_with_heads() -> None:
    node = DocumentStore(WITH_LOG)
    log = Log(WITH_LOG)
    for first_round in range(1, 9):
        log = log.extended([withdraw(WITH_LOG, OLD, first_round)])
        node.take(log.documents, [sign_head(log, 1, peer=peer_identity(600 + number)) for number in range(3)])

    assert len(node.heads) == 1


def test_only_the_first_heads_of_a_message_are_read() -> None:
    assert log_of_newcomer(LOG.documents, [*[sign_head(FORGED, 1)] * MAX_HEADS, *CERTIFICATE]) == ()


# --- a thief and an owner ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("winner", [NEW, THIEF], ids=["the owner", "the thief"])
def test_a_record_settles_two_changes_by_the_same_key_and_the_loser_is_told(winner: Identity) -> None:
    recorded = change(WITH_LOG, OLD, winner)
    reported: list[events.AnyEvent] = []
    node = DocumentStore(WITH_LOG, sink=reported.append)
    node.take([change(WITH_LOG, OLD, THIEF if winner is NEW else NEW)])

    node.record([recorded])

    assert node.held == (recorded,)
    (reason,) = reasons(reported)
    assert "has no effect" in reason
    assert "with its recovery key" in reason


@pytest.mark.parametrize("is_theft_recorded", [False, True])
def test_a_recovery_shuts_the_thief_out_before_any_record(is_theft_recorded: bool) -> None:
    on_record = FORGED.rules if is_theft_recorded else WITH_LOG
    rulebook = Rulebook(Run(WITH_LOG.charter), DocumentStore(WITH_LOG))
    rulebook.take([THEFT])
    rulebook.document_store.record([THEFT] if is_theft_recorded else [])

    # The owner need not know what the thief has done.
    assert rulebook.take([change(WITH_LOG, RECOVERY, NEW)])
    assert not rulebook.take([change(FORGED.rules, THIEF, NEWER), withdraw(FORGED.rules, THIEF)])

    rulebook.update(RoundRules(on_record, 2))
    assert history_in(rulebook.upcoming.rules).key == NEW.peer_id


def test_a_restart_cannot_list_a_thiefs_request_that_a_recovery_has_since_made_void() -> None:
    by_thief = ban(WITH_LOG, [OLD], peer=OWN_PEER)
    command = DocumentStore(WITH_LOG)
    command.take([by_thief])
    listed = listed_by_recovery(command, WITH_LOG, 1)
    assert listed == (digest_of(by_thief),)
    assert can_supply(command, WITH_LOG, listed)

    command.record([change(WITH_LOG, RECOVERY, NEW)])

    assert not can_supply(command, WITH_LOG, listed)


# --- the file governance/log ------------------------------------------------------------------------------------------


@pytest.fixture
def log_file(tmp_path: Path) -> Path:
    asyncio.run(certified_store(DiskStore(tmp_path)).save())
    return tmp_path / "governance" / "log"


@pytest.mark.parametrize("damage", ["empty", "cut short", "changed entry"])
def test_a_damaged_log_is_reported_and_deleting_it_helps(damage: str, log_file: Path, tmp_path: Path) -> None:
    intact = log_file.read_bytes()
    damaged = {"empty": b"", "cut short": intact[:-9], "changed entry": intact.replace(b"no licence", b"no licenze")}
    log_file.write_bytes(damaged[damage])

    with pytest.raises(StateError, match=r"governance/log is damaged.*delete it") as caught:
        read_documents(WITH_LOG, tmp_path)
    assert str(tmp_path) in str(caught.value)

    log_file.unlink()
    documents = read_documents(WITH_LOG, tmp_path)
    documents.take(LOG.documents, CERTIFICATE)
    assert documents.log.documents == documents.held == LOG.documents


def test_the_log_of_a_newer_release_is_not_called_damaged(log_file: Path, tmp_path: Path) -> None:
    log_file.write_bytes(msgspec.msgpack.encode(StoredLog(version=2, documents=(), heads=(), requests=())))

    with pytest.raises(StateError, match="upgrade this machine"):
        read_documents(WITH_LOG, tmp_path)
