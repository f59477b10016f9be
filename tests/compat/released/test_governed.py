"""Tests that the decisions of release 0.11's stored consortium hold. `write_governed.py` tells its history.

`test_runs.py` verifies and continues this run like any other, with the three founders that remain.
"""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from swarm import events
from swarm.chain.position import walk_stored_chain
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.epochs import Rules, digest_of
from swarm.identity.key import Identity
from swarm.node.discovery.charters import apply_documents
from swarm.storage.disk import read_file
from swarm.storage.store import DiskStore
from tests.compat.released.stored_runs import CHARTER, StoredRun
from tests.long import LONG
from tests.processes.commands import STAND_IN_TRAINER, run_json

NAME = "56a979c-governed"
LOSES_THE_ADMISSION = pytest.mark.xfail(
    reason="the expulsion of eva's sponsor is applied before its admission, which then lacks a signature",
    raises=AssertionError,
    strict=True,
)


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


@LOSES_THE_ADMISSION
def test_a_starting_peer_keeps_the_admission(run: StoredRun, rules_at_start: Rules) -> None:
    assert keys_by_member(rules_at_start) == run.decided["members"]


@LONG
def test_the_expelled_member_keeps_its_last_model(run: StoredRun, tmp_path: Path) -> None:
    digests = run.committed("di")

    report = run_json("export", run.folder / "di", "--out", tmp_path / "model")

    assert report["state_digest"] == digests[max(digests)]


@LONG
@LOSES_THE_ADMISSION
def test_the_admitted_member_trains_again(tmp_path: Path) -> None:
    run = StoredRun.unpack(NAME, tmp_path)

    with run.running(dict.fromkeys(run.decided["members"], STAND_IN_TRAINER), without=["di"]) as peers:
        counted = peers["eva"].wait_for_own_update()
        at_ada = peers["ada"].wait_for(events.RoundCommitted, lambda event: event.round == counted.round)

    assert at_ada.state_digest == counted.state_digest
