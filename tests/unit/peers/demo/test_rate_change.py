"""Tests how the demo's members lower the learning rate during the run, with mocks for their commands.

The first member posts a proposal with `tapestry run set`, and others approve it with `tapestry run sign`. The command
that adds the last signature prints the round whose record carries the change.
"""

from pathlib import Path
from subprocess import TimeoutExpired
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from peers.demo.commands import Command, Commands
from peers.demo.rate_change import RateChange
from peers.demo.result import Steering

NEW_RATE = 0.003
INVITE = "the-invite"
PROPOSAL_ID = "ab12"
RUN_FOLDER = Path("run")
MEMBERS = ("eu", "asia", "sea")


class MockCommands:
    """Starts no process. Each command that it returns keeps running until the test ends it."""

    def __init__(self) -> None:
        self.started: list[Mock] = []
        self.mock = Mock(spec=Commands)
        self.mock.start.side_effect = self._start

    def _start(self, *_: object, **__: object) -> Mock:
        command = Mock(spec=Command, process=Mock(), is_running=True, has_succeeded=False)
        command.process.wait.side_effect = TimeoutExpired("tapestry", timeout=0)
        self.started.append(command)
        return command


def succeed(command: Mock, **output: object) -> None:
    """End a command as if it had printed `output` as its JSON document."""
    command.configure_mock(is_running=False, has_succeeded=True)
    command.process.wait.side_effect = None
    command.wait_for_result.return_value = output


def fail(command: Mock, cause: str) -> None:
    command.configure_mock(is_running=False, cause=cause)
    command.process.wait.side_effect = None


@pytest.fixture
def commands() -> MockCommands:
    return MockCommands()


@pytest.fixture
def log() -> list[str]:
    return []


@pytest.fixture
def change(commands: MockCommands, log: list[str]) -> RateChange:
    """A change whose `run set` is still running."""
    consortium = Mock(
        members=[SimpleNamespace(name=name) for name in MEMBERS],
        member_key=lambda member: Path(f"{member.name}.key"),
        charter_path=RUN_FOLDER / "charter.toml",
    )
    return RateChange(NEW_RATE, INVITE, consortium, commands.mock, log.append)


def test_nobody_signs_before_the_first_members_proposal_is_posted(change: RateChange, commands: MockCommands) -> None:
    change.poll()

    commands.mock.start.assert_called_once_with(
        "run", "set", INVITE, "--identity", Path("eu.key"), "--inner-lr", NEW_RATE, folder=RUN_FOLDER
    )


@pytest.mark.parametrize("signers", [["asia"], ["asia", "sea"]], ids=["one signature missing", "two missing"])
def test_as_many_other_members_as_needed_sign_the_posted_proposal_once(
    signers: list[str], change: RateChange, commands: MockCommands, log: list[str]
) -> None:
    (proposal,) = commands.started
    succeed(proposal, proposal=PROPOSAL_ID, missing_signatures=len(signers))
    commands.mock.start.reset_mock()

    change.poll()
    change.poll()

    assert commands.mock.start.call_args_list == [
        call("run", "sign", INVITE, "--identity", Path(f"{name}.key"), "--proposal", PROPOSAL_ID) for name in signers
    ]
    assert log == [f"{len(signers)} more members approve the new rate with `tapestry run sign`"]


@pytest.mark.parametrize("last_signer", ["asia", "sea"])
def test_the_round_that_carries_the_change_is_reported_whoever_signs_last(
    last_signer: str, change: RateChange, commands: MockCommands
) -> None:
    succeed(commands.started[0], proposal=PROPOSAL_ID, missing_signatures=2)
    change.poll()
    for name, approval in zip(MEMBERS[1:], commands.started[1:], strict=True):
        if name == last_signer:
            succeed(approval, in_force=True, from_round=11)
        else:
            succeed(approval, in_force=False, missing_signatures=1)

    steering = change.finish()

    typed_command = "tapestry run set INVITE --identity eu.key --inner-lr 0.003"
    assert steering == Steering(command=typed_command, inner_lr=NEW_RATE, from_round=11)


def test_no_round_is_reported_if_the_run_ends_while_a_signer_waits(change: RateChange, commands: MockCommands) -> None:
    succeed(commands.started[0], proposal=PROPOSAL_ID, missing_signatures=1)
    change.poll()

    assert change.finish().from_round is None


def test_a_failed_proposal_is_logged_and_nobody_signs_it(
    change: RateChange, commands: MockCommands, log: list[str]
) -> None:
    (proposal,) = commands.started
    fail(proposal, "no peer answers")

    change.poll()
    steering = change.finish()

    assert commands.started == [proposal]
    assert steering.from_round is None
    assert log == ["a command that changes the rate failed: no peer answers"]
