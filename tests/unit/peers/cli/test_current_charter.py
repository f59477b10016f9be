"""Tests that `tapestry charter show` and `charter amend` use the rules in force when they get no `--documents`."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from swarm.chain.run import Run
from swarm.charter import epochs, files
from swarm.charter.signing import SignedCharter
from swarm.errors import NetworkError
from tests.governing import change_charter, make_amendment
from tests.simulation import MEMBER_KEYS
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_command, run_for_json
from tests.unit.peers.cli.local_folders import LocalFolders

CHARTER = "run/charter.toml"
RATE = 0.0123
DRAFT = ("charter", "amend", "new", "change.json", "--charter", CHARTER, "--to", "edited.toml", "--reason", "slower")


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalFolders:
    """A run of which this machine has only the founding charter."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    run = LocalFolders("tides")
    run.write_charter(Path("run"))
    return run


@pytest.fixture
def amendment(run: LocalFolders) -> bytes:
    return make_amendment(run.rules, MEMBER_KEYS[:3], training={"inner_lr": RATE})


@pytest.fixture(autouse=True)
def fetch_run(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Stands in for the run's nodes, which do not answer at first."""
    fetch = AsyncMock(side_effect=NetworkError("nobody answers"))
    monkeypatch.setattr("peers.running.visiting.fetch_run", fetch)
    return fetch


def edit_shown_charter(*options: str) -> str:
    """Write edited.toml as the manual says, and return what `charter show` has told the user."""
    shown = run_command("charter", "show", CHARTER, "--toml", *options)
    edited = change_charter(files.decode_toml(shown.stdout).charter, run={"contact": "Ada"})
    files.write(Path("edited.toml"), SignedCharter(charter=edited))
    return shown.stderr


def test_draft_follows_the_amendments_at_the_run(run: LocalFolders, amendment: bytes, fetch_run: AsyncMock) -> None:
    run.write_state(Path("run/peer"))
    fetch_run.side_effect = [Run(run.rules.charter).under(epochs.apply_document(run.rules, amendment))] * 2

    assert "using the charter of amendment 1" in edit_shown_charter()
    assert files.read(Path("edited.toml")).charter.training.inner_lr == RATE
    assert run_for_json(*DRAFT)["epoch"] == 2


def test_offline_machine_drafts_signs_and_verifies_by_its_state_folder(run: LocalFolders, amendment: bytes) -> None:
    run.write_state(Path("run/peer"))
    run.write_document(Path("run/peer"), amendment)

    assert "the run does not answer, so this is the charter of amendment 1" in edit_shown_charter()
    assert "back to the founding charter" not in run_command(*DRAFT).stderr
    for number, key in enumerate(MEMBER_KEYS[:3]):
        key.save(Path(f"{number}.key"))
        run_command("charter", "amend", "sign", "change.json", "--charter", CHARTER, "--identity", f"{number}.key")
    assert run_for_json("charter", "amend", "verify", "change.json", "--charter", CHARTER)["epoch"] == 2


def test_machine_that_cannot_ask_the_run_warns(run: LocalFolders) -> None:
    assert "this is the founding charter. If the run has been amended since, add --invite" in edit_shown_charter()
    assert "this is the founding charter" in run_command(*DRAFT).stderr


def test_typed_invite_must_answer_and_lead_to_the_charters_run(run: LocalFolders) -> None:
    show = ("charter", "show", CHARTER, "--toml", "--invite")

    assert "nobody answers" in expect_refusal(*show, run.invite)
    assert "not to run" in expect_usage_error(*show, LocalFolders("winds").invite)
    assert "either" in expect_usage_error(*show, run.invite, "--documents", "run")


def test_edited_copy_of_the_founding_charter_gets_a_warning(run: LocalFolders, amendment: bytes) -> None:
    edit_shown_charter()
    run.write_document(Path("run"), amendment)

    assert "this takes training.inner_lr back to the founding charter" in run_command(*DRAFT).stderr


def test_past_amendment_still_verifies_and_its_rival_gets_a_warning(run: LocalFolders, amendment: bytes) -> None:
    run.write_document(Path("run"), amendment)
    Path("adopted.json").write_bytes(amendment)
    Path("rival.json").write_bytes(make_amendment(run.rules, MEMBER_KEYS[:3], training={"inner_lr": 2 * RATE}))
    verify = ("charter", "amend", "verify", "--charter", CHARTER)

    assert run_command(*verify, "adopted.json").stderr == ""
    assert "it will refuse this one" in run_command(*verify, "rival.json").stderr


def test_table_is_amended_and_scripts_keep_the_founding_charter(run: LocalFolders, amendment: bytes) -> None:
    run.write_document(Path("run"), amendment)

    assert run_command("charter", "show", CHARTER).stdout.startswith("epoch 1 ")
    assert run_for_json("charter", "show", CHARTER)["valid"]
    assert "has been amended" in run_command("charter", "show", CHARTER, "--json").stderr
