"""Peers of the first release and of this one in one run. Both lead, and they are upgraded one after the other.

The first release is taken from git. Where its history is missing, as in an archive of the sources, the test is skipped.
"""

import compileall
import io
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from swarm import events, growing
from swarm.chain.records import Record, Value
from swarm.net import wire
from tests.compat.released.stored import FIRST
from tests.extensions import CAN_COMPILE, compile_into
from tests.lab.screens.swarm import Dashboard, observer_papers
from tests.processes.conftest import LOOPBACK, Bootstrap
from tests.processes.papers import Papers
from tests.processes.processes import COMMAND, STAND_IN, Peer, wait_for

ROOT = Path(growing.__file__).parents[1]
KERNELS = Path("swarm/vector/_kernels.c")
NAMES = ("ada", "bo", "cy")


@pytest.fixture(scope="module")
def first_release(tmp_path_factory: pytest.TempPathFactory) -> Sequence[str]:
    """The command `tapestry` of the first release."""
    archived = subprocess.run(
        ["git", "-C", ROOT, "archive", FIRST, "swarm", "peers", "bootstrap", "benchmarks"],
        capture_output=True,
        check=False,
    )
    if archived.returncode:
        pytest.skip(f"the history of commit {FIRST} is not here: {archived.stderr.decode().strip()}")
    folder = tmp_path_factory.mktemp("release") / "site-packages"  # a name that the sandbox takes for a library
    with tarfile.open(fileobj=io.BytesIO(archived.stdout)) as sources:
        sources.extractall(folder, filter="data")
    if CAN_COMPILE:  # or every process would import torch
        compile_into(folder / KERNELS.parent, folder / KERNELS, "-ffp-contract=off")
    compileall.compile_dir(folder, quiet=1)  # once, instead of in every process
    return ("env", "-C", str(folder), f"PYTHONPATH={folder}", sys.executable, "-m", "peers")


class Mixed:
    """A bootstrap node and three peers, some of the first release and some of this one."""

    def __init__(self, papers: Papers, folder: Path, older: Sequence[str]) -> None:
        self.papers = papers
        self.folder = folder
        self.older = older
        self.bootstrap = Bootstrap(papers, folder / "bootstrap")
        self.peers: dict[str, Peer] = {}

    def start(self, name: str, *more: str, command: Sequence[str] = COMMAND) -> None:
        """Starts a peer of either release on its state folder."""
        words = [*self.papers.of(name).words(), "--join", self.bootstrap.start(), "--listen", LOOPBACK]
        self.peers[name] = Peer(self.folder / name, *words, *more, command=command)

    def upgrade(self, name: str) -> None:
        """Ends a peer with Ctrl+C, and starts it with this release's command."""
        assert self.peers[name].end(signal.SIGINT) == 0, self.peers[name].stderr
        self.start(name, *(STAND_IN if name == "bo" else ()))

    def together(self) -> int:
        """Waits for a round that holds the updates of all three; returns its number."""
        three = {self.papers.peers[name].peer_id for name in NAMES}
        front = max(peer.round for peer in self.peers.values())
        return max(
            peer.wait_for(
                events.RoundCommitted, lambda event: event.round > front and three <= set(event.contributors)
            ).round
            for peer in self.peers.values()
        )

    def leaders(self) -> set[str]:
        """Peers that have led a committed round."""
        records = (self.folder / "cy" / "records").glob("[0-9]*[0-9]")
        values = (wire.decode(wire.decode(path.read_bytes(), Record).value, Value) for path in records)
        return {value.roster.author for value in values}

    def end(self) -> None:
        for peer in self.peers.values():
            peer.kill()
        self.bootstrap.kill()


@pytest.fixture
def mixed(papers: Papers, first_release: Sequence[str], tmp_path: Path) -> Iterator[Mixed]:
    made = Mixed(papers, tmp_path, first_release)
    yield made
    made.end()


def test_a_run_goes_on_while_its_peers_are_upgraded_one_by_one(mixed: Mixed, tmp_path: Path) -> None:
    mixed.start("ada", command=mixed.older)
    mixed.start("bo", command=mixed.older)
    mixed.start("cy", *STAND_IN)
    mixed.together()
    of_each = {mixed.papers.peers["cy"].peer_id}, {mixed.papers.peers[name].peer_id for name in ("ada", "bo")}
    wait_for("rounds led by both releases", lambda: all(mixed.leaders() & peers for peers in of_each))
    _see_both(mixed, tmp_path)

    for name in ("ada", "bo"):
        mixed.upgrade(name)
        mixed.together()

    digests: dict[int, set[str]] = {}
    for name in NAMES:
        for line in (tmp_path / name / "events.jsonl").read_bytes().splitlines():
            event = events.decode_line(line).event
            assert not isinstance(event, events.FrameRefused), event
            if isinstance(event, events.RoundCommitted):
                digests.setdefault(event.round, set()).add(event.state_digest)
    assert sorted(digests) == list(range(1, max(digests) + 1)), "a round is missing"
    assert all(len(each) == 1 for each in digests.values()), digests


def _see_both(mixed: Mixed, folder: Path) -> None:
    """This release's observer learns which release a node runs. The older release's gets only fields that it knows."""
    told = f"2 on {growing.FIRST}, 2 on {growing.THIS}"  # the bootstrap node is of this release
    words = [mixed.bootstrap.start(), *observer_papers(mixed.papers, folder / "observer").words()]
    for command in (COMMAND, mixed.older):
        shown = Dashboard(*words, command=command)
        try:
            wait_for("figures of all three", lambda shown=shown: shown.view().totals.telling == len(NAMES))
            if command is COMMAND:
                wait_for("both releases", lambda shown=shown: told in " ".join(shown.view().remarks))
        finally:
            shown.close()
