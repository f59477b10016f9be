"""Runs the bootstrap node and two volunteers, and takes the model home while they train. Prints one JSON document.

`join` listens on every interface, so this program is started in a network namespace that has only loopback.
"""

import fcntl
import json
import signal
import socket
import struct
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from swarm import events
from tests.processes.processes import COMMAND, Peer, Running, digests_of, done, wait_for

LIMIT_S = 3600.0
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1


def typed(*words: object) -> dict[str, Any]:
    """The document of a command that must succeed."""
    print("$ tapestry", *words, file=sys.stderr, flush=True)
    return done(*words)


def train(rounds: int) -> dict[str, Any]:
    with ExitStack() as stack:
        node = Running("bootstrap", "--charter", "run/charter.toml", "--json")
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        assert node.is_running, node.stderr
        invite = json.loads(node.stdout)["invite"]
        without_cache = ("env", f"HF_HUB_CACHE={Path('no-cache').absolute()}", *COMMAND)
        peers = [
            Peer(Path("has-the-model"), invite, "--yes", by="join"),
            Peer(Path("has-nothing"), invite, "--yes", by="join", command=without_cache),
        ]
        for peer in peers:
            stack.callback(peer.kill)
        _await_rounds(peers, rounds)
        exported = typed("export", invite, "--out", "model")
        for peer in peers:
            peer.process.send_signal(signal.SIGINT)
        assert [peer.end() for peer in peers] == [0, 0], [peer.stderr for peer in peers]
    last = exported["round"]
    return {
        "exported_round": last,
        "forks": sum(len(digests) > 1 for digests in digests_of(*peers).values()),
        "peers": {peer.state.name: _work_of(peer, last) for peer in peers},
    }


def _await_rounds(peers: list[Peer], rounds: int) -> None:
    for number in range(1, rounds + 1):

        def is_there(number: int = number) -> bool:
            assert all(peer.is_running for peer in peers), [peer.stderr for peer in peers]
            return all((peer.state / "records").is_dir() for peer in peers) and min(map(_records, peers)) >= number

        wait_for(f"round {number}", is_there, LIMIT_S)
        print(f"round {number} of {rounds}", file=sys.stderr, flush=True)
    for peer in peers:
        peer.wait_for(events.FirstCounted)


def _records(peer: Peer) -> int:
    return sum(1 for _ in (peer.state / "records").iterdir())


def _work_of(peer: Peer, last: int) -> dict[str, Any]:
    ready = peer.happened(events.StateReady)[0]
    return {
        "state_from": ready.source,
        "state_bytes_received": ready.bytes_received,
        "tokens": sum(event.tokens for event in peer.happened(events.UpdateReady) if event.round <= last),
        "late_updates": len(peer.happened(events.UpdateLate)),
        "corpora": sorted({event.corpus for event in peer.happened(events.ShardReady)}),
    }


if __name__ == "__main__":
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
    print(json.dumps(train(int(sys.argv[1]))))
