"""The process that talks to metrics services: it can only ask its node for a ledger entry, send a note, or exit."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import blake3
import pytest

from swarm import events
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.identity.key import Identity
from swarm.node.lifecycle import sandbox
from swarm.node.lifecycle.config import NodeConfig, Service
from swarm.node.sinks import services
from swarm.node.sinks.services import Services
from swarm.sandbox import landlock
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from tests.lab.ecosystem.stand_in import StandIn
from tests.long import LONG
from tests.paths import ROOT
from tests.processes.commands import is_alive
from tests.unit.chain.samples import small_charter

LIMIT_S = 30.0
KEY = "a-key-nobody-may-see"
PEER = Identity.generate().peer_id
ENDED = "no more figures for metrics services: their process has ended"


@pytest.fixture
def stand_in() -> Iterator[StandIn]:
    with StandIn() as server:
        yield server


class Node:
    """The part of a node that has to do with metrics services, and what it says."""

    def __init__(self, address: str, folder: Path, ledger: Ledger, named: str | None = None) -> None:
        self.said: list[str] = []
        services = (Service(kind="wandb", project="loom", address=address),)
        self.services = Services(NodeConfig(join=(), state=str(folder), services=services), ledger, self.said.append)
        policy = ActivePolicy("ff" * 32, Restrictions(label=Label.OPEN), frozenset({named or address}))
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=1, policy=policy)
        self.services.open(gate, Run(small_charter()), PEER, "eu")

    def commit(self, number: int) -> None:
        self.services.see(
            events.RoundCommitted(
                round=number, attempt=1, peers=("a",), contributors=("a",), voters=1, state_digest="d", seconds=0.5
            )
        )


async def until(is_so: Callable[[], bool]) -> None:
    async with asyncio.timeout(LIMIT_S):
        while not is_so():  # noqa: ASYNC110 - other processes set no event
            await asyncio.sleep(0.01)


def play(node: Callable[[], Node], story: Callable[[Node], Awaitable[None]]) -> Node:
    """Run a scenario with a node, and then close its services."""

    async def run() -> Node:
        made = node()
        try:
            await story(made)
        finally:
            await made.services.close()
        return made

    return asyncio.run(run())


@LONG
def test_metrics_arrive_and_are_recorded_in_the_ledger(
    stand_in: StandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_API_KEY", KEY)

    async def story(node: Node) -> None:
        assert "WANDB_API_KEY" not in os.environ, "other children of the node do not get it"
        for number in (1, 2):
            node.commit(number)
            await until(lambda: len(stand_in.history()) == number)  # noqa: B023 - awaited at once

    path = tmp_path / "ledger.jsonl"
    with Ledger(path, lambda: 0.0) as ledger:
        node = play(lambda: Node(stand_in.address, tmp_path, ledger), story)
    assert [line["round"] for line in stand_in.history()] == [1, 2]
    assert stand_in.received[-1].json["complete"]
    assert all(each.headers["Authorization"].startswith("Basic ") for each in stand_in.received)
    entries = [json.loads(line) for line in path.read_text().splitlines()]
    expected = [(blake3.blake3(each.on_record).hexdigest(), len(each.on_record)) for each in stand_in.received]
    assert [(entry["digest"], entry["bytes"]) for entry in entries] == expected
    permit = f"figures/{stand_in.address}"
    assert {(entry["peer"], entry["kind"], entry["permit"]) for entry in entries} == {
        (stand_in.address, Kind.FIGURES, permit)
    }
    assert KEY not in path.read_text()
    assert node.said == []


@LONG
def test_a_request_waits_for_its_ledger_line(stand_in: StandIn, tmp_path: Path) -> None:
    arrived: list[int] = []

    class Slow(Ledger):
        def record_digest(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
            time.sleep(0.2)
            arrived.append(len(stand_in.received))

    async def story(node: Node) -> None:
        node.commit(1)
        await until(lambda: len(stand_in.received) == 2)

    play(lambda: Node(stand_in.address, tmp_path, Slow(None, lambda: 0.0)), story)
    assert arrived == [0, 1, 2]


def test_a_ledger_that_cannot_be_written_stops_the_request(stand_in: StandIn, tmp_path: Path) -> None:
    class Full(Ledger):
        def record_digest(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
            raise StateError("the disk is full")

    async def story(node: Node) -> None:
        node.commit(1)
        await until(lambda: bool(node.said))

    node = play(lambda: Node(stand_in.address, tmp_path, Full(None, lambda: 0.0)), story)
    assert not stand_in.received
    assert node.said == [f"figures for wandb at {stand_in.address} wait: the ledger does not take the request"]


def test_no_process_is_started_without_a_permit(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        assert node.services.process is None
        node.commit(1)

    there = "https://metrics.example"
    node = play(lambda: Node(there, tmp_path, Ledger(None, lambda: 0.0), named="https://other.example"), story)
    assert len(node.said) == 1
    assert there in node.said[0]


def test_rounds_continue_with_one_note_after_the_process_dies(stand_in: StandIn, tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        assert node.services.process is not None
        os.kill(node.services.process.pid, signal.SIGKILL)
        for number in range(3):
            node.commit(number)
            await asyncio.sleep(0.05)
        await until(lambda: bool(node.said))

    assert play(lambda: Node(stand_in.address, tmp_path, Ledger(None, lambda: 0.0)), story).said == [ENDED]


_IMPOSTOR = """#!{python}
import socket, time
node = socket.socket(fileno=0)
node.sendall(b'''{message}
''')
if {asks}:
    node.sendall(b'{{"t":"Say","text":"' + node.recv(100).strip().replace(b'"', b"'") + b'"}}\\n')
time.sleep(60)
"""


@LONG
@pytest.mark.parametrize(
    ("message", "said"),
    [
        ("no message", [ENDED]),
        ('{"t":"Say","text":"' + "x" * 5000 + '"}', [ENDED]),
        (
            '{"t":"Ask","address":"https://elsewhere.example","size":9,"digest":"' + "0" * 64 + '"}',
            ["{'t':'Answer','may_go':false}"],
        ),
    ],
    ids=["no message", "a long one", "another address"],
)
def test_unexpected_messages_of_the_process_are_reported_and_not_recorded(
    message: str, said: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "impostor"
    program.write_text(_IMPOSTOR.format(python=sys.executable, message=message, asks="Ask" in message))
    program.chmod(0o700)
    monkeypatch.setattr(services.sys, "executable", str(program))
    ledger = Ledger(None, lambda: 0.0)
    node = play(lambda: Node("https://metrics.example", tmp_path, ledger), lambda node: until(lambda: bool(node.said)))
    assert node.said == said
    assert not ledger.totals


_TRY = """
import socket, ssl, subprocess, sys
from swarm.node.sinks.process import confine
state, *readable = sys.argv[1:]
confine(readable)
def came_of(action):
    try:
        action()
    except OSError as error:
        return type(error).__name__
    return "done"
print(came_of(lambda: open(state + "/identity.key").close()))
print(came_of(lambda: __import__("os").listdir(state)))
print(came_of(lambda: open(state + "/new", "w").close()))
print(came_of(lambda: subprocess.run(["true"])))
print(came_of(lambda: socket.getaddrinfo("localhost", 80)))
print(came_of(ssl.create_default_context))
print(came_of(lambda: open("/etc/resolv.conf").close()))
print(came_of(lambda: __import__("wave")))
"""


@LONG
@pytest.mark.parametrize("identity", [None, "/etc/tapestry/spring.key"])
@pytest.mark.skipif(landlock.abi() < landlock.MIN_ABI, reason="this kernel has no Landlock")
def test_process_cannot_open_the_files_of_its_node(tmp_path: Path, identity: str | None) -> None:
    (tmp_path / "identity.key").write_text("key")
    readable = sandbox.readable_to_sinks(NodeConfig(join=(), state=str(tmp_path), identity=identity))
    assert not any(Path(identity or tmp_path).is_relative_to(place) for place in readable)
    done = subprocess.run(
        [sys.executable, "-c", _TRY, str(tmp_path), *readable], capture_output=True, text=True, check=True, cwd="/"
    )
    assert done.stdout.split() == ["PermissionError"] * 4 + ["done"] * 4


_NODE = """
import asyncio, sys
from pathlib import Path
from swarm.sovereignty.ledger import Ledger
from tests.unit.node.sinks.test_metrics_process import Node
async def run():
    node = Node("https://metrics.example", Path(sys.argv[1]), Ledger(None, lambda: 0.0))
    print(node.services.process.pid, flush=True)
    await asyncio.sleep(60)
asyncio.run(run())
"""


@LONG
def test_the_process_ends_when_its_node_is_killed(tmp_path: Path) -> None:
    root = ROOT
    with subprocess.Popen([sys.executable, "-c", _NODE, str(tmp_path)], stdout=subprocess.PIPE, cwd=root) as node:
        assert node.stdout is not None
        pid = int(node.stdout.readline())
        time.sleep(1.0)
        assert is_alive(pid)
        node.kill()
    asyncio.run(until(lambda: not is_alive(pid)))
