"""Measures how much longer a peer takes to start when the run is months old: `make lab NAME=age`.

Real processes join, restart and inspect a run with a short chain of commit records, and then one with a long chain.
Three source peers hold the chain: two PCs that send 20 Mbit/s, and a server that sends 60. So no peer receives more
than 100 Mbit/s. The measured peer has a stand-in trainer. Before its restart it gets a signed ledger head for every
round, and a receipt from and for the server.
"""

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

from benchmarks.harness import fingerprint
from benchmarks.home import charters
from swarm import events
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import BOOTSTRAP_PASSPORT_NAME
from swarm.observer.entrance import CACHE_VARIABLE
from swarm.sovereignty import statements
from swarm.sovereignty.heads import HEADS_NAME
from swarm.sovereignty.receipts import FrameInbox, Receipts
from swarm.sovereignty.signed import TreeHead
from swarm.storage.store import DiskStore
from tests.lab.age.chain import ALWAYS_ON, PEERS, OldRun
from tests.processes.commands import (
    STAND_IN_TRAINER,
    Peer,
    RunningCommand,
    descendants,
    run_json,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.credentials import write_labelled_text
from tests.summary import write_summary

SHORT = 100
# The most that the long chain may add to a restart, to a newcomer's start, and to the peak memory of either.
RESTART_S = 5.0
NEWCOMER_S = 300.0
MORE_BYTES = 200 * 10**6
_LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/0")
_LIMIT_S = 1800.0
_RESTARTS = 3
"""The quickest of these restarts counts, because a start that just misses a roster waits for the next."""


def _read_usage(pid: int) -> dict[str, float]:
    """CPU seconds, and the sum of the peaks of memory, of a process and all below it."""
    cpu_s = 0.0
    peak_bytes = 0
    for process_id in (pid, *descendants(pid)):
        cpu_s += sum(psutil.Process(process_id).cpu_times()[:4])
        peak_bytes += 1024 * int(Path(f"/proc/{process_id}/status").read_text().partition("VmHWM:")[2].split()[0])
    return {"cpu_s": round(cpu_s, 2), "peak_bytes": peak_bytes}


class Swarm:
    """The source peers that hold one chain, and the measurements of a peer that joins them."""

    def __init__(self, old: OldRun, folder: Path, records: Path, rounds: int, stack: ExitStack) -> None:
        self._old = old
        self._folder = folder
        self._stack = stack
        self._rounds = rounds
        for number in range(ALWAYS_ON):
            store = DiskStore(folder / f"source{number}")
            for name in (f"{round_number:09d}" for round_number in range(1, rounds + 1)):
                (store.folder / "records" / name).hardlink_to(records / name)
            asyncio.run(store.save_snapshot(rounds, old.vectors))
            old.keys[number].save(store.folder / "identity.key")
        charter = folder / "charter.toml"
        passport = folder / BOOTSTRAP_PASSPORT_NAME
        old.write_charter(charter)
        passport.write_bytes(old.passports[0])
        server, self.server_start = self._start(
            "source0", events.StateReady, "--charter", charter, "--json", by="bootstrap"
        )
        self._invite = wait_for_bootstrap(server)["invite"]
        for number in range(1, ALWAYS_ON):
            pc, _ = self._start(
                f"source{number}", events.StateReady, self._invite, "--no-trainer", "--upload-limit", 20
            )
            self._invite = run_json("invite", "--charter", charter, "--address", pc.address)["invite"]
        # `bootstrap` cannot limit its uplink, so the server is started again with `join`.
        server.kill()
        limited = ("--no-trainer", "--passport", passport, "--upload-limit", 60)
        self._start("source0", events.StateReady, self._invite, *limited)
        self._text = write_labelled_text(folder / "text", "age")

    def _start(
        self, name: str, until: type[events.Event], *argv: object, by: str = "join"
    ) -> tuple[Peer, dict[str, float]]:
        """Start a peer and wait for an event of the type `until`. Return the peer, and what its start has cost."""
        began_s = time.monotonic()
        peer = Peer(self._folder / name, *argv, *_LISTEN, subcommand=by)
        self._stack.callback(peer.kill)
        wait_for(f"{until.__name__} of {name}", lambda: not peer.is_running or bool(peer.events_of(until)), _LIMIT_S)
        assert peer.is_running, peer.stderr
        seconds = time.monotonic() - began_s
        (ready,) = peer.events_of(events.StateReady)
        assert ready.round >= self._rounds
        state_figures = {"state_s": round(ready.seconds, 2), "received_bytes": ready.bytes_received}
        return peer, {"seconds": round(seconds, 2), **_read_usage(peer.pid), **state_figures}

    def take_part(self) -> dict[str, float]:
        """Measure a peer from `tapestry join` until one of its updates counts in a round."""
        peer, figures = self._start("peer", events.FirstCounted, self._invite, "--data", self._text, *STAND_IN_TRAINER)
        assert peer.end(signal.SIGINT) == 0, peer.stderr
        return figures

    def add_evidence(self) -> None:
        """Gives the peer and the server what they would have signed in all rounds."""
        state = self._folder / "peer"
        run_id = self._old.run.id
        server = self._old.keys[0]
        me = Identity.load(state / "identity.key")
        signed = list(statements.read(state / HEADS_NAME))
        first = TreeHead.read(signed[0])
        older = [TreeHead(run_id, first.size, first.root, number, first.at).sign(me) for number in range(self._rounds)]
        statements.replace(state / HEADS_NAME, [*older, *signed])
        mine = Receipts(state, me, run_id)
        theirs = Receipts(self._folder / "source0", server, run_id)
        inbox = FrameInbox()
        for _ in range(self._rounds):
            for sender, receiver in ((mine, server), (theirs, me)):
                inbox.note(receiver.peer_id, b"frame")
                (receipt,) = sender.countersign(inbox, receiver.peer_id, first.at)
                sender.mark_delivered(receiver.peer_id)
            mine.keep(receipt, sys.maxsize)

    def visit(self) -> dict[str, float]:
        """Measure `tapestry run recover`, which reads the chain and then finds that nothing is wrong."""
        key = self._folder / "founder.key"
        cache = {CACHE_VARIABLE: str(self._folder / "cache")}
        if not key.exists():
            charters.FOUNDER.save(key)
        began_s = time.monotonic()
        command = RunningCommand("run", "recover", self._invite, "--identity", key, environment=cache)
        _, _, used = os.wait4(command.pid, 0)
        assert "still has its quorum" in command.stderr, command.stderr
        seconds = time.monotonic() - began_s
        cpu_s = used.ru_utime + used.ru_stime
        return {"seconds": round(seconds, 2), "cpu_s": round(cpu_s, 2)}


def _measure_chain(old: OldRun, folder: Path, records: Path, rounds: int) -> dict[str, Any]:
    """Measure every kind of start on a chain of this many rounds."""
    with ExitStack() as stack:
        swarm = Swarm(old, folder, records, rounds, stack)
        figures = {"server": swarm.server_start, "visitor": swarm.visit(), "visitor_again": swarm.visit()}
        figures["newcomer"] = swarm.take_part()
        swarm.add_evidence()
        figures["restart"] = min((swarm.take_part() for _ in range(_RESTARTS)), key=lambda start: start["seconds"])
    print(rounds, json.dumps(figures), flush=True)
    return {"rounds": rounds, **figures, "load_1m": round(os.getloadavg()[0], 1)}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.age", description=__doc__)
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    parser.add_argument("--rounds", type=int, default=26_000, help="of the long chain")
    parser.add_argument("--joins", action="store_true", help="all participants have signed joins, as in members' runs")
    options = parser.parse_args()
    machine = fingerprint()
    old = OldRun()
    with tempfile.TemporaryDirectory() as scratch:
        records = Path(scratch)
        size_bytes = 0
        for number, record in enumerate(old.records((SHORT, options.rounds), keeps_joins=options.joins), 1):
            size_bytes += (records / f"{number:09d}").write_bytes(record)
            if number % 2000 == 0:
                print(f"signed {number} of {options.rounds} records", flush=True)
        short, long = (_measure_chain(old, records / f"run-{n}", records, n) for n in (SHORT, options.rounds))

    def added_by_age(case: str, figure: str) -> float:
        return long[case][figure] - short[case][figure]

    is_met = (
        max(added_by_age("restart", "seconds"), added_by_age("server", "seconds")) <= RESTART_S
        and added_by_age("newcomer", "seconds") <= NEWCOMER_S
        and max(added_by_age(case, "peak_bytes") for case in ("server", "newcomer", "restart")) <= MORE_BYTES
    )
    command = f"python -m tests.lab.age --rounds {options.rounds}"
    if options.joins:
        command += " --joins"
    shape = {"peers": PEERS, "chunks": old.run.of_round(1).grid.chunks, "record_bytes": size_bytes // options.rounds}
    write_summary(options.out, machine, command, {**shape, "short": short, "long": long, "is_met": is_met})
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())
