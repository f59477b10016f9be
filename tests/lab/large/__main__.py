"""Two real peers train a large model for some rounds on this machine: `make large`.

The charter is `tapestry charter new`'s own, with small batches, so that memory and rounds are the main cost. Prints the
memory, the disk and the bytes that each peer took, beside the prediction of `peers.machine.needs`, and the seconds of
each round. Exits with 1 if a round is missing, or if memory is off by more than the promised share.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.machine import available_memory_bytes
from peers.machine.needs import Choices, Needs, needs_of
from swarm import events
from swarm.charter import files
from tests.lab.large.memory import Watch
from tests.lab.large.papers import LargeRun
from tests.processes.processes import Peer, digests_of, wait_for

NAMES = ("ada", "bo")
PROMISED = 0.15
"""Largest error of a memory prediction."""
LEAST_FREE_BYTES = 10**9
"""With less free memory the run ends itself. Otherwise the kernel would kill some process."""


def main() -> None:
    typed = _arguments()
    with tempfile.TemporaryDirectory(dir=typed.folder, prefix="tapestry-large-") as name:
        run = LargeRun(Path(name), NAMES, millions=typed.millions, more=typed.option)
        needs = needs_of(files.read(run.charter).charter, Choices(inner_state=typed.inner_state, checkpoints=1))
        print(f"{needs.parameters:,} parameters, two peers, {typed.rounds} rounds", flush=True)
        words = ("--max-rounds", typed.rounds, "--checkpoints", 1, "--inner-state", typed.inner_state, "--anyway")
        is_right = _play(run, needs, words, typed.rounds, typed.round_limit)
    sys.exit(0 if is_right else 1)


def _play(run: LargeRun, needs: Needs, words: Sequence[object], rounds: int, round_limit_s: float) -> bool:
    """Whether both peers committed all rounds with equal states, in the predicted memory."""
    join = run.start_bootstrap()
    peers: list[Peer] = []
    watches: list[Watch] = []
    try:
        for name in NAMES:
            peers.append(run.start(name, join, *words))
            watches.append(Watch(peers[-1].pid))
        done = 0
        while done < rounds:
            reached = done + 1
            wait_for(f"round {reached}", lambda: _has(peers, reached), round_limit_s)  # noqa: B023 - called at once
            done = reached
            print(f"round {done}: {_round_of(peers[0], done)}", flush=True)
        for peer in peers:
            assert peer.end(limit_s=round_limit_s) == 0, peer.stderr
        digests = digests_of(*peers)
        assert all(len(each) == 1 for each in digests.values()), digests
    except AssertionError as error:
        print(f"failed: {error}", flush=True)
        for peer in peers:
            _tell_trouble(peer)
        return False
    finally:
        for watch in watches:
            watch.end()
        for peer in peers:
            peer.kill()
        run.end()
    compared = [_compare(peer, watch, needs) for peer, watch in zip(peers, watches, strict=True)]
    return all(compared)


def _has(peers: list[Peer], number: int) -> bool:
    assert available_memory_bytes() > LEAST_FREE_BYTES, "this machine runs out of memory: try fewer --millions"
    for peer in peers:
        assert peer.is_running or peer.round >= number, peer.stderr
    return all(peer.round >= number for peer in peers)


def _round_of(peer: Peer, number: int) -> str:
    committed = next(event for event in peer.happened(events.RoundCommitted) if event.round == number)
    attempts = sum(event.round == number for event in peer.happened(events.RoundAborted))
    return f"{committed.seconds:.1f} s, {len(committed.contributors)} contributed, {attempts} failed attempts"


def _compare(peer: Peer, watch: Watch, needs: Needs) -> bool:
    """Prints the prediction beside the measured figures; returns whether memory is right."""
    off = needs.memory_bytes / watch.peak_bytes - 1
    sent = peer.happened(events.BytesOut)
    per_round = sum(sent[-1].by_kind.values()) / max(1, peer.round) if sent else 0
    print(
        f"{peer.state.name}: {watch.peak_bytes / 1e9:.2f} GB at the peak, {needs.memory_bytes / 1e9:.2f} predicted "
        f"({off:+.0%}); by process {watch.by_process}; {per_round / 1e6:,.0f} MB sent a round, "
        f"{needs.round_bytes / 1e6:,.0f} predicted; {_size(peer.state) / 1e9:.2f} GB on the disk, "
        f"{needs.disk_bytes / 1e9:.2f} predicted",
        flush=True,
    )
    return abs(off) <= PROMISED


def _tell_trouble(peer: Peer) -> None:
    """Prints the end of the peer's stderr, and its events of failed rounds."""
    print(f"--- {peer.state.name}: round {peer.round}\n{peer.stderr[-3000:]}", flush=True)
    for kind in (events.RoundAborted, events.PeerLost, events.UpdateLate):
        for event in peer.happened(kind)[-5:]:
            print(f"    {event}", flush=True)


def _size(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.large", description=__doc__)
    parser.add_argument("--millions", type=int, default=250, help="parameters of the model")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--round-limit", type=float, default=1200.0, metavar="SECONDS", help="longest wait for a round")
    parser.add_argument("--folder", type=Path, help="where some 30 bytes a parameter and peer have room")
    parser.add_argument("--inner-state", choices=("full", "8bit"), default="full", help="as for `tapestry peer`")
    parser.add_argument("--option", action="append", default=[], help="one more word for `tapestry charter new`")
    return parser.parse_args()


if __name__ == "__main__":
    main()
