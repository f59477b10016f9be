"""Checks that real peers never disagree when they are killed at random instants: `make lab NAME=sigkills`.

Four peers and a bootstrap node that votes, each a tree of real processes on loopback, train a very small model. Again
and again a random process of a random tree is killed, and the same command is started again. The next kill waits only
while three peers are on their way back. All events and all records of the peers are read meanwhile:

    no two state digests of one round, in the events of all peers and all of their lives
    no two values of one round, in the records on all disks
    at the end every peer is in one more round with all others, and all hold one digest

A run cannot be repeated exactly. The seed fixes which process is killed when, but not what it is doing then.
"""

import argparse
import os
import random
import re
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence, Set
from contextlib import suppress
from pathlib import Path

from benchmarks.harness import fingerprint
from swarm import events
from swarm.chain.records import Record, value_digest
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.processes.commands import Peer, command_line, descendants, is_alive, wait_for
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.credentials import Credentials
from tests.summary import write_summary

NAMES = ("ada", "bo", "cy", "dee")
PARTS = ("supervisor", "swarm.node", "peers.training.trainer", "p2pd")
BOOTSTRAP_SHARE = 0.08
"""Share of the kills that hit the bootstrap node."""
MAX_AWAY = 2
"""Peers that may be on their way back when the next one dies: rounds may then stop until one of them is there."""
LONGEST_PAUSE_S = 4.0
BOOTSTRAP_UNREACHABLE = "is it running, and is the address the one it printed?"
STUCK_S = 240.0
"""The swarm counts as hung after this long without a round."""


class DivergedError(AssertionError):
    """Two committed values of one round."""


class Watch:
    """Everything that the peers have reported and stored so far. Each look reads only new lines."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._read_bytes: Counter[str] = Counter()
        self._read_records: dict[str, int] = {}
        self.digests: dict[int, tuple[str, str]] = {}
        """By round: the state digest, and the peer that reported it first."""
        self.values: dict[int, tuple[bytes, str]] = {}
        """By round: the digest of the committed value, and the peer on whose disk it was first."""
        self.kinds: Counter[str] = Counter()
        """Events by kind, over all peers and lives."""
        self.back: dict[str, tuple[int, float]] = {}
        """By peer: the last round it committed with others, and when that was read."""
        self.attempts: list[int] = []
        self.refusals: Counter[str] = Counter()
        """Frames refused, by reason with its numbers left out."""

    def look(self) -> None:
        """Raises DivergedError when two peers, or two lives of one, have different values of one round."""
        for name in NAMES:
            for event in self._new_events(name):
                self.kinds[type(event).__name__] += 1
                match event:
                    case events.RoundCommitted():
                        self._check_digest(event.round, event.state_digest, name)
                        self.back[name] = (event.round, time.monotonic())
                        self.attempts.append(event.attempt)
                    case events.StateReady(round=number) if number > 0:
                        self._check_digest(number, event.digest, name)
                    case events.FrameRefused(reason=reason):
                        self.refusals[re.sub(r"[0-9]+", "#", reason)] += 1
                    case _:
                        continue
            self._look_at_records(name)

    @property
    def newest_round(self) -> int:
        return max(self.digests, default=0)

    def _check_digest(self, number: int, digest: str, name: str) -> None:
        known, who = self.digests.setdefault(number, (digest, name))
        if known != digest:
            raise DivergedError(f"round {number}: {who} has state {known[:16]}, {name} has {digest[:16]}")

    def _new_events(self, name: str) -> Iterator[events.AnyEvent]:
        path = self._folder / name / "events.jsonl"
        if not path.exists():
            return
        with path.open("rb") as file:
            file.seek(self._read_bytes[name])
            whole, newline, _ = file.read().rpartition(b"\n")
        self._read_bytes[name] += len(whole) + len(newline)
        for line in whole.split(b"\n") if newline else ():
            yield events.decode_line(line).event

    def _look_at_records(self, name: str) -> None:
        folder = self._folder / name / "records"
        if not folder.exists():
            return
        seen = self._read_records.get(name, 0)
        for path in sorted(path for path in folder.iterdir() if path.name.isdecimal() and int(path.name) > seen):
            number = int(path.name)
            digest = value_digest(wire.decode(path.read_bytes(), Record).value)
            known, who = self.values.setdefault(number, (digest, name))
            if known != digest:
                raise DivergedError(f"round {number}: {who} and {name} hold records of different values")
            self._read_records[name] = number


class Killer:
    """Kills random processes of the fleet, starts their peers again, and times their recovery."""

    def __init__(self, fleet: Fleet, watch: Watch, seed: int) -> None:
        self._fleet = fleet
        self._watch = watch
        self._random = random.Random(seed)
        self._died_s: dict[str, float] = {}
        """Peers that are on their way back, and since when."""
        self.hits: Counter[str] = Counter()
        self.recoveries_s: list[float] = []
        """Seconds from a peer's death to its next committed round."""
        self.failed_starts = 0
        """Starts that failed because the bootstrap node was down at that instant."""
        self.daemons_started_again = 0
        """Peers that lived on: their daemon was killed before it was up."""
        self.progress_s = time.monotonic()
        self._newest_round = 0

    def kill_repeatedly(self, count: int) -> None:
        for done in range(1, count + 1):
            self._pause()
            self._kill_one()
            if done % 10 == 0 or done == count:
                progress = f"round {self._watch.newest_round}, {len(self._died_s)} on their way back"
                print(f"{done} kills, {progress}: {dict(self.hits)}", flush=True)

    def look(self) -> None:
        """Reads what is new and starts ended peers again. A peer may end by itself only if it could not join."""
        self._watch.look()
        now_s = time.monotonic()
        if self._watch.newest_round > self._newest_round:
            self._newest_round = self._watch.newest_round
            self.progress_s = now_s
        assert now_s - self.progress_s < STUCK_S, f"no round within {STUCK_S:.0f} s after round {self._newest_round}"
        for name, died_s in list(self._died_s.items()):
            _, seen_s = self._watch.back.get(name, (0, 0.0))
            if seen_s > died_s:
                del self._died_s[name]
                self.recoveries_s.append(seen_s - died_s)
        for name in NAMES:
            peer = self._fleet[name]
            if peer.is_running:
                continue
            # The address it was given to join is the bootstrap node's, which may have been killed meanwhile.
            assert BOOTSTRAP_UNREACHABLE in peer.stderr, f"{name} ended by itself: {peer.stderr[-500:]}"
            self.failed_starts += 1
            self._fleet.start(name)

    def _pause(self) -> None:
        """Waits a random while, and until few enough peers are on their way back."""
        until_s = time.monotonic() + self._random.uniform(0.0, LONGEST_PAUSE_S)
        while time.monotonic() < until_s or len(self._died_s) > MAX_AWAY:
            self.look()
            time.sleep(0.05)

    def _kill_one(self) -> None:
        if self._random.random() < BOOTSTRAP_SHARE:
            self.hits["bootstrap"] += 1
            self._fleet.bootstrap.kill()
            self._fleet.bootstrap.start()
            return
        name = self._random.choice(NAMES)
        part = self._random.choice(PARTS)
        peer = self._fleet[name]
        tree = [peer.pid, *descendants(peer.pid)]
        marker = "stand_in.py" if name in self._fleet.stand_ins and "trainer" in part else part
        victim = next((pid for pid in tree[1:] if marker in command_line(pid)), peer.pid)
        self.hits[part if victim != peer.pid else "supervisor"] += 1
        self._died_s[name] = time.monotonic()
        _kill(victim)
        wait_for(f"what {name} makes of it", lambda: not peer.is_running or _has_new_daemon(peer.pid, tree))
        if peer.is_running:
            self.daemons_started_again += 1
            return
        wait_for(f"the end of all of {name}", lambda: not any(is_alive(pid) for pid in tree))
        self._fleet.start(name)


def _has_new_daemon(peer: int, known: Sequence[int]) -> bool:
    """Whether a peer has started its daemon again, as it does if the daemon dies before it is up."""
    return any("p2pd" in command_line(pid) for pid in descendants(peer) if pid not in known)


def _kill(pid: int) -> None:
    with suppress(ProcessLookupError):  # it may have ended a moment ago
        os.kill(pid, signal.SIGKILL)


def run(count: int, seed: int, folder: Path, stand_ins: Sequence[str] = ()) -> dict[str, object]:
    """Sends all kills. Raises AssertionError if a check fails."""
    credentials = Credentials(folder / "credentials")
    bootstrap = Bootstrap(credentials, folder / "bootstrap")
    fleet = Fleet(credentials, bootstrap, folder / "fleet", stand_ins)
    watch = Watch(folder / "fleet")
    began_s = time.monotonic()
    try:
        for name in NAMES:
            fleet.start(name)
        killer = Killer(fleet, watch, seed)
        _until_all_are_in_one_round(killer, watch, fleet)
        killer.kill_repeatedly(count)
        last = _until_all_are_in_one_round(killer, watch, fleet)
        committed = sum(kind == "RoundCommitted" for kind in watch.kinds.elements())
        return {
            "kills": sum(killer.hits.values()),
            "hits": dict(killer.hits),
            "closed_doors": killer.failed_starts,
            "daemons_started_again": killer.daemons_started_again,
            "rounds": watch.newest_round,
            "records": len(watch.values),
            "commits_seen": committed,
            "in_a_later_attempt": sum(attempt > 1 for attempt in watch.attempts),
            "in_doubt": watch.kinds["RoundInDoubt"],
            "caught_up": watch.kinds["CaughtUp"],
            "refused": dict(watch.refusals),
            "median_return_s": round(statistics.median(killer.recoveries_s), 1),
            "longest_return_s": round(max(killer.recoveries_s), 1),
            "final_round": last,
            "seconds": round(time.monotonic() - began_s),
        }
    finally:
        fleet.end()
        bootstrap.kill()


def _until_all_are_in_one_round(killer: Killer, watch: Watch, fleet: Fleet) -> int:
    """Waits for a round that every peer commits from now on, and returns it; its one digest is checked on the way."""
    since = watch.newest_round
    ids = {fleet.credentials.peers[name].peer_id for name in NAMES}
    while True:
        killer.look()
        committed = [{event.round for event in _later(fleet[name], since, ids)} for name in NAMES]
        together = set.intersection(*committed)
        if together:
            return max(together)
        time.sleep(0.2)


def _later(peer: Peer, since: int, ids: Set[PeerId]) -> list[events.RoundCommitted]:
    committed = peer.events_of(events.RoundCommitted)
    return [event for event in committed if event.round > since and ids <= set(event.contributors)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=100, help="how many kills")
    parser.add_argument("--seed", type=int, default=0, help="who is killed, and after which pauses")
    parser.add_argument("--summary", type=Path, help="write what was found to this file, as JSON")
    options = parser.parse_args()
    machine = fingerprint()
    command = f"python -m tests.lab.sigkills --count {options.count} --seed {options.seed}"
    with tempfile.TemporaryDirectory(prefix="sigkills-") as folder:
        try:
            figures = run(options.count, options.seed, Path(folder))
        except (AssertionError, ProtocolError) as error:
            print(f"failed: {error}\nthe same victims and pauses: {command}", flush=True)
            write_summary(options.summary, machine, command, {"failed": str(error)})
            return 1
    write_summary(options.summary, machine, command, {"failed": None, **figures})
    for name, figure in figures.items():
        print(f"{name:>20}  {figure}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
