"""Processes that only use the network load no torch, and all of hivemind still works beside them.

Importing hivemind normally imports torch, so Tapestry loads only hivemind's networking modules.
"""

import subprocess
import sys

import pytest

from swarm.vector.kernels import ARE_COMPILED
from tests.long import LONG

NETWORK_MODULES = [
    "swarm.node.lifecycle.process",
    "swarm.node.lifecycle.preflight",
    "swarm.observer.observer",
    "bootstrap.node",
    "peers.running.visiting",
    "peers.tools.doctor.network",
]


def run_python(*lines: str) -> str:
    """Run these lines in a new interpreter, and return what they print."""
    process = subprocess.run([sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    return process.stdout.strip()


@pytest.mark.skipif(not ARE_COMPILED, reason="without a compiler, the codecs compute with torch")
def test_modules_that_only_use_the_network_load_no_torch() -> None:
    output = run_python(f"import sys, {', '.join(NETWORK_MODULES)}", "print('torch' in sys.modules)")

    assert output == "False"


@LONG
@pytest.mark.parametrize(
    "first_line",
    [
        "import benchmarks.hivemind_patches, hivemind, swarm.net.dht.node as ours",
        "import swarm.net.dht.node as ours, benchmarks.hivemind_patches, hivemind.optim",
    ],
    ids=["hivemind first", "Tapestry first"],
)
def test_all_of_hivemind_works_in_the_same_process(first_line: str) -> None:
    output = run_python(
        first_line,
        "from hivemind.optim import Optimizer",
        "from hivemind.utils import MPFuture",
        "print(hivemind.Optimizer is Optimizer, hivemind.DHT is hivemind.dht.DHT, hivemind.p2p.P2P is ours.P2P)",
    )

    assert output == "True True True"
