"""How a peer's processes start: Python files in the current folder never run as part of them."""

import re
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import NodeProcess
from tests.long import LONG
from tests.paths import ROOT

SOMEBODY = Identity.generate().peer_id
_AS_A_MODULE = re.compile(r'sys\.executable,\s*(.*?)"-m"')


def test_a_script_beside_the_data_is_not_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Data sets come with scripts whose names Python's own modules have."""
    (tmp_path / "tokenize.py").write_text("open('was run', 'w').close()\nraise SystemExit(7)\n")
    monkeypatch.chdir(tmp_path)
    with NodeProcess(NodeConfig(join=("nowhere",), state=str(tmp_path / "state"))) as node:
        code, cause = node.outcome()
    assert code == 2
    assert "'nowhere' is not a multiaddr" in cause
    assert not (tmp_path / "was run").exists()


@LONG
def test_a_node_outlives_the_thread_that_asked_for_it(tmp_path: Path) -> None:
    """The kernel signals child processes when the thread that started them ends, not only when its process does."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        settings = NodeConfig(join=(f"/ip4/127.0.0.1/tcp/{port}/p2p/{SOMEBODY}",), state=str(tmp_path / "state"))
        with ThreadPoolExecutor(1) as helper:
            node = helper.submit(_started, settings).result()
        with node:
            assert node.next_event(1.0) is None, "it waits for an answer"
            assert node.exit_code is None


def _started(settings: NodeConfig) -> NodeProcess:
    """A node that has sent a message. By then it has asked the kernel to be killed together with its parent."""
    node = NodeProcess(settings)
    assert node.next_event(60.0) is not None
    return node


def test_every_module_is_started_without_the_working_folder_on_its_path() -> None:
    started = [
        options
        for package in ("swarm", "peers", "bootstrap", "benchmarks")
        for file in (ROOT / package).rglob("*.py")
        for options in _AS_A_MODULE.findall(file.read_text())
    ]
    assert len(started) >= 5
    assert set(started) == {'"-P", '}
