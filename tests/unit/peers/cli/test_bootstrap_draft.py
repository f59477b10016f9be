"""Tests what `tapestry bootstrap` does with its options before it serves a consortium's draft."""

from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from peers.cli.bootstrap import server
from swarm.charter import files
from swarm.charter.signing import SignedCharter
from swarm.governance.draft import Invitee, save_invitees
from tests.charters import FOUR_MEMBERS, founded_charter
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_command


@pytest.fixture(autouse=True)
def serve_draft(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the serving of the draft by an immediate Ctrl+C."""
    serve = Mock(side_effect=KeyboardInterrupt)
    monkeypatch.setattr(server, "serve_draft", serve)
    for name in ("open_network", "require_daemon", "keep_freed_chunks", "leave_imports_out_of_collections"):
        monkeypatch.setattr(server, name, Mock())
    return serve


def write_draft(folder: Path, countries: Sequence[str] = FOUR_MEMBERS) -> Path:
    """Write the draft of an unmasked run, whose members are called a, b and so on."""
    path = folder / "charter.toml"
    charter = founded_charter("plain", countries=countries)
    files.write(path, SignedCharter(charter=charter))
    members = zip(charter.members, countries, strict=True)
    save_invitees(path, [Invitee(name=member.name, country=country) for member, country in members])
    return path


def test_hook_is_refused_before_anybody_is_invited(tmp_path: Path, serve_draft: Mock) -> None:
    refusal = expect_usage_error("bootstrap", "--charter", write_draft(tmp_path), "--hook", "cat")

    assert "--hook is for an auxiliary peer" in refusal
    serve_draft.assert_not_called()


def test_cap_rises_once_too_few_members_remain(tmp_path: Path, serve_draft: Mock) -> None:
    path = write_draft(tmp_path)

    run_command("bootstrap", "--charter", path, "--without=d")
    assert serve_draft.call_args.args[0].charter.weights.cap_percent == 34

    assert "rises from 34 % to 100 %" in run_command("bootstrap", "--charter", path, "--without=c").stderr

    run_command("bootstrap", "--charter", path)
    charter = serve_draft.call_args.args[0].charter
    assert [member.name for member in charter.members] == ["a", "b"]
    assert charter.weights.cap_percent == 100


@pytest.mark.parametrize("dropped", ["abde", "abcde"], ids=["small regions", "one member"])
def test_refused_removal_leaves_the_draft_unchanged(tmp_path: Path, dropped: str) -> None:
    path = write_draft(tmp_path, ("DE",) * 3 + ("FR",) * 3)
    before = path.read_bytes()

    assert "Keep all members" in expect_refusal("bootstrap", "--charter", path, *(f"--without={n}" for n in dropped))
    assert path.read_bytes() == before
