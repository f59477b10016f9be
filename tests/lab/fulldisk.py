"""Checks that real peers survive a disk that fills up in the middle of their rounds: `make lab NAME=fulldisk`.

Three peers and a bootstrap node run on loopback. The state folder of one of them is on a small file system of its own
(a tmpfs in a mount namespace), which is filled and emptied again:

    no space for a checkpoint   the peer reports which one stays, and keeps committing rounds
    no space for anything       the peer ends with one line that explains why; the others continue
    space again                 the same command resumes, at its last committed round or later, as the same peer

Then the same happens to two auxiliary peers of a run of `found`: its bootstrap node as the only voter, and a
`join --no-trainer`. Each gives up older checkpoints, pauses while the disk is full, and resumes by itself.

At last a trainer and an auxiliary peer keep their vectors in files, and start on a disk with space for half an outer
step. The trainer ends with one line, and the auxiliary peer pauses. With space again, both continue.

No round has two state digests. Needs root, or unprivileged user namespaces.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from swarm import events
from swarm.chain.run import Run
from swarm.charter import files
from swarm.storage.store import KEPT_SNAPSHOTS, snapshot_rounds
from tests.processes.commands import Peer, wait_for
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.credentials import TINY_MODEL, Credentials
from tests.processes.founded_run import FoundedRun
from tests.processes.vector_files import VECTORS_IN_FILES

SMALL = "cy"
OTHERS = ("ada", "bo")
DISK_BYTES = 64 * 2**20
CHUNK_ELEMENTS = 65_536
WIDE_MODEL = {**TINY_MODEL, "hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2}
"""Large enough that its checkpoints outweigh the ledger and the event log of some rounds."""
ROUNDS_BEFORE = 10
"""Rounds before the disk fills up: from then on old results make room for new ones."""
ROUNDS_ON = 3
_NO_CHUNKS = "cannot write the model's chunks"


class Ballast:
    """A file that takes up a disk's free space."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "ballast"
        self._folder = folder

    def leave(self, free_bytes: int) -> None:
        """Grows until `free_bytes` are left, whatever other processes write meanwhile."""
        with self._path.open("ab", buffering=0) as file:
            while True:
                more = self._free_bytes() - free_bytes
                if more <= 0:
                    return
                try:
                    file.write(bytes(min(more, 2**20)))
                except OSError:
                    return  # it is full

    def drop(self) -> None:
        self._path.unlink()

    def _free_bytes(self) -> int:
        statistics = os.statvfs(self._folder)
        return statistics.f_bavail * statistics.f_frsize


def play(folder: Path, notify: Callable[[str], None]) -> None:
    """Fill and empty the disk of a training peer. Raises AssertionError if a check fails."""
    credentials = Credentials(folder / "credentials", model=WIDE_MODEL, chunk_elements=CHUNK_ELEMENTS)
    bootstrap = Bootstrap(credentials, folder / "bootstrap")
    fleet = Fleet(credentials, bootstrap, folder / "fleet")
    try:
        fleet.start_all()
        fleet[SMALL].wait_for_round(ROUNDS_BEFORE)
        _fill(fleet, Ballast(fleet[SMALL].state), notify)
    finally:
        fleet.end()
        bootstrap.kill()


def _fill(fleet: Fleet, ballast: Ballast, notify: Callable[[str], None]) -> None:
    small = fleet[SMALL]
    credentials = fleet.credentials
    identity = small.id
    checkpoint_bytes = 8 * credentials.charter.model.parameters
    ballast.leave(checkpoint_bytes // 2)
    failed = small.wait_for(events.CheckpointFailed)
    assert isinstance(failed, events.CheckpointFailed)
    assert "No space left on device" in failed.reason, failed
    assert 0 < failed.newest < failed.round, failed
    small.wait_for_round(failed.round + ROUNDS_ON)
    notify(f"no room for a checkpoint: that of round {failed.newest} stays, rounds continue to {small.round}")

    ballast.leave(0)
    wait_for("the end of a peer whose disk is full", lambda: not small.is_running)
    code = small.end()
    error_lines = small.stderr.strip().splitlines()
    assert code == 1, (code, error_lines)
    assert error_lines[-1].startswith("tapestry: cannot "), (code, error_lines)
    assert "No space left on device" in error_lines[-1], error_lines
    assert not any("Traceback" in line for line in error_lines), error_lines
    last = max(event.round for event in small.events_of(events.RoundCommitted))
    newest_round = max(fleet[name].round for name in OTHERS)
    for name in OTHERS:
        fleet[name].wait_for_round(newest_round + ROUNDS_ON)
    notify(f"no room for anything: it ends after round {last} with {error_lines[-1]!r}, the others continue")

    ballast.drop()
    on_disk = max(int(path.name) for path in (small.state / "records").iterdir() if path.name.isdecimal())
    assert on_disk >= last, (on_disk, last)
    again = fleet.start(SMALL)
    ready = again.wait_for(events.StateReady)
    assert isinstance(ready, events.StateReady)
    assert again.id == identity, (ready, last)
    assert ready.round >= last, (ready, last)
    counted = again.wait_for(events.RoundCommitted, lambda event: identity in event.contributors)
    assert isinstance(counted, events.RoundCommitted)
    notify(f"room again: round {on_disk} is on its disk, it stands at {ready.round}, counted again in {counted.round}")
    _check_one_state_a_round([*fleet.peers.values(), small])


def play_auxiliary(folder: Path, notify: Callable[[str], None]) -> None:
    """Fill and empty the disks of two auxiliary peers. Raises AssertionError if a check fails."""
    with ExitStack() as stack:
        for name in ("server", "helper"):
            stack.enter_context(_mounted(folder / name))
        run = FoundedRun(folder, stack, "--round-seconds", 0.5)
        server = run.bootstrap()
        ada = run.train("ada")
        _fill_auxiliary(server, ada, notify)
        helper = run.join("helper", "--no-trainer")
        _fill_auxiliary(helper, ada, notify)
        Ballast(helper.state).leave(0)
        wait_for("a second pause", lambda: helper.stdout.count("the disk is full") == 2)
        assert helper.end(signal.SIGINT) == 0, helper.stderr
        _check_one_state_a_round([server, helper, ada])


def _fill_auxiliary(peer: Peer, trainer: Peer, notify: Callable[[str], None]) -> None:
    ballast = Ballast(peer.state)

    def wait_for_line(text: str) -> str:
        wait_for(repr(text), lambda: text in peer.stdout + peer.stderr)
        return next(line for line in (peer.stdout + peer.stderr).splitlines() if text in line)

    notify(wait_for_line("older checkpoints"))
    wait_for("older checkpoints", lambda: len(snapshot_rounds(peer.state)) > KEPT_SNAPSHOTS + 1)
    ballast.leave(2 * 2**20)
    notify(wait_for_line("the disk is nearly full"))
    peer.wait_for_round(peer.round + ROUNDS_ON)
    ballast.leave(0)
    wait_for("a full disk", lambda: ballast.leave(0) or "the disk is full" in peer.stdout + peer.stderr)
    notify(wait_for_line("the disk is full"))
    round_before = trainer.round
    ballast.drop()
    notify(wait_for_line("room again"))
    peer.wait_for_round(round_before + ROUNDS_ON)
    trainer.wait_for(events.RoundCommitted, lambda event: event.round > round_before + 1 and peer.id in event.peers)
    assert peer.is_running, peer.stderr
    assert "Traceback" not in peer.stderr, peer.stderr
    notify(f"the same process is in the roster again, in round {peer.round}")


def play_on_files(folder: Path, notify: Callable[[str], None]) -> None:
    """Start peers that keep their vectors in files on nearly full disks. Raises AssertionError if a check fails."""
    with ExitStack() as stack:
        for name in ("helper", "bo"):
            stack.enter_context(_mounted(folder / name))
        (folder / "wide.json").write_text(json.dumps(WIDE_MODEL | {"max_position_embeddings": 256}))
        run = FoundedRun(folder, stack, "--config", folder / "wide.json", "--round-seconds", 1)
        founded = Run(files.read(folder / "run" / "charter.toml").charter)
        free_bytes = int(founded.state_bytes * (1 + 0.5 / founded.fragments.count))
        peers = [run.bootstrap(), run.train("ada")]

        def restart_on_nearly_full_disk(start: Callable[[], Peer]) -> Peer:
            first = start()
            peers.append(first)
            first.wait_for(events.RoundCommitted)
            assert first.end(signal.SIGINT) == 0, first.stderr
            Ballast(first.state).leave(free_bytes)
            return start()

        def check_it_resumes(peer: Peer) -> None:
            round_before = peers[0].round
            peer.wait_for(events.RoundCommitted, lambda event: event.round > round_before and peer.id in event.peers)
            notify(f"room again: {peer.state.name} is in the roster of round {peer.round}")
            assert peer.end(signal.SIGINT) == 0, peer.stderr
            assert "Traceback" not in peer.stderr, peer.stderr

        bo = restart_on_nearly_full_disk(lambda: run.train("bo", *VECTORS_IN_FILES))
        assert bo.end() == 1, bo.stderr
        assert _NO_CHUNKS in bo.stderr.splitlines()[-1], bo.stderr
        notify(f"on files: the trainer ends with {bo.stderr.splitlines()[-1]!r}")
        Ballast(bo.state).drop()
        check_it_resumes(run.train("bo", *VECTORS_IN_FILES))

        helper = restart_on_nearly_full_disk(
            lambda: run.join("helper", "--no-trainer", "--checkpoint-disk", 0, *VECTORS_IN_FILES)
        )
        wait_for("a pause", lambda: "This peer pauses" in helper.stdout or not helper.is_running)
        assert _NO_CHUNKS in helper.stdout, helper.stdout + helper.stderr
        peers[0].wait_for_round(peers[0].round + ROUNDS_ON)
        assert "room again" not in helper.stdout, helper.stdout
        notify("on files: the auxiliary peer stays paused, though its files have gone with its node")
        Ballast(helper.state).drop()
        check_it_resumes(helper)
        _check_one_state_a_round(peers)


def _check_one_state_a_round(peers: list[Peer]) -> None:
    digests: dict[int, set[str]] = {}
    for peer in peers:
        for event in peer.events_of(events.RoundCommitted):
            digests.setdefault(event.round, set()).add(event.state_digest)
    split = sorted(number for number, round_digests in digests.items() if len(round_digests) > 1)
    assert not split, f"rounds with two states: {split}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    if not parser.parse_args().inside:
        as_root = () if os.geteuid() == 0 else ("--user", "--map-root-user")
        python = (sys.executable, "-m", "tests.lab.fulldisk", "--inside")
        os.execvp("unshare", ["unshare", *as_root, "--mount", "--", *python])
    with tempfile.TemporaryDirectory(prefix="tapestry-disk-") as folder, _mounted(Path(folder) / "fleet" / SMALL):
        try:
            play(Path(folder), lambda text: print(text, flush=True))
            play_auxiliary(Path(folder) / "founded", lambda text: print(text, flush=True))
            play_on_files(Path(folder) / "on-files", lambda text: print(text, flush=True))
        except AssertionError as error:
            print(f"failed: {error}", file=sys.stderr)
            sys.exit(1)


@contextmanager
def _mounted(folder: Path) -> Generator[None]:
    """A small file system of its own, in this process's mount namespace."""
    folder.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "none", folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


if __name__ == "__main__":
    main()
