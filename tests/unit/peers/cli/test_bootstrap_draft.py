"""Tests what `tapestry bootstrap` does with its options before it serves a consortium's draft."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from peers.cli.bootstrap import server
from swarm.charter import files
from swarm.charter.signing import SignedCharter
from swarm.governance.draft import Invitee, save_invitees
from tests.charters import FOUR_MEMBERS, founded_charter
from tests.unit.peers.cli.invoking import expect_usage_error, run_command


@pytest.fixture(autouse=True)
def serve_draft(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the serving of the draft by an immediate Ctrl+C."""
    serve = Mock(side_effect=KeyboardInterrupt)
    monkeypatch.setattr(server, "serve_draft", serve)
    for name in ("open_network", "require_daemon", "keep_freed_chunks", "leave_imports_out_of_collections"):
        monkeypatch.setattr(server, name, Mock())
    return serve


def write_draft(folder: Path) -> Path:
    """Write the draft of an unmasked run, whose members are called a, b and so on."""
    path = folder / "charter.toml"
    charter = founded_charter("plain", countries=FOUR_MEMBERS)
    files.write(path, SignedCharter(charter=charter))
    members = zip(charter.members, FOUR_MEMBERS, strict=True)
    save_invitees(path, [Invitee(name=member.name, country=country) for member, country in members])
    return path


def test_hook_is_refused_before_anybody_is_invited(tmp_path: Path, serve_draft: Mock) -> None:
    refusal = expect_usage_error("bootstrap", "--charter", write_draft(tmp_path), "--hook", "cat")

    assert "--hook is for an auxiliary peer" in refusal
    serve_draft.assert_not_called()


@pytest.mark.parametrize(("dropped", "cap_percent"), [("d", 34), ("cd", 100)])
def test_the_cap_rises_only_if_too_few_members_remain_for_it(
    dropped: str, cap_percent: int, tmp_path: Path, serve_draft: Mock
) -> None:
    command = ("bootstrap", "--charter", write_draft(tmp_path))

    run_command(*command, *(f"--without={name}" for name in dropped))
    run_command(*command)  # The members stay dropped after a restart.

    first, restarted = (call.args[0].charter for call in serve_draft.call_args_list)
    assert first.weights.cap_percent == cap_percent
    assert restarted == first
