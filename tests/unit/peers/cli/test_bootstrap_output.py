"""Tests that `tapestry bootstrap` prints a few lines with the invite last, and the rest only with `--verbose`."""

from dataclasses import replace
from pathlib import Path

import pytest

from bootstrap.listening import ListeningReport
from peers.cli.bootstrap.announcer import InviteAnnouncer
from peers.cli.bootstrap.log import ServerLog
from swarm import events
from swarm.net.addresses import AddressScope
from swarm.net.invite import Invite, encode
from swarm.net.offered import OfferedAddresses
from tests.simulation import peer_identity

SERVER = peer_identity(0).peer_id
ADDRESS = f"/ip4/127.0.0.1/tcp/31337/p2p/{SERVER}"
RUN_ID = "a" * 64
OFFERED = OfferedAddresses((ADDRESS,), AddressScope.WORLD)
LISTENING = ListeningReport(run_id=RUN_ID, offered=OFFERED, serves_state_0=True, is_witness=False)
ROUND = events.RoundCommitted(
    round=1, attempt=1, peers=(SERVER,), contributors=(SERVER,), voters=1, state_digest="b" * 64, seconds=1.0
)


@pytest.fixture
def announcer(tmp_path: Path) -> InviteAnnouncer:
    return InviteAnnouncer(
        run_name="poems",
        state=tmp_path,
        listen="/ip4/0.0.0.0/tcp/31337",
        corpora=[],
        has_frozen=False,
        has_own_model=False,
        is_peer=True,
        is_second_server=False,
        was_draft=False,
        stays=True,
        is_verbose=False,
        as_json=False,
        sink=print,
    )


@pytest.mark.parametrize(("is_typed", "is_verbose"), [(True, False), (True, True), (False, False)])
def test_address_is_first_and_the_invite_last(
    announcer: InviteAnnouncer,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    is_typed: bool,
    is_verbose: bool,
) -> None:
    monkeypatch.setattr("peers.cli.bootstrap.announcer.is_interactive", lambda: is_typed)
    has_all_lines = is_verbose or not is_typed  # Scripts read the lines of earlier releases.

    replace(announcer, is_verbose=is_verbose).announce(LISTENING)

    output = capsys.readouterr().out
    lines = output.splitlines()
    assert lines[0] == ADDRESS
    assert lines[-1] == f"tapestry join {encode(Invite(RUN_ID, (ADDRESS,)))}"
    assert len(lines) == (7 if has_all_lines else 5)
    assert (RUN_ID in output) == has_all_lines
    assert ("a second server" in output) == has_all_lines


def test_server_that_will_exit_at_the_finish_says_so(
    announcer: InviteAnnouncer, capsys: pytest.CaptureFixture[str]
) -> None:
    replace(announcer, stays=False).announce(LISTENING)

    assert "it exits at the run's finish; with --stay" in capsys.readouterr().out


@pytest.mark.parametrize("is_verbose", [False, True])
def test_rounds_are_logged_only_if_verbose_and_warnings_always(
    capsys: pytest.CaptureFixture[str], is_verbose: bool
) -> None:
    log = ServerLog(SERVER, is_verbose=is_verbose)

    log.see(ROUND)
    log.see(events.LossJumped(good_round=1, good_loss=2.0, round=2, loss=9.0))

    output = capsys.readouterr().err
    assert ("round 1 committed" in output) == is_verbose
    assert "held-out loss" in output


def test_lone_voter_is_warned_once_training_has_begun(capsys: pytest.CaptureFixture[str]) -> None:
    log = ServerLog(SERVER, is_verbose=False)

    log.see(events.VotersChanged(round=1, voters=(SERVER,)))
    assert capsys.readouterr().err == ""

    log.see(ROUND)
    log.see(ROUND)
    assert capsys.readouterr().err.count("only one peer votes, this machine") == 1
