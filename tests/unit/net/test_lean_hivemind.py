"""Processes that only use the network load no torch, and all of hivemind still works beside them."""

import subprocess
import sys

import pytest

from swarm.vector.kernels import ARE_COMPILED
from tests.long import LONG

NETWORK = (
    "swarm.node.lifecycle.process, swarm.node.lifecycle.preflight, swarm.observer.observer, bootstrap.node, "
    "peers.running.visiting, "
    "peers.tools.doctor.network"
)


def printed(*lines: str) -> str:
    done = subprocess.run([sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.skipif(not ARE_COMPILED, reason="without a compiler, the codecs compute with torch")
def test_node_scout_observer_and_bootstrap_load_no_torch() -> None:
    assert printed(f"import sys, {NETWORK}", "print('torch' in sys.modules)") == "False"


@pytest.mark.parametrize(
    "order", ["hivemind, swarm.net.dht.node as ours", "swarm.net.dht.node as ours, hivemind.optim"]
)
@LONG
def test_all_of_hivemind_works_in_the_same_process(order: str) -> None:
    found = printed(
        f"import {order}",
        "from hivemind.optim import Optimizer",
        "from hivemind.utils import MPFuture",
        "print(hivemind.Optimizer is Optimizer, hivemind.DHT is hivemind.dht.DHT, hivemind.p2p.P2P is ours.P2P)",
    )
    assert found == "True True True"
