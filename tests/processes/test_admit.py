"""Tests `tapestry admit`, with which a member admits a waiting peer without sending it any file."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from swarm.identity.key import Identity
from swarm.net.invite import Invite, encode
from tests.processes.commands import STAND_IN_TRAINER, arguments_of, run_in_process, wait_for
from tests.processes.conftest import Fleet
from tests.processes.credentials import Credentials, write_labelled_text
from tests.processes.starting import start_join


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> Credentials:
    return Credentials(tmp_path_factory.mktemp("credentials"), genesis=("ada",))


def assert_refused(arguments: list[str], cause: str) -> None:
    """Check that a command fails with one line that contains `cause`."""
    result = run_in_process(*arguments)
    assert result.returncode == 1
    assert cause in result.stderr
    assert result.stderr.count("\n") == 1


def test_member_admits_a_waiting_peer(shared_fleet: Fleet, cleanup: ExitStack, tmp_path: Path) -> None:
    ada = shared_fleet.start("ada")
    ada.wait_for_round(1)
    credentials = shared_fleet.credentials
    invite = encode(Invite(credentials.run_id, (shared_fleet.bootstrap.start(),)))
    member_key = tmp_path / "ada.key"
    credentials.members["ada"].save(member_key)
    stranger_key = tmp_path / "stranger.key"
    Identity.generate().save(stranger_key)

    # A peer without a passport waits, and prints the command with which a member can admit it.
    data = write_labelled_text(tmp_path / "data", "newcomer")
    newcomer = start_join(cleanup, tmp_path / "state", invite, "--data", data, *STAND_IN_TRAINER)
    wait_for("the command for a member", lambda: "waiting until a member" in newcomer.stdout)
    (admit_command,) = re.findall(r"tapestry admit .*", newcomer.stdout)

    # The command fails for a peer that is not waiting, and with the key of somebody who is no member.
    for_another_peer = re.sub(r"(?<= )12D3\w+", Identity.generate().peer_id, admit_command)  # peer ids begin with 12D3
    assert_refused(arguments_of(for_another_peer, KEY=member_key, COUNTRY="Germany"), "waits for this run")
    assert_refused(arguments_of(admit_command, KEY=stranger_key, COUNTRY="Germany"), "is not the key of a member")
    assert newcomer.events_of(events.NodeStarted) == []

    # With a member's key it succeeds, and the newcomer trains as a peer of that member.
    admitted = run_in_process(*arguments_of(admit_command, KEY=member_key, COUNTRY="Germany"))
    assert admitted.returncode == 0, admitted.stderr
    assert "DE (Germany)" in admitted.stdout, admitted.stderr
    newcomer.wait_for_own_update()
    assert newcomer.events_of(events.NodeStarted)[0].member == "ada"
