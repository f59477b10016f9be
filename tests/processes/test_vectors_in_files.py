"""Tests peers that keep their vectors in files beside one that uses memory, including interrupted outer steps."""

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.processes.commands import ENVIRONMENT, Peer, digests_by_round, wait_for
from tests.processes.credentials import TINY_MODEL
from tests.processes.founded_run import FoundedRun
from tests.processes.vector_files import VECTORS_IN_FILES, vector_files

_WIDE = TINY_MODEL | {
    "hidden_size": 128,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "max_position_embeddings": 256,
}
"""It has several chunks."""


class Mixed:
    """An auxiliary peer `server` and a trainer `ada` on files, and a trainer `bo` in memory. All three vote."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        (folder / "wide.json").write_text(json.dumps(_WIDE))
        self._run = FoundedRun(folder, stack, "--config", folder / "wide.json", "--round-seconds", 1)
        (site := folder / "site-packages").mkdir()  # a node reads modules only from folders of this name
        shutil.copy(Path(__file__).with_name("failing_step.py"), site / "sitecustomize.py")
        stack.enter_context(pytest.MonkeyPatch.context()).setitem(ENVIRONMENT, "PYTHONPATH", str(site))
        self.peers: dict[str, Peer] = {}
        self._all: list[Peer] = []
        for name in ("server", "ada", "bo"):
            self.start(name)
        self.peers["bo"].wait_for(events.VotersChanged, lambda event: len(event.voters) == len(self.peers))

    def start(self, name: str) -> None:
        argv = () if name == "bo" else VECTORS_IN_FILES
        self.peers[name] = self._run.bootstrap(*argv) if name == "server" else self._run.train(name, *argv)
        self._all.append(self.peers[name])

    def goes_on(self, name: str, starts: int) -> None:
        """Wait until a peer's node has started `starts` times and is in a roster, then compare all states so far."""
        peer = self.peers[name]
        wait_for(f"the state of {name}", lambda: len(peer.events_of(events.StateReady)) >= starts)
        latest_round = max(each.round for each in self.peers.values())
        committed = peer.wait_for(
            events.RoundCommitted, lambda event: event.round > latest_round and peer.id in event.peers
        )
        self.peers["bo"].wait_for_round(committed.round)
        digests = digests_by_round(*self._all)
        ready = peer.events_of(events.StateReady)[-1]
        assert all(len(found) == 1 for found in digests.values()), digests
        assert not ready.round or {ready.digest} in digests.values()
        assert not any(each.events_of(events.HardwareFault) or "Traceback" in each.stderr for each in self._all)


@pytest.fixture(scope="module")
def mixed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mixed]:
    with ExitStack() as stack:
        yield Mixed(tmp_path_factory.mktemp("on-files"), stack)


def test_peers_with_both_placements_hold_the_same_state(mixed: Mixed) -> None:
    server, ada, bo = mixed.peers.values()
    both = bo.wait_for(events.RoundCommitted, lambda event: {ada.id, bo.id} <= set(event.trained))
    for peer in (server, ada):
        peer.wait_for_round(both.round + 1)
        mixed.goes_on(peer.state.name, starts=1)
    assert vector_files(server)
    assert vector_files(ada)
    assert not vector_files(bo)


@pytest.mark.parametrize(("name", "fault"), [("ada", "kill"), ("server", "kill"), ("ada", "full")])
def test_peer_that_dies_in_an_outer_step_resumes_from_its_own_disk(mixed: Mixed, name: str, fault: str) -> None:
    peer = mixed.peers[name]
    (order := peer.state / f"order-{fault}").touch()
    assert peer.end() != 0
    assert fault == "kill" or "No space left on device" in peer.stderr.splitlines()[-1], peer.stderr
    order.unlink()
    last = peer.round
    mixed.start(name)
    mixed.goes_on(name, starts=1)
    again = mixed.peers[name]
    assert again.events_of(events.StateReady)[0].round >= last
    assert not again.events_of(events.StateProgress)


def test_an_auxiliary_peer_outlasts_a_full_disk_in_an_outer_step(mixed: Mixed) -> None:
    server = mixed.peers["server"]
    (order := server.state / "order-full").touch()
    wait_for("a new node", lambda: "the disk has room again" in server.stderr)
    order.unlink()
    mixed.goes_on("server", starts=2)
    assert server.is_running
    assert not server.events_of(events.StateProgress)
