"""Tests that one `tapestry audit acknowledge` answers every statement for which a peer withholds its updates."""

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm.charter.withdrawal import Withdrawal
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.sessions import begin_session
from swarm.sovereignty.withdrawn import WithdrawnData, add_withdrawn, find_unanswered, read_withdrawn
from tests.command_line import tapestry
from tests.simulation import peer_identity
from tests.unit.peers.tools.lineage.withdrawn_run import OWNER, WithdrawnRun, sign_withdrawal

PEER = peer_identity(0).peer_id


@pytest.fixture
def state(withdrawn_run: WithdrawnRun, tmp_path: Path) -> Path:
    """The folder of a peer whose list lacks the withdrawal on record. The folder's name shows its peer's id."""
    folder = Path(shutil.copytree(withdrawn_run.retrained, tmp_path / PEER))
    with Ledger(folder / LEDGER_NAME, lambda: 0.0) as ledger:
        begin_session(folder, ledger, policy="", data=(), isolation="none", owner=OWNER, at=0.0)
    return folder


def unanswered_after_acknowledging(run: WithdrawnRun, state: Path, second: Withdrawal) -> list[Withdrawal]:
    """Give the folder a second statement, acknowledge, and return those for which its peer still waits."""
    (state / "governance" / "second.json").write_bytes(sign_withdrawal(run.run_id, second))
    tapestry("audit", "acknowledge", "--state", state)
    return find_unanswered([run.withdrawal, second], read_withdrawn(state), PEER)


def test_repeated_statement_that_names_the_peer_does_not_hide_the_first(
    withdrawn_run: WithdrawnRun, state: Path
) -> None:
    repeated = replace(withdrawn_run.withdrawal, unaffected=(PEER,))

    assert not unanswered_after_acknowledging(withdrawn_run, state, repeated)


def test_withdrawal_by_a_separate_command_stays_answered(withdrawn_run: WithdrawnRun, state: Path) -> None:
    add_withdrawn(state, WithdrawnData(id="ef" * 32, salt=b"", at=0.0, kind="dataset", name="its copy"))
    separate = replace(withdrawn_run.withdrawal, id="cd" * 32, stopped=(PEER,))

    assert not unanswered_after_acknowledging(withdrawn_run, state, separate)
