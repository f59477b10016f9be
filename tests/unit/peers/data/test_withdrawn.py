"""Tests that a peer recognises withdrawn data under any name, and that its node lets nothing of it leave."""

import asyncio
import os
import shutil
from functools import reduce
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace
from rich.console import Console

from peers.data.choice import select_data
from peers.data.contents import CONTENTS_NAME, keep_contents
from peers.data.fingerprint import describe_datasets, list_contents
from peers.data.handover import TrainerData
from peers.data.shards.own import create_copy_folder
from peers.data.withdrawn import sort_out_withdrawn
from peers.running.local_text import JobText, OwnText
from peers.running.options import PeerOptions
from peers.running.screen import Screen
from peers.running.trainer_launch import TrainerLaunch
from peers.running.withdrawals import refuse_earlier_jobs
from peers.tools.build.sources import read_labelled_folder
from peers.tools.lineage.stopping import stop_using
from peers.tools.lineage.withdrawn_data import identify, is_shared_text
from peers.training.state.files import RECENT_STEPS_FILE, STATE_FILE
from swarm import events
from swarm.charter.epochs import Rules
from swarm.charter.revocation import Retractions, Revocation
from swarm.charter.withdrawal import DataKind, Withdrawal
from swarm.errors import PolicyError, StateError, UsageError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.withdrawals import WithdrawalGuard
from swarm.sandbox.start import SCRATCH_NAME, Scratch
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.sessions import begin_session, read_sessions
from swarm.sovereignty.withdrawn import WithdrawnData, has_unstated, read_withdrawn
from swarm.vector.grid import Grid
from tests.legacy_charters import legacy_charter
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.peers.data.policies import write_policy

DATA = Path("data")
STATE = Path("state")
RULES = Rules.genesis(legacy_charter(3))
PEER = peer_identity(0).peer_id
STATEMENT = Withdrawal(id="ab" * 32, member="m0", kind="dataset", first_round=1)
TABLE = """[[dataset]]
name = "{name}"
files = ["{name}/**/*.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_files(texts: dict[str, str]) -> None:
    """Replace the data folder. Each subfolder is a data set."""
    shutil.rmtree(DATA, ignore_errors=True)
    for name, text in texts.items():
        (DATA / name).parent.mkdir(parents=True, exist_ok=True)
        (DATA / name).write_text(text)
    tables = [TABLE.format(name=folder.name) for folder in sorted(DATA.iterdir())]
    (DATA / "policy.toml").write_text("version = 2\n" + "".join(tables))


def record_session(data: tuple[DataUsed, ...], policy: str = "") -> None:
    STATE.mkdir(exist_ok=True)
    with Ledger(STATE / LEDGER_NAME, lambda: 0.0) as ledger:
        begin_session(STATE, ledger, policy=policy, data=data, isolation="none", owner="m0", at=0.0)


def start_with(texts: dict[str, str]) -> tuple[list[str], tuple[DataUsed, ...]]:
    """Do what a peer does at its start with these files. Return those that it trains on, and their data sets."""
    write_files(texts)
    remaining = sort_out_withdrawn(DATA, select_data(DATA, None).trained, read_withdrawn(STATE), STATE).fingerprints
    keep_contents(STATE, list_contents(DATA, remaining))
    used = describe_datasets(DATA, remaining)
    record_session(used)
    return [str(file.path.relative_to(DATA)) for file in remaining], used


def trained_files(texts: dict[str, str]) -> list[str]:
    return start_with(texts)[0]


def withdraw(typed: str) -> WithdrawnData:
    data = identify(typed, [STATE])
    stop_using(data, [STATE])
    return data


def affected_sessions(data: WithdrawnData) -> list[bool]:
    sessions = read_sessions(STATE)
    return [any(data.may_be_in(used.source, used.version) for used in session.data) for session in sessions]


def make_guard(data: tuple[DataUsed, ...], rules: Rules = RULES) -> WithdrawalGuard:
    return WithdrawalGuard(NodeConfig(join=(), state=str(STATE), data=data), lambda: rules)


def rules_stating(*statements: Withdrawal) -> Rules:
    revocations = [
        Revocation(run_id=RULES.run_id, key=MEMBER_KEYS[0].peer_id, reason="why", data=statement)
        for statement in statements
    ]
    return Rules(RULES.run_id, RULES.charter, revoked=reduce(Retractions.plus, revocations, Retractions()))


def begin_guard(data: tuple[DataUsed, ...], *statements: Withdrawal) -> WithdrawalGuard:
    """Return the guard of a node of the member m0 that has just started."""
    guard = make_guard(data, rules_stating(*statements))
    guard.begin("m0", PEER, lambda event: None)
    return guard


def test_the_runs_replay_corpus_is_no_part_of_a_members_withdrawal() -> None:
    _, (letters,) = start_with({"letters/a.txt": "A", "letters/b.txt": "B"})
    replayed = replace(letters, name="replay:letters", digest="c" * 64, replay_share=0.25)
    record_session((letters, replayed))

    data = withdraw("letters/a.txt")

    assert data.sources == ("letters",)
    assert not data.may_be_in(replayed.name, replayed.digest)
    assert is_shared_text("replay:letters", [STATE])
    assert not is_shared_text("letters", [STATE])


def test_data_set_stays_withdrawn_if_it_is_renamed_copied_or_edited() -> None:
    start_with({"letters/a.txt": "A", "letters/b.txt": "B", "manuals/m.txt": "M"})

    withdraw("letters")

    assert trained_files({"post/x.txt": "A", "manuals/copy.txt": "B", "manuals/m.txt": "M"}) == ["manuals/m.txt"]
    assert trained_files({"letters/a.txt": "edited", "letters/new.txt": "N"}) == []


@pytest.mark.parametrize("name", ["letters", "post"])
def test_data_set_is_traced_through_its_renaming(name: str) -> None:
    start_with({"manuals/m.txt": "M"})
    start_with({"manuals/m.txt": "M", "letters/a.txt": "A"})
    start_with({"manuals/m.txt": "M", "post/b.txt": "A"})

    assert affected_sessions(withdraw(name)) == [False, True, True]


@pytest.mark.parametrize("typed", ["docs/late.txt", "data/docs/late.txt"])
def test_file_is_traced_from_when_it_was_added(typed: str) -> None:
    start_with({"docs/first.txt": "F"})
    start_with({"docs/first.txt": "F", "docs/late.txt": "draft"})
    start_with({"docs/first.txt": "F", "docs/late.txt": "final"})

    data = withdraw(typed)

    assert affected_sessions(data) == [False, True, True]
    later_files = {"docs/first.txt": "F", "docs/late.txt": "edited again", "docs/old.txt": "draft"}
    assert trained_files(later_files) == ["docs/first.txt"]


@pytest.mark.parametrize("typed", ["docs/letters", "data/docs/letters/"])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_subfolder_is_withdrawn_with_all_of_its_files(typed: str, is_deleted: bool) -> None:
    other_files = {"docs/letters-index.txt": "I"}
    start_with(other_files)
    start_with({**other_files, "docs/letters/a.txt": "A", "docs/letters/2024/b.txt": "B"})
    if is_deleted:
        shutil.rmtree(DATA / "docs/letters")

    data = withdraw(typed)

    assert data.kind == "folder"
    assert affected_sessions(data) == [False, True]
    assert trained_files({**other_files, "docs/letters/new.txt": "N", "docs/copy.txt": "B"}) == list(other_files)
    assert identify(typed, [STATE]).id == data.id


def test_subfolder_is_withdrawn_where_backslashes_separate_folders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sep", "\\")
    for module in ("peers.data.fingerprint", "peers.data.withdrawn", "peers.tools.lineage.withdrawn_data"):
        monkeypatch.setattr(f"{module}.path_text", lambda path: str(path).replace("/", "\\"))
    start_with({"docs/a.txt": "A", "docs/letters/b.txt": "B"})

    data = withdraw("data/docs/letters")

    assert data.kind == "folder"
    assert affected_sessions(data) == [True]
    assert trained_files({"docs/a.txt": "A", "docs/letters/new.txt": "N"}) == ["docs/a.txt"]


@pytest.mark.parametrize("typed", ["", ".", "..", "data", "docs/..", "docs/missing", "x" * 5_000])
def test_other_folders_are_not_taken_for_data(typed: str) -> None:
    start_with({"docs/a.txt": "A"})

    data = identify(typed, [STATE])

    assert (data.kind, data.paths, data.sources) == ("dataset", (), ())


def test_withdrawn_subfolder_is_found_again_after_the_data_folder_is_renamed() -> None:
    start_with({"docs/a.txt": "A", "docs/notes/b.txt": "B"})
    data = withdraw("docs/notes")
    renamed = DATA.rename("renamed")
    remaining = sort_out_withdrawn(renamed, select_data(renamed, None).trained, read_withdrawn(STATE), STATE)
    keep_contents(STATE, list_contents(renamed, remaining.fingerprints))

    assert identify("docs/notes/", [STATE]).id == data.id


def test_deleted_file_can_be_withdrawn() -> None:
    start_with({"docs/a.txt": "A", "docs/b.txt": "B"})
    start_with({"docs/a.txt": "A"})

    assert affected_sessions(withdraw("docs/b.txt")) == [True, False]


def test_sessions_without_a_list_of_files_count_as_using_a_file() -> None:
    start_with({"docs/a.txt": "A"})
    shutil.rmtree(STATE / CONTENTS_NAME)  # as if an earlier release had run the peer
    start_with({"docs/a.txt": "A", "docs/b.txt": "B"})

    assert affected_sessions(withdraw("docs/b.txt")) == [True, True]


def test_renamed_data_set_of_an_earlier_release_stays_withdrawn() -> None:
    start_with({"letters/a.txt": "A"})
    shutil.rmtree(STATE / CONTENTS_NAME)
    withdraw("letters")
    policy = DATA / "policy.toml"
    policy.write_text(policy.read_text().replace('name = "letters"', 'name = "post"'))

    remaining = sort_out_withdrawn(DATA, select_data(DATA, None).trained, read_withdrawn(STATE), STATE)

    assert not remaining.fingerprints


def test_build_leaves_withdrawn_files_out() -> None:
    start_with({"docs/a.txt": "A", "docs/b.txt": "B"})

    withdraw("docs/b.txt")

    data = read_labelled_folder(DATA, DATA / "policy.toml", str(STATE))
    assert [file.path.name for file in data.labelled] == ["a.txt"]


def test_optimizer_state_and_residual_are_erased() -> None:
    start_with({"docs/a.txt": "A"})
    saved_by_trainer = (STATE_FILE, RECENT_STEPS_FILE, f"{RECENT_STEPS_FILE}.3.new")
    derived = [STATE / "residual", *(STATE / SCRATCH_NAME / name for name in saved_by_trainer)]
    for path in derived:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"made from the text")

    withdraw("docs")

    assert not any(path.exists() for path in derived)


def test_trainers_temporary_files_are_erased() -> None:
    start_with({"docs/a.txt": "A"})
    document = Scratch(STATE, create_copy_folder(STATE, DATA)).temporary / "document"
    document.write_text("A")

    withdraw("docs")

    assert not document.exists()


def test_gate_closes_as_soon_as_the_data_is_withdrawn() -> None:
    _, used = start_with({"docs/a.txt": "A"})
    gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
    gate.follow_withdrawals(make_guard(used).objection)

    def denial() -> Reason | None:
        update_N = np.zeros(64, np.float32)
        denied = gate.precheck_update(round_number=1, update_N=update_N, grid=Grid(64, 64), max_rms=1.0, receipt=None)
        return None if denied is None else denied.code

    assert denial() is None
    withdraw("docs/a.txt")
    assert denial() is Reason.DATA_WITHDRAWN


def test_data_set_for_evaluation_is_withdrawn_by_name() -> None:
    write_files({"docs/a.txt": "A", "exam/q.txt": "Q"})
    tables = TABLE.format(name="docs") + TABLE.format(name="exam").replace("shared-base", "evaluation")
    (DATA / "policy.toml").write_text(f"version = 2\n{tables}")
    text = OwnText(PeerOptions(state=STATE), DATA)
    settings = (NodeConfig(join=(), state=str(STATE)), TrainerLaunch(data_files=TrainerData(trained=()), data=DATA))
    screen = Mock(Screen, console=Console(quiet=True))
    node, training = text.add_to(*settings, screen)
    record_session(node.data)
    guard = WithdrawalGuard(node, lambda: RULES)
    assert training.data_files.held_out
    assert not guard.objection()

    data = withdraw("exam")

    assert data.sources == ("exam",)
    assert affected_sessions(data) == [False]
    assert guard.objection()
    restarted_node, restarted_training = text.add_to(*settings, screen)
    assert restarted_node.data == node.data
    assert not restarted_training.data_files.held_out


@pytest.mark.parametrize("withdrawn_file", ["exam/notes.txt", "exam/first.jsonl"])
def test_private_evaluation_text_and_exams_are_withdrawn(withdrawn_file: str) -> None:
    question = '{"question": "%s?", "choices": ["a", "b"], "answer": 0}'
    exams = {"exam/first.jsonl": question % "Who", "exam/second.jsonl": question % "Why"}
    write_files({"docs/a.txt": "A", "exam/notes.txt": "N", **exams})
    write_policy(DATA, ("docs", "open", "shared-base", ["docs/*"]), ("exam", "private", "evaluation", ["exam/*"]))
    options = PeerOptions(state=STATE, exam=[DATA / name for name in exams])
    text = OwnText(options, DATA)
    config = NodeConfig(join=(), state=str(STATE), jurisdiction="DE")
    settings = (config, TrainerLaunch(data_files=TrainerData(trained=()), data=DATA))
    screen = Mock(Screen, console=Console(quiet=True))
    node, training = text.add_to(*settings, screen)
    record_session(node.data)
    guard = WithdrawalGuard(node, lambda: RULES)
    before = training.data_files.evaluation

    withdraw(withdrawn_file)
    (DATA / withdrawn_file).unlink()

    assert guard.objection()
    after = text.add_to(*settings, screen)[1].data_files.evaluation
    (removed,) = {*before.sets, *before.exams} - {*after.sets, *after.exams}
    assert removed.files[0].name.endswith(withdrawn_file)
    _, restarted = OwnText(options, DATA).add_to(*settings, screen)
    assert restarted.data_files.evaluation == after


@pytest.mark.parametrize(("kind", "argument"), [("dataset", "docs"), ("file", "FILE"), ("folder", "FOLDER")])
def test_restored_backup_learns_of_the_withdrawal_from_the_run(kind: DataKind, argument: str) -> None:
    _, used = start_with({"docs/a.txt": "A"})
    artefacts = (read_sessions(STATE)[0].data[0].artifact_id,)
    guard = make_guard(used, rules_stating(replace(STATEMENT, kind=kind, artefacts=artefacts)))
    notes: list[events.AnyEvent] = []

    guard.begin("m0", PEER, notes.append)

    assert f"tapestry audit withdraw {argument} " in guard.objection()
    assert len(notes) == 1


def test_new_folder_sends_nothing_until_it_has_restarted_after_an_acknowledgement() -> None:
    _, used = start_with({"docs/a.txt": "A", "docs/b.txt": "B"})
    assert "tapestry audit acknowledge --state state" in begin_guard(used, STATEMENT).objection()

    withdraw("docs/b.txt")
    _, used = start_with({"docs/a.txt": "A"})
    waiting = begin_guard(used, STATEMENT)
    assert waiting.objection(), "the member may have withdrawn more than this file"

    stop_using(WithdrawnData.acknowledging(STATEMENT, at=0.0), [STATE])
    assert waiting.objection(), "its update may be from files that were deleted meanwhile"
    assert trained_files({"docs/a.txt": "A"}) == ["docs/a.txt"]
    assert not begin_guard(used, STATEMENT).objection()
    assert begin_guard(used, STATEMENT, replace(STATEMENT, id="cd" * 32)).objection()


def test_own_loop_continues_after_an_acknowledgement() -> None:
    _, (read_data,) = start_with({"docs/a.txt": "A"})
    guard = begin_guard((replace(read_data, digest=""),), STATEMENT)
    assert guard.objection()

    stop_using(WithdrawnData.acknowledging(STATEMENT, at=0.0), [STATE])

    assert not guard.objection()


def test_peer_is_not_held_up_by_a_statement_that_does_not_concern_it() -> None:
    _, used = start_with({"docs/a.txt": "A"})

    assert not begin_guard(used, replace(STATEMENT, member="m1")).objection()
    assert not begin_guard(used, replace(STATEMENT, unaffected=(PEER,))).objection()


def test_peer_on_another_machine_continues_only_if_it_still_lists_its_own_withdrawal() -> None:
    statement = replace(STATEMENT, stopped=(PEER,))
    later_statement = replace(statement, id="cd" * 32)
    _, used = start_with({"docs/a.txt": "A", "docs/b.txt": "B"})
    assert begin_guard(used, statement).objection()

    withdraw("docs/b.txt")
    _, used = start_with({"docs/a.txt": "A"})

    assert not begin_guard(used, statement).objection()
    assert begin_guard(used, statement, later_statement).objection()
    assert not has_unstated([statement], read_withdrawn(STATE), PEER)
    assert has_unstated([STATEMENT], read_withdrawn(STATE), PEER)


def test_answer_to_one_withdrawal_does_not_pass_for_a_later_one_that_a_backup_has_lost() -> None:
    start_with({"docs/a.txt": "A", "docs/b.txt": "B"})
    withdraw("docs/b.txt")
    stop_using(WithdrawnData.acknowledging(STATEMENT, at=0.0), [STATE])
    later_statement = replace(STATEMENT, id="cd" * 32, stopped=(PEER,))

    _, used = start_with({"docs/a.txt": "A", "docs/c.txt": "C"})
    assert begin_guard(used, STATEMENT, later_statement).objection()

    withdraw("docs/c.txt")
    _, used = start_with({"docs/a.txt": "A"})
    assert not begin_guard(used, STATEMENT, later_statement).objection()


def test_empty_files_are_no_copies_of_each_other() -> None:
    start_with({"manuals/m.txt": "M", "manuals/empty.txt": ""})
    start_with({"manuals/m.txt": "M", "manuals/empty.txt": "", "letters/a.txt": "A", "letters/empty.txt": ""})

    assert affected_sessions(withdraw("letters")) == [False, True]


def test_file_is_not_confused_with_one_of_that_name_in_the_current_folder() -> None:
    start_with({"docs/a.txt": "A", "docs/b.txt": "B"})
    (DATA / "docs/b.txt").write_text("edited since")
    Path("docs").mkdir()
    Path("docs/b.txt").write_text("A")

    withdraw("docs/b.txt")

    assert trained_files({"docs/a.txt": "A", "docs/moved.txt": "edited since"}) == ["docs/a.txt"]


def test_data_set_for_evaluation_is_withdrawn_from_a_job_by_name() -> None:
    DATA.mkdir()
    tables = TABLE.format(name="docs") + TABLE.format(name="exam").replace("shared-base", "evaluation")
    (DATA / "policy.toml").write_text(f"version = 2\n{tables}")
    text = JobText(PeerOptions(state=STATE, data=DATA, cluster=Path("cluster")))
    settings = (NodeConfig(join=(), state=str(STATE)), TrainerLaunch(data_files=TrainerData(trained=()), data=DATA))
    node, _ = text.add_to(*settings, Mock(Screen))
    record_session(node.data, policy=node.policy)

    data = withdraw("exam")

    assert data.sources == ("exam",)
    assert affected_sessions(data) == [False]
    with pytest.raises(PolicyError, match="'exam' is withdrawn"):
        WithdrawalGuard(node, lambda: RULES).check_unread_text()


def test_node_of_an_own_loop_ends_and_takes_no_single_file() -> None:
    _, (read_data,) = start_with({"docs/a.txt": "A"})
    unread = (replace(read_data, digest=""),)
    record_session(unread)
    guard = make_guard(unread)

    with pytest.raises(UsageError, match="reads its text by itself"):
        withdraw("docs/a.txt")
    withdraw("docs")
    with pytest.raises(PolicyError, match="is withdrawn"):
        asyncio.run(guard.end_on_withdrawal())


def test_gateway_refuses_only_jobs_from_before_the_withdrawal() -> None:
    start_with({"docs/a.txt": "A"})
    cluster = Path("cluster")
    (cluster / "jobs/old").mkdir(parents=True)
    withdraw("docs")

    with pytest.raises(StateError, match="Stop the job"):
        refuse_earlier_jobs(STATE, cluster)
    shutil.rmtree(cluster / "jobs")
    refuse_earlier_jobs(STATE, cluster)
    (cluster / "jobs/new").mkdir(parents=True)
    refuse_earlier_jobs(STATE, cluster)
