"""Tests real peers that keep their vectors in files beside one that uses memory, including interrupted outer steps.

Every peer runs with `failing_step.py`, which interrupts an outer step while a trigger file is in its state folder.
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.long import LAB
from tests.processes.commands import ENVIRONMENT, Peer, assert_same_states, digests_by_round, wait_for
from tests.processes.credentials import TINY_MODEL
from tests.processes.founded_run import FoundedRun
from tests.processes.vector_files import VECTORS_IN_FILES, vector_files

MODEL_OF_SEVERAL_CHUNKS = TINY_MODEL | {
    "hidden_size": 128,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "max_position_embeddings": 256,
}


class MixedRun:
    """Three voters: "server" and the trainer "ada" keep vectors in files, and the trainer "bo" keeps them in memory."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        (folder / "wide.json").write_text(json.dumps(MODEL_OF_SEVERAL_CHUNKS))
        # A peer that misses about 15 rounds rightly downloads the state, and a restart takes 30 s on a busy machine.
        self._run = FoundedRun(folder, stack, "--config", folder / "wide.json", "--round-seconds", 4)

        packages = folder / "site-packages"  # a node reads modules only from folders of this name
        packages.mkdir()
        shutil.copy(Path(__file__).with_name("failing_step.py"), packages / "sitecustomize.py")
        monkeypatch = stack.enter_context(pytest.MonkeyPatch.context())
        monkeypatch.setitem(ENVIRONMENT, "PYTHONPATH", str(packages))

        self.peers: dict[str, Peer] = {}
        self._ever_started: list[Peer] = []
        for name in ("server", "ada", "bo"):
            self.start(name)
        self.peers["bo"].wait_for(events.VotersChanged, lambda event: len(event.voters) == len(self.peers))

    def start(self, name: str) -> Peer:
        """Start a peer, or restart it on its state folder."""
        options = () if name == "bo" else VECTORS_IN_FILES
        peer = self._run.bootstrap(*options) if name == "server" else self._run.train(name, *options)
        self.peers[name] = peer
        self._ever_started.append(peer)
        return peer

    def assert_takes_part(self, peer: Peer, *, node_starts: int = 1) -> None:
        """Wait until a peer's node has started this often and is in a new round, and check all states so far."""
        wait_for(f"the state of {peer.state.name}", lambda: len(peer.events_of(events.StateReady)) >= node_starts)
        latest_round = max(other.round for other in self.peers.values())
        committed = peer.wait_for(
            events.RoundCommitted, lambda event: event.round > latest_round and peer.id in event.peers
        )
        self.peers["bo"].wait_for_round(committed.round)

        assert_same_states(*self._ever_started)
        loaded = peer.events_of(events.StateReady)[-1]
        if loaded.round > 0:
            assert {loaded.digest} in digests_by_round(*self._ever_started).values()
        for process in self._ever_started:
            assert not process.events_of(events.HardwareFault)
            assert "Traceback" not in process.stderr


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedRun]:
    with ExitStack() as stack:
        yield MixedRun(tmp_path_factory.mktemp("on-files"), stack)


def test_peers_with_both_placements_hold_the_same_state(run: MixedRun) -> None:
    server, ada, bo = run.peers.values()
    shared_round = bo.wait_for(events.RoundCommitted, lambda event: {ada.id, bo.id} <= set(event.trained)).round

    for peer in (server, ada):
        peer.wait_for_round(shared_round + 1)
        run.assert_takes_part(peer)

    assert vector_files(server)
    assert vector_files(ada)
    assert not vector_files(bo)


@pytest.mark.parametrize(
    ("name", "fault"), [pytest.param("ada", "kill", marks=LAB), ("server", "kill"), ("ada", "full")]
)
def test_peer_that_dies_in_an_outer_step_resumes_from_its_own_disk(run: MixedRun, name: str, fault: str) -> None:
    dying = run.peers[name]
    trigger = dying.state / f"trigger-{fault}"
    trigger.touch()
    assert dying.end() != 0
    if fault == "full":
        assert "No space left on device" in dying.stderr.splitlines()[-1], dying.stderr
    trigger.unlink()
    last_round = dying.round

    restarted = run.start(name)

    run.assert_takes_part(restarted)
    assert restarted.events_of(events.StateReady)[0].round >= last_round
    assert not restarted.events_of(events.StateProgress), "it must not download the state"


def test_an_auxiliary_peer_outlasts_a_full_disk_in_an_outer_step(run: MixedRun) -> None:
    """The server does not exit as a trainer does, but starts a new node once the disk has room."""
    server = run.peers["server"]
    trigger = server.state / "trigger-full"

    trigger.touch()
    wait_for("a new node", lambda: "the disk has room again" in server.stderr)
    trigger.unlink()

    run.assert_takes_part(server, node_starts=2)
    assert server.is_running
    assert not server.events_of(events.StateProgress), "it must not download the state"
