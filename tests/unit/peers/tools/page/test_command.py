"""Tests `tapestry page`, which writes a run's public web page, on the folder of a charter.

tests/processes/test_found.py tests the command with real peers, and with an invite in place of the folder.
"""

import json
from pathlib import Path

import pytest

from peers.running.state_folders import bootstrap_folder
from swarm.charter import files
from swarm.charter.needs import with_needs
from swarm.charter.signing import SignedCharter, run_id, sign_charter
from swarm.net.invite import Invite, encode
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, INVITE_NAME, OPENING_KEY_NAME
from swarm.storage.store import DiskStore
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.processes.commands import run_in_process, run_json
from tests.simulation import MEMBER_KEYS

WRONG_USAGE = 2
OPEN_CHARTER = with_timed_rounds(legacy_charter(1))
CHARTER = with_needs(change_charter(OPEN_CHARTER, admission={"volunteers": "train"}))


@pytest.fixture
def run_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a charter, whose bootstrap node has not started yet."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    folder = tmp_path / "run"
    folder.mkdir()
    files.write(folder / "charter.toml", sign_charter(SignedCharter(charter=CHARTER), MEMBER_KEYS[0]))
    return folder


def read_published_invite(page_folder: Path) -> str | None:
    return json.loads((page_folder / "page.json").read_text())["invite"]


def test_a_run_that_has_not_begun_gets_a_page_without_an_invite(run_folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "www/run"

    report = run_json("page", run_folder, "--out", out)

    assert report["round"] == 0
    assert "--invite" in report["warnings"][0]
    assert read_published_invite(out) is None
    assert {path.name for path in out.iterdir()} == {"index.html", "credit.html", "page.json", "credit.json"}


def test_the_page_gets_the_invite_of_the_bootstrap_node_unless_one_is_typed(
    run_folder: Path, unreachable_address: str, tmp_path: Path
) -> None:
    out = tmp_path / "www/run"
    run_json("page", run_folder, "--out", out)
    nodes_invite = encode(Invite(run_id(CHARTER), (unreachable_address,)))
    bootstrap_folder(CHARTER).mkdir(parents=True)
    (bootstrap_folder(CHARTER) / "lock").touch()
    (bootstrap_folder(CHARTER) / INVITE_NAME).write_text(nodes_invite)

    assert not run_json("page", run_folder, "--out", out)["warnings"]
    assert read_published_invite(out) == nodes_invite

    other_invite = encode(Invite(run_id(CHARTER), (unreachable_address, unreachable_address)))
    run_json("page", run_folder, "--out", out, "--invite", other_invite)
    assert read_published_invite(out) == other_invite


def test_the_page_of_a_run_in_which_strangers_can_vote_comes_with_a_warning(run_folder: Path, tmp_path: Path) -> None:
    files.write(run_folder / "charter.toml", sign_charter(SignedCharter(charter=OPEN_CHARTER), MEMBER_KEYS[0]))

    report = run_json("page", run_folder, "--out", tmp_path / "out")

    (warning,) = (warning for warning in report["warnings"] if "can become a voter" in warning)
    assert "--public" in warning
    assert (tmp_path / "out/index.html").exists()


def expect_usage_error(*arguments: object) -> str:
    result = run_in_process("page", *arguments)
    assert result.returncode == WRONG_USAGE, result.stderr
    return result.stderr


def test_a_missing_or_malformed_destination_is_refused(run_folder: Path) -> None:
    assert "say where the page goes" in expect_usage_error(run_folder)
    assert "neither a port" in expect_usage_error(run_folder, "--serve", "web")
    assert "nor of the form" in expect_usage_error(run_folder, "--serve", "http://127.0.0.1:0")


def test_other_files_are_never_overwritten(run_folder: Path, tmp_path: Path) -> None:
    website = tmp_path / "website"
    website.mkdir()
    (website / "index.html").write_text("my site")
    blog = tmp_path / "blog"
    blog.mkdir()
    (blog / "page.json").write_text("{}")

    assert "is no page of a run" in expect_usage_error(run_folder, "--out", website)
    assert "is a file" in expect_usage_error(run_folder, "--out", website / "index.html")
    assert "would be overwritten" in expect_usage_error(run_folder, "--out", blog)
    assert (website / "index.html").read_text() == "my site"


def test_the_pages_own_state_needs_a_folder_of_its_own(run_folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    file = tmp_path / "page.json"
    file.write_text("{}")

    assert "an empty folder of its own" in expect_usage_error(run_folder, "--out", out, "--state", run_folder)
    assert "is a file: give the page" in expect_usage_error(run_folder, "--out", out, "--state", file)


def test_a_folder_without_a_charter_and_another_runs_invite_are_refused(
    run_folder: Path, unreachable_address: str, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    other_runs_invite = encode(Invite("ab" * 32, (unreachable_address,)))

    assert "neither a folder with a charter.toml nor an invite" in expect_usage_error(tmp_path, "--out", out)
    assert "leads to another run" in expect_usage_error(run_folder, "--out", out, "--invite", other_runs_invite)


def test_a_begun_run_without_its_bootstrap_nodes_state_is_reported(run_folder: Path, tmp_path: Path) -> None:
    # A founder's folder has this key, and until the run begins also a second one, which is missing here.
    (run_folder / BOOTSTRAP_KEY_NAME).touch()

    assert "this run has begun" in run_in_process("page", run_folder, "--out", tmp_path / "out").stderr


def test_away_from_the_server_the_page_does_not_claim_that_the_run_has_not_begun(
    run_folder: Path, tmp_path: Path
) -> None:
    # The server deletes the opening key only from its own copy of the founder's folder.
    (run_folder / BOOTSTRAP_KEY_NAME).touch()
    (run_folder / OPENING_KEY_NAME).touch()
    out = tmp_path / "out"

    report = run_json("page", run_folder, "--out", out)

    assert report["may_be_behind"]
    assert "further than round 0" in report["warnings"][-1]
    assert "State unknown" in (out / "index.html").read_text()


def test_a_plain_node_without_records_does_not_show_how_far_the_run_is(run_folder: Path, tmp_path: Path) -> None:
    DiskStore(bootstrap_folder(CHARTER))  # A plain node opens its store, but takes no lock.

    assert run_json("page", run_folder, "--out", tmp_path / "out")["may_be_behind"]
