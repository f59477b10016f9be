"""A real voter on a machine that suspends and resumes. logind and the desktop are mocks."""

import signal
from contextlib import ExitStack
from pathlib import Path

from swarm import events
from tests.mock_bus import KDE, MockBus
from tests.processes.commands import STAND_IN_TRAINER, Peer, descendants, is_alive, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap, Fleet
from tests.processes.credentials import Credentials


def test_a_voter_leaves_before_a_suspend_and_returns_after_it(
    credentials: Credentials, bootstrap: Bootstrap, tmp_path: Path, short_folder: Path
) -> None:
    fleet = Fleet(credentials, bootstrap, tmp_path, stand_ins=("ada", "bo"))
    with ExitStack() as stack:
        stack.callback(fleet.end)
        mock = stack.enter_context(MockBus(short_folder))
        mock.owners[KDE] = ":1.2"
        argv = (*credentials.of("cy").options(), "--join", bootstrap.start(), "--listen", LOOPBACK, *STAND_IN_TRAINER)
        peer = fleet.peers["cy"] = Peer(tmp_path / "cy", *argv, environment=mock.environment)
        fleet.start_all()
        assert len(mock.inhibitors) == len(mock.locks) == 1
        processes = descendants(peer.pid)

        mock.prepare_for("Sleep", begins=True)
        wait_for("the rest", lambda: "resting while this machine sleeps" in peer.stdout)
        wait_for("the end of the trainer and the node", lambda: not any(map(is_alive, processes)))
        wait_for("the release of lock and inhibitor", lambda: not mock.locks and not mock.inhibitors)
        assert "other peers vote from now on" in peer.stdout
        fleet.wait_for_rounds_without_cy()

        mock.prepare_for("Sleep", begins=False)
        wait_for("a counted round after the resume", lambda: len(peer.events_of(events.FirstCounted)) == 2)
        assert len(mock.inhibitors) == len(mock.locks) == 1

        peer.end(signal.SIGKILL)
        wait_for("a killed peer to hold nothing", lambda: not mock.locks and not mock.inhibitors)
