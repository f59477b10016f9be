"""Tests that the decisions of release 0.11's stored consortium hold. `write_governed.py` tells its history.

The records after its rollback lack eva's admission, which only the members can sign again.
`test_runs.py` verifies and continues this run like any other, with the three founders that remain.
"""

import asyncio
import re
import shutil
import signal
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.running.member_news import read_member_news
from peers.tools.lineage.withdrawal_evidence import collect_evidence, read_evidence, write_evidence
from swarm import events
from swarm.chain.position import stored_documents, walk_stored_chain
from swarm.chain.run import Run
from swarm.charter import files, proposal
from swarm.charter.epochs import Rules, apply_document, decode, digest_of, encode
from swarm.charter.revocation import Revocation, SignedRevocation
from swarm.charter.withdrawal import Withdrawal, describe_withdrawal
from swarm.identity.key import Identity
from swarm.node.discovery.charters import apply_documents
from swarm.storage.disk import read_file
from swarm.storage.document_files import file_name
from swarm.storage.documents import DocumentStore
from swarm.storage.past_rounds import record_reader
from swarm.storage.store import DiskStore
from tests.compat.released.stored_runs import CHARTER, StoredRun
from tests.long import LONG
from tests.processes.commands import STAND_IN_TRAINER, arguments_of, run_json, unwrap, wait_for

NAME = "56a979c-governed"
LOST_ADMISSION = "a restart of the run has lost this decision: the admission of eva"


@pytest.fixture(scope="module")
def run(unpacked_run: Callable[[str], StoredRun]) -> StoredRun:
    return unpacked_run(NAME)


@pytest.fixture(scope="module")
def founded(run: StoredRun) -> Run:
    """The run under its founding charter."""
    return Run(files.read(run.folder / CHARTER).charter)


@pytest.fixture(scope="module")
def rules_at_start(run: StoredRun, founded: Run, tmp_path_factory: pytest.TempPathFactory) -> Rules:
    """The rules that ada's peer derives from its state folder when it starts."""
    state = shutil.copytree(run.folder / "ada", tmp_path_factory.mktemp("start") / "ada")
    return asyncio.run(apply_documents(founded, (), DiskStore(state))).rules


@pytest.fixture
def state(run: StoredRun, tmp_path: Path) -> Path:
    """A copy of ada's state folder."""
    return shutil.copytree(run.folder / "ada", tmp_path / "ada")


def start(founded: Run, state: Path) -> DocumentStore:
    """Read and save a state folder's documents, as a starting peer does."""
    documents = DocumentStore(founded.rules, DiskStore(state))
    documents.load()
    asyncio.run(documents.save())
    return documents


def admission_file(state: Path) -> Path:
    (file,) = (state / "governance").glob("amendment-*")
    return file


def admission_signed_again(run: StoredRun, state: Path, rules: Rules) -> bytes:
    admission = decode(admission_file(state).read_bytes())
    for name in ("bo", "cy"):
        key = Identity.load(run.folder / run.decided["key_files"][name])
        admission = proposal.add_signature(admission, rules, key)
    return encode(admission)


def lost_lines(state: Path) -> list[str]:
    """Return what `tapestry status` says about lost decisions."""
    return [line for line in read_member_news(state) if "lost this decision" in line]


def keys_by_member(rules: Rules) -> dict[str, str]:
    return {member.name: rules.key_of(member) for member in rules.active_members}


@LONG
def test_abandoned_records_prove_the_decisions_in_their_order(run: StoredRun, founded: Run) -> None:
    *decisions, rollback = run.decided["decisions"]

    def load_abandoned_record(round_number: int) -> bytes | None:
        return read_file(run.folder / "ada" / "records" / f"{round_number:09d}.damaged")

    chain = list(walk_stored_chain(founded, load_abandoned_record))

    recorded = [(position.round, digest_of(data)) for position, record in chain for data in record.value.documents]
    assert recorded == [(decision["round"], decision["digest"]) for decision in decisions]
    last_position, _ = chain[-1]
    assert last_position.round == rollback["from_round"]
    assert keys_by_member(last_position.rules) == run.decided["members"]


def test_the_current_key_of_every_member_is_stored(run: StoredRun) -> None:
    keys = {name: Identity.load(run.folder / file).peer_id for name, file in run.decided["key_files"].items()}

    assert keys == run.decided["members"]


def test_a_starting_peer_keeps_the_expulsion_and_the_key_change(run: StoredRun, rules_at_start: Rules) -> None:
    keys = keys_by_member(rules_at_start)

    assert "di" not in keys
    assert keys["bo"] == run.decided["members"]["bo"]


def test_a_starting_peer_restores_the_admission_if_no_new_record_has_lost_it(
    run: StoredRun, founded: Run, state: Path
) -> None:
    for record in (state / "records").glob("*[0-9]"):
        record.unlink()

    assert keys_by_member(start(founded, state).log.rules) == run.decided["members"]


@pytest.mark.parametrize("starts", [0, 1, 2])
def test_status_names_the_lost_admission_and_its_command(founded: Run, state: Path, starts: int) -> None:
    for _ in range(starts):
        start(founded, state)

    (line,) = lost_lines(state)

    assert line.startswith(LOST_ADMISSION)
    assert f"`tapestry run sign {admission_file(state)}`" in line


def test_without_the_abandoned_records_the_loss_is_reported_as_uncertain(founded: Run, state: Path) -> None:
    for record in (state / "records").glob("*.damaged"):
        record.unlink()
    start(founded, state)

    (line,) = lost_lines(state)

    assert "may have lost this decision" in line
    assert "the admission of eva" in line


def test_a_damaged_abandoned_record_does_not_hide_the_loss(state: Path) -> None:
    (state / "records" / "000000020.damaged").write_bytes(b"torn")

    (line,) = lost_lines(state)

    assert "the admission of eva" in line


def test_the_file_of_a_lost_decision_is_restored_from_its_record(founded: Run, state: Path) -> None:
    file = admission_file(state)
    admission = file.read_bytes()
    file.unlink()

    start(founded, state)

    assert file.read_bytes() == admission


def test_deleting_its_file_dismisses_a_lost_decision(founded: Run, state: Path) -> None:
    start(founded, state)

    admission_file(state).unlink()
    start(founded, state)

    assert lost_lines(state) == []


def test_a_peer_that_missed_the_rollback_gives_up_what_the_new_chain_has_lost(
    run: StoredRun, founded: Run, tmp_path: Path
) -> None:
    state = shutil.copytree(run.folder / "di", tmp_path / "di")
    documents = start(founded, state)
    new_chain = stored_documents(record_reader(run.folder / "ada"))

    documents.record(new_chain[:1])
    asyncio.run(documents.save())

    assert list(documents.log.documents) == new_chain[:1]
    assert [lost.data for lost in documents.lost] == [admission_file(state).read_bytes()]


def test_the_admission_replaces_its_void_copy_once_it_is_signed_again(
    run: StoredRun, founded: Run, tmp_path: Path
) -> None:
    state = shutil.copytree(run.folder / "server", tmp_path / "server")
    documents = start(founded, state)
    documents.record(stored_documents(record_reader(run.folder / "ada")))

    documents.take([admission_signed_again(run, state, documents.log.rules)])

    assert keys_by_member(documents.newest) == run.decided["members"]


@pytest.fixture
def lost_withdrawal(run: StoredRun, founded: Run, state: Path) -> Withdrawal:
    """A statement of eva's in ada's folder, which the rules have refused since they lost eva."""
    withdrawal = Withdrawal(id="ab" * 32, member="eva", kind="dataset", first_round=40)
    key = Identity.load(run.folder / run.decided["key_files"]["eva"])
    revocation = Revocation(run_id=founded.id, key=key.peer_id, reason="withdrawn", data=withdrawal)
    with_eva = apply_document(founded.rules, admission_file(state).read_bytes())
    signed = proposal.add_signature(SignedRevocation(revocation=revocation), with_eva, key)
    (state / "governance" / file_name(encode(signed))).write_bytes(encode(signed))
    return withdrawal


def test_a_lost_withdrawal_stays_in_the_evidence_of_exports_even_without_its_file(
    founded: Run, state: Path, lost_withdrawal: Withdrawal, tmp_path: Path
) -> None:
    start(founded, state)
    for file in (state / "governance").glob("withdrawal-*"):
        file.unlink()

    write_evidence(tmp_path, collect_evidence(founded, state))

    assert [traced.withdrawal for traced in read_evidence(tmp_path, founded.id).withdrawals] == [lost_withdrawal]


def test_an_audit_reports_a_lost_withdrawal(founded: Run, state: Path, lost_withdrawal: Withdrawal) -> None:
    report = run_json("audit", "verify", state)["report"]

    (change,) = [change for change in report["changes"] if change["kind"] == "withdrawal"]
    assert describe_withdrawal(lost_withdrawal) in change["text"]
    assert "has lost this statement" in change["text"]


def test_a_lost_withdrawal_waits_for_a_record_as_soon_as_its_member_is_back(
    run: StoredRun, founded: Run, state: Path, lost_withdrawal: Withdrawal
) -> None:
    documents = start(founded, state)

    documents.take([admission_signed_again(run, state, documents.log.rules)])
    documents.scan_folder()

    assert [revocation.data for revocation in documents.newest.revoked.withdrawals] == [lost_withdrawal]
    assert documents.lost == []


@LONG
def test_the_expelled_member_keeps_its_last_model(run: StoredRun, tmp_path: Path) -> None:
    digests = run.committed("di")

    report = run_json("export", run.folder / "di", "--out", tmp_path / "model")

    assert report["state_digest"] == digests[max(digests)]


@LONG
def test_the_admitted_member_trains_again_after_the_command_on_the_screen(tmp_path: Path) -> None:
    run = StoredRun.unpack(NAME, tmp_path)
    members = run.decided["members"]

    with run.running(dict.fromkeys(members, STAND_IN_TRAINER), without=["di"]) as peers, ExitStack() as cleanup:
        ada = peers["ada"]
        wait_for("the loss on ada's screen", lambda: LOST_ADMISSION in unwrap(ada.output))
        note = ada.wait_for(events.Note, lambda note: LOST_ADMISSION in note.text)
        command = arguments_of(re.findall("`(.*?)`", note.text)[0])
        invite = re.findall(r"the run's invite, for [^:]*: (\w+)", unwrap(ada.output))[0]
        for name in ("bo", "cy"):  # Ada's first signature still counts.
            run_json(*command[:2], invite, *command[2:], "--identity", run.decided["key_files"][name])

        # Eva's peer ends when it finds that the rules in force do not admit it, which may or may not have happened.
        peers["eva"].end(signal.SIGTERM)
        eva = run.start("eva", peers, STAND_IN_TRAINER)
        cleanup.callback(eva.kill)
        counted = eva.wait_for_own_update()
        at_ada = ada.wait_for(events.RoundCommitted, lambda event: event.round == counted.round)

    assert at_ada.state_digest == counted.state_digest
    founded = Run(files.read(run.folder / CHARTER).charter)
    for name in members:
        assert keys_by_member(start(founded, run.folder / name).log.rules) == members
        assert lost_lines(run.folder / name) == []
