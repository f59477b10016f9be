"""The child process through which a node sends metrics (called *figures*) to services such as W&B.

The process cannot open the node's files. It can only ask the node to enter a request in the ledger before that leaves,
pass on a note for the user, or exit.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import blake3
import pytest

from swarm.errors import StateError
from swarm.node.lifecycle import sandbox
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.sinks import services
from swarm.sandbox import landlock
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from tests.async_tests import in_real_time
from tests.lab.ecosystem.stand_in import StandIn
from tests.long import LONG
from tests.paths import ROOT
from tests.processes.commands import is_alive
from tests.unit.node.sinks.metrics_node import MetricsNode

API_KEY = "a-key-nobody-may-see"
PROCESS_HAS_ENDED = "no more figures for metrics services: their process has ended"


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30.0):
        while not condition():  # noqa: ASYNC110 - other processes set no event
            await asyncio.sleep(0.01)


@LONG
@in_real_time
async def test_metrics_arrive_and_are_recorded_in_the_ledger(
    service: StandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_API_KEY", API_KEY)
    ledger_path = tmp_path / "ledger.jsonl"

    with Ledger(ledger_path, clock=lambda: 0.0) as ledger:
        async with MetricsNode(service.address, tmp_path, ledger) as node:
            assert "WANDB_API_KEY" not in os.environ, "other children of the node must not inherit the key"
            node.commit_round(1)
            await wait_until(lambda: len(service.history()) == 1)
            node.commit_round(2)
            await wait_until(lambda: len(service.history()) == 2)

    assert [row["round"] for row in service.history()] == [1, 2]
    assert service.received[-1].json["complete"]
    assert node.notes == []

    ledger_text = ledger_path.read_text()
    assert API_KEY not in ledger_text
    for line, request in zip(ledger_text.splitlines(), service.received, strict=True):
        entry = json.loads(line)
        assert request.headers["Authorization"].startswith("Basic ")
        assert entry["digest"] == blake3.blake3(request.on_record).hexdigest()
        assert entry["bytes"] == len(request.on_record)
        assert entry["peer"] == service.address
        assert entry["kind"] == Kind.FIGURES
        assert entry["permit"] == f"figures/{service.address}"


@LONG
@in_real_time
async def test_a_request_waits_for_its_ledger_line(service: StandIn, tmp_path: Path) -> None:
    arrivals_at_each_entry: list[int] = []

    class SlowLedger(Ledger):
        def record_digest(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
            time.sleep(0.2)
            arrivals_at_each_entry.append(len(service.received))

    # Three requests open the run at W&B, report the round, and close the run.
    async with MetricsNode(service.address, tmp_path, SlowLedger(path=None, clock=lambda: 0.0)) as node:
        node.commit_round(1)
        await wait_until(lambda: len(service.received) == 2)

    assert arrivals_at_each_entry == [0, 1, 2]


@in_real_time
async def test_a_ledger_that_cannot_be_written_stops_the_request(service: StandIn, tmp_path: Path) -> None:
    class FullLedger(Ledger):
        def record_digest(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
            raise StateError("the disk is full")

    async with MetricsNode(service.address, tmp_path, FullLedger(path=None, clock=lambda: 0.0)) as node:
        node.commit_round(1)
        await wait_until(lambda: node.notes)

    assert not service.received
    assert node.notes == [f"figures for wandb at {service.address} wait: the ledger does not take the request"]


@in_real_time
async def test_no_process_is_started_without_a_permit(service: StandIn, tmp_path: Path) -> None:
    async with MetricsNode(service.address, tmp_path, permitted_address="https://other.example") as node:
        assert node.services.process is None
        node.commit_round(1)

    (note,) = node.notes
    assert service.address in note
    assert not service.received


@in_real_time
async def test_rounds_continue_with_one_note_after_the_process_dies(service: StandIn, tmp_path: Path) -> None:
    async with MetricsNode(service.address, tmp_path) as node:
        assert node.services.process is not None
        os.kill(node.services.process.pid, signal.SIGKILL)

        for round_number in range(3):
            node.commit_round(round_number)
            await asyncio.sleep(0.05)
        await wait_until(lambda: node.notes)

    assert node.notes == [PROCESS_HAS_ENDED]


# This replaces the metrics process. It sends the node one line, and repeats any answer to the user as a note.
IMPOSTOR_SCRIPT = """#!{python}
import json, socket, sys, time
node = socket.socket(fileno=int(sys.argv[-1]))
node.sendall({line!r}.encode() + b"\\n")
answer = node.recv(100).decode().strip()
if answer:
    node.sendall(json.dumps(dict(t="Say", text=answer)).encode() + b"\\n")
time.sleep(60)
"""
OVERLONG_NOTE = json.dumps({"t": "Say", "text": "x" * 5000})
ASK_FOR_ANOTHER_ADDRESS = json.dumps(
    {"t": "Ask", "address": "https://elsewhere.example", "size": 9, "digest": "0" * 64}
)


@LONG
@pytest.mark.parametrize(
    ("line", "expected_note"),
    [
        pytest.param("no message", PROCESS_HAS_ENDED, id="no message"),
        pytest.param(OVERLONG_NOTE, PROCESS_HAS_ENDED, id="a long one"),
        pytest.param(ASK_FOR_ANOTHER_ADDRESS, '{"t":"Answer","may_go":false}', id="another address"),
    ],
)
@in_real_time
async def test_unexpected_messages_of_the_process_are_reported_and_not_recorded(
    line: str, expected_note: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    impostor = tmp_path / "impostor"
    impostor.write_text(IMPOSTOR_SCRIPT.format(python=sys.executable, line=line))
    impostor.chmod(0o700)
    monkeypatch.setattr(services.sys, "executable", str(impostor))

    async with MetricsNode("https://metrics.example", tmp_path) as node:
        await wait_until(lambda: node.notes)

    assert node.notes == [expected_note]
    assert not node.ledger.totals


CONFINE_AND_TRY_ACCESSES = """
import importlib, json, os, socket, ssl, subprocess, sys
from swarm.node.sinks.process import confine

state_folder, *readable = sys.argv[1:]
confine(readable)
accesses = {
    "read the key": lambda: open(state_folder + "/identity.key").close(),
    "list the state": lambda: os.listdir(state_folder),
    "write the state": lambda: open(state_folder + "/new", "w").close(),
    "run a program": lambda: subprocess.run(["true"]),
    "resolve a name": lambda: socket.getaddrinfo("localhost", 80),
    "load certificates": ssl.create_default_context,
    "read the resolver's settings": lambda: open("/etc/resolv.conf").close(),
    "import a module": lambda: importlib.import_module("wave"),
}
outcomes = {}
for name, access in accesses.items():
    try:
        access()
        outcomes[name] = "done"
    except OSError as error:
        outcomes[name] = type(error).__name__
print(json.dumps(outcomes))
"""


@LONG
@pytest.mark.parametrize("key_path", [None, "/etc/tapestry/spring.key"], ids=["key in the state folder", "key in /etc"])
@pytest.mark.skipif(landlock.abi() < landlock.MIN_ABI, reason="this kernel has no Landlock")
def test_process_cannot_open_the_files_of_its_node(tmp_path: Path, key_path: str | None) -> None:
    (tmp_path / "identity.key").write_text("key")
    readable_paths = sandbox.readable_to_sinks(NodeConfig(join=(), state=str(tmp_path), identity=key_path))

    command = [sys.executable, "-c", CONFINE_AND_TRY_ACCESSES, str(tmp_path), *readable_paths]
    process = subprocess.run(command, capture_output=True, text=True, check=True, cwd="/")

    key_location = Path(key_path or tmp_path)
    assert not any(key_location.is_relative_to(path) for path in readable_paths)
    assert json.loads(process.stdout) == {
        "read the key": "PermissionError",
        "list the state": "PermissionError",
        "write the state": "PermissionError",
        "run a program": "PermissionError",
        "resolve a name": "done",
        "load certificates": "done",
        "read the resolver's settings": "done",
        "import a module": "done",
    }


@LONG
def test_the_process_ends_when_its_node_is_killed(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.unit.node.sinks.metrics_node", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT) as node:
        assert node.stdout is not None
        metrics_pid = int(node.stdout.readline())
        time.sleep(1.0)
        assert is_alive(metrics_pid)

        node.kill()

    asyncio.run(wait_until(lambda: not is_alive(metrics_pid)))
