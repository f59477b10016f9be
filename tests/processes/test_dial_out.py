"""Tests real peers and commands on an installation without hivemind, which only dials out, as on Windows."""

import os
import socket
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from swarm.net.addresses import parse_join_address, port_of
from swarm.net.session.handshake import GREETING
from swarm.platform.machine import raise_open_file_limit
from tests.long import LAB
from tests.processes.commands import (
    COMMAND,
    STAND_IN_TRAINER,
    Peer,
    RunningCommand,
    assert_same_states,
    command_line,
    descendants,
    unwrap,
    wait_for,
)
from tests.processes.conftest import LOOPBACK
from tests.processes.founded_run import FoundedRun


@pytest.fixture
def without_hivemind(tmp_path: Path) -> tuple[str, ...]:
    """The command `tapestry`, in all of whose processes hivemind can be neither found nor imported."""
    site = tmp_path / "site-packages"  # The sandboxes let a folder of this name be read.
    site.mkdir()
    (site / "sitecustomize.py").write_text("import sys\nsys.modules['hivemind'] = None\n", encoding="utf-8")
    return ("env", f"PYTHONPATH={site}", *COMMAND)


@pytest.fixture
def run(cleanup: ExitStack, tmp_path: Path) -> FoundedRun:
    return FoundedRun(tmp_path, cleanup, "--sequence-length", 32, "--round-seconds", 1, "--keep-training")


def start_volunteer(cleanup: ExitStack, run: FoundedRun, name: str, command: tuple[str, ...]) -> Peer:
    options = ("--data", run.data, *STAND_IN_TRAINER)
    peer = Peer(run.folder / name, run.invite, *options, command=command, subcommand="join")
    cleanup.callback(peer.kill)
    return peer


def test_a_peer_without_hivemind_commits_rounds(
    cleanup: ExitStack, run: FoundedRun, without_hivemind: tuple[str, ...]
) -> None:
    server = run.bootstrap()
    ada = start_volunteer(cleanup, run, "ada", without_hivemind)

    ada.wait_for_own_update(after_round=1)

    assert_same_states(server, ada)
    assert not any("p2pd" in command_line(pid) for pid in descendants(ada.pid))
    assert ada.events_of(events.Reachable)[-1].relays == (server.id,)


def output_of(command: tuple[str, ...], *arguments: object, code: int = 0) -> str:
    running = RunningCommand(*arguments, command=command)
    assert running.end() == code, running.output
    return unwrap(running.output)


@LAB
def test_two_such_peers_continue_after_the_server_is_killed_and_restarted(
    cleanup: ExitStack, run: FoundedRun, without_hivemind: tuple[str, ...]
) -> None:
    server = run.bootstrap()
    peers = [start_volunteer(cleanup, run, name, without_hivemind) for name in ("ada", "bo")]
    peers.append(run.train("cy"))
    for peer in peers:
        peer.wait_for_own_update()

    server.kill()
    server = run.bootstrap()

    last_round = max(peer.round for peer in peers)
    for peer in (server, *peers):
        peer.wait_for_updates_of([trainer.id for trainer in peers], after_round=last_round + 3)
    assert_same_states(server, *peers)


@LAB
def test_visiting_commands_work_and_those_that_listen_refuse(
    run: FoundedRun, without_hivemind: tuple[str, ...]
) -> None:
    server = run.bootstrap()
    run.train("ada").wait_for_own_update()
    state = ("--state", run.folder / "refused")

    assert server.id in output_of(without_hivemind, "watch", run.invite, "--once", "--json")
    output_of(without_hivemind, "export", run.invite, "--out", run.folder / "model")
    assert (run.folder / "model/model.safetensors").exists()
    assert '"tokens"' in output_of(without_hivemind, "sample", run.invite, "The", "--max-tokens", 2, "--json")

    doctor = RunningCommand("doctor", "--join", run.invite, *state, command=without_hivemind)
    doctor.end()  # On Linux, it counts the missing library as a fault.
    assert "only dials out: it takes part" in unwrap(doctor.output)

    assert "WSL2" in output_of(without_hivemind, "bootstrap", "--charter", run.charter, *state, code=2)
    assert "--listen needs" in output_of(without_hivemind, "join", run.invite, "--listen", LOOPBACK, *state, code=2)


class Flood:
    """Keeps opening half-finished handshakes to a port on loopback from 32 addresses, including the peers' own."""

    HELD = 4000

    def __init__(self, port: int) -> None:
        self._port = port
        self.opened = 0
        self.stop = threading.Event()

    def run(self) -> None:
        beginnings = (GREETING[:7], GREETING, GREETING + os.urandom(32))
        held: deque[socket.socket] = deque()
        raise_open_file_limit(2 * self.HELD)
        while not self.stop.wait(0.001):
            source = (f"127.0.0.{1 + self.opened % 32}", 0)
            held.append(socket.create_connection(("127.0.0.1", self._port), source_address=source))
            held[-1].send(beginnings[self.opened % len(beginnings)])
            self.opened += 1
            if len(held) > self.HELD:
                held.popleft().close()
        for connection in held:
            connection.close()


@LAB
def test_a_peer_joins_and_commits_during_a_flood_of_handshakes(
    cleanup: ExitStack, run: FoundedRun, without_hivemind: tuple[str, ...]
) -> None:
    server = run.bootstrap()
    flood = Flood(port_of([parse_join_address(server.address)]))
    flooding = cleanup.enter_context(ThreadPoolExecutor(1)).submit(flood.run)
    cleanup.callback(flood.stop.set)
    wait_for("the flood", lambda: flood.opened > Flood.HELD)

    start_volunteer(cleanup, run, "ada", without_hivemind).wait_for_own_update(after_round=3)

    assert flooding.running()
    assert "Traceback" not in server.stderr
