"""Tests `tapestry admit`, with which a member admits a waiting peer without sending it any file."""

import re
from pathlib import Path

from swarm import events
from swarm.identity.key import Identity
from swarm.net.invite import Invite, encode
from tests.processes.commands import STAND_IN_TRAINER, Peer, run_as_process, wait_for
from tests.processes.conftest import LOOPBACK, Fleet
from tests.processes.credentials import write_labelled_text


def test_member_admits_a_waiting_peer(shared_fleet: Fleet, tmp_path: Path) -> None:
    fleet = shared_fleet
    for name in ("ada", "bo"):
        fleet.start(name)
    fleet["ada"].wait_for_round(1)
    credentials = fleet.credentials
    invite = encode(Invite(credentials.run_id, (fleet.bootstrap.start(),)))
    key = tmp_path / "ada.key"
    other = tmp_path / "other.key"
    credentials.members["ada"].save(key)
    Identity.generate().save(other)
    data = write_labelled_text(tmp_path / "data", "newcomer")
    newcomer = Peer(
        tmp_path / "state", invite, "--data", data, "--listen", LOOPBACK, *STAND_IN_TRAINER, subcommand="join"
    )
    try:
        wait_for("the line for a member", lambda: "waiting until a member" in newcomer.stdout)
        (line,) = re.findall(r"tapestry (admit .*)", newcomer.stdout)
        argv = line.replace("COUNTRY", "Germany").split()
        for_nobody = [Identity.generate().peer_id if word.startswith("12D3") else word for word in argv]
        for typed, cause in (
            ([str(key) if word == "KEY" else word for word in for_nobody], "waits for this run"),
            ([str(other) if word == "KEY" else word for word in argv], "is not the key of a member"),
        ):
            refused = run_as_process(*typed)
            assert refused.returncode == 1
            assert cause in refused.stderr
            assert refused.stderr.count("\n") == 1
        assert newcomer.events_of(events.NodeStarted) == []
        admitted = run_as_process(*(key if word == "KEY" else word for word in argv))
        assert admitted.returncode == 0, admitted.stderr
        assert "DE (Germany)" in admitted.stdout, admitted.stderr
        counted = newcomer.wait_for(events.RoundCommitted, lambda event: newcomer.id in event.contributors)
        assert counted
        assert newcomer.events_of(events.NodeStarted)[0].member == "ada"
    finally:
        newcomer.kill()
