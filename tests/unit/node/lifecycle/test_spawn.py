"""How a peer's processes start: they run no Python file from the working folder, and outlive the starting thread."""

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

USAGE_ERROR_EXIT_CODE = 2
# This finds `sys.executable, ..., "-m"` in source code, and captures the options in between.
OPTIONS_BEFORE_A_MODULE = re.compile(r'sys\.executable,\s*(.*?)"-m"')


def start_node(config: NodeConfig) -> NodeProcess:
    """Start a node and wait for its first event. By then it has asked the kernel to kill it when its parent ends."""
    node = NodeProcess(config)
    assert node.next_event(60.0) is not None
    return node


def test_a_script_beside_the_data_is_not_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Data sets come with scripts that have the names of Python's own modules."""
    (tmp_path / "tokenize.py").write_text("open('was run', 'w').close()\nraise SystemExit(7)\n")
    monkeypatch.chdir(tmp_path)

    # The invalid address makes the node exit as soon as its own code runs.
    with NodeProcess(NodeConfig(join=("nowhere",), state=str(tmp_path / "state"))) as node:
        exit_code, cause = node.outcome()

    assert exit_code == USAGE_ERROR_EXIT_CODE
    assert "'nowhere' is not a multiaddr" in cause
    assert not (tmp_path / "was run").exists()


@LONG
def test_a_node_outlives_the_thread_that_asked_for_it(tmp_path: Path) -> None:
    """The kernel signals child processes when the thread that started them ends, not only when its process does."""
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        _, port = silent_server.getsockname()
        address = f"/ip4/127.0.0.1/tcp/{port}/p2p/{Identity.generate().peer_id}"
        config = NodeConfig(join=(address,), state=str(tmp_path / "state"))

        with ThreadPoolExecutor(max_workers=1) as executor:
            node = executor.submit(start_node, config).result()

        with node:
            assert node.next_event(1.0) is None, "it is still waiting for the server"
            assert node.exit_code is None


def test_every_module_is_started_without_the_working_folder_on_its_path() -> None:
    """That is what Python's option -P does."""
    options_of_each_start: list[str] = []
    for package in ("swarm", "peers", "bootstrap", "benchmarks"):
        for path in (ROOT / package).rglob("*.py"):
            options_of_each_start += OPTIONS_BEFORE_A_MODULE.findall(path.read_text())

    assert len(options_of_each_start) >= 5, "the pattern must still find the places"
    assert set(options_of_each_start) == {'"-P", '}
