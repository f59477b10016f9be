"""A peer of an adapter run gets the frozen weights from the bootstrap node or from its own disk, and trains."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.models.files import frozen_of
from peers.running.supervisor import OUTPUT
from swarm import events
from swarm.charter import files
from tests.long import LONG
from tests.processes.conftest import LOOPBACK
from tests.processes.papers import write_data
from tests.processes.processes import Peer, Running, wait_for
from tests.unit.peers.leaving.test_bundle import tapestry
from tests.unit.peers.models.checkpoints import make_checkpoint

Start = Callable[..., Peer]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Founds a run on the folder `model`. Starts its bootstrap node with some options, and a peer with others."""
    text, model = write_data(tmp_path / "text", "ada"), make_checkpoint(tmp_path / "model")
    small = ("--sequence-length", 32, "--batch-size", 2, "--round-seconds", 1)
    tapestry("found", tmp_path / "run", "--name", "x", "--open", "--adopt", model, "--lora", 4, *small)

    def start(of_node: tuple[object, ...] = (), of_peer: tuple[object, ...] = ()) -> Peer:
        papers = ("--charter", tmp_path / "run/charter.toml", "--state", tmp_path / "b")
        node = Running("bootstrap", *papers, "--listen", LOOPBACK, "--json", *of_node)
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        words = ("--join", json.loads(node.stdout)["join"], "--listen", LOOPBACK, "--jurisdiction", "DE")
        peer = Peer(tmp_path / "state", *words, "--data", text, "--max-rounds", 2, *of_peer)
        stack.callback(peer.kill)
        return peer

    with ExitStack() as stack:
        yield start


@LONG
def test_a_peer_gets_the_weights_from_the_bootstrap_node_and_trains(start: Start, tmp_path: Path) -> None:
    peer = start(of_peer=("--frozen", "nf4"))
    assert peer.end() == 0 and peer.round == 2, peer.stderr
    assert peer.happened(events.TrainerSetUp)[0].reason.startswith("frozen weights in NF4;")
    assert "kernels" not in peer.stderr + "".join(each.read_text() for each in peer.state.rglob(OUTPUT))
    assert peer.happened(events.UpdateReady)[0].steps > 0
    model = files.read(peer.state / "charter.toml").charter.model
    for state in (peer.state, tmp_path / "b"):
        assert frozen_of(state, model) == state / "frozen"
