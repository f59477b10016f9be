"""Runs the bootstrap node and two volunteers, and takes the model home while they train. Prints one JSON document.

`join` listens on every interface, so this program is started in a network namespace that has only loopback.
"""

import fcntl
import importlib
import json
import signal
import socket
import struct
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from swarm import events
from swarm.charter import files
from tests.processes.commands import COMMAND, Peer, RunningCommand, digests_by_round, run_json, wait_for

LIMIT_S = 3600.0
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1


def run_tapestry(*argv: object) -> dict[str, Any]:
    """Print and run a `tapestry` command that must succeed, and return its JSON document."""
    print("$ tapestry", *argv, file=sys.stderr, flush=True)
    return run_json(*argv)


def train(tokens: int) -> dict[str, Any]:
    # The export needs these modules. If it imported them itself, the trainers would keep training meanwhile.
    for name in ("peers.models.weights", "transformers.modeling_utils"):
        importlib.import_module(name)
    with ExitStack() as stack:
        node = RunningCommand("bootstrap", "--charter", "run/charter.toml", "--json")
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        assert node.is_running, node.stderr
        invite = json.loads(node.stdout)["invite"]
        without_cache = ("env", f"HF_HUB_CACHE={Path('no-cache').absolute()}", *COMMAND)
        peers = [
            # Without a cap on its traffic, it would prefer the quick download on loopback to its cached model.
            Peer(Path("has-the-model"), invite, "--yes", "--monthly-gb", 100_000, subcommand="join"),
            Peer(Path("has-nothing"), invite, "--yes", subcommand="join", command=without_cache),
        ]
        for peer in peers:
            stack.callback(peer.kill)
        _await_tokens(peers, tokens)
        exported = run_tapestry("export", invite, "--out", "model")
        for peer in peers:
            peer.process.send_signal(signal.SIGINT)
        assert [peer.end() for peer in peers] == [0, 0], [peer.stderr for peer in peers]
    last = exported["round"]
    return {
        "exported_round": last,
        "forks": sum(len(digests) > 1 for digests in digests_by_round(*peers).values()),
        "peers": {peer.state.name: _work_of(peer, last) for peer in peers},
    }


def _await_tokens(peers: list[Peer], tokens: int) -> None:
    """Wait until the model holds this many tokens. On a busy machine, the number of timed rounds would not tell."""
    last = 0
    fragments = files.read(Path("run/charter.toml")).charter.training.fragments

    def has_moved() -> bool:
        assert all(peer.is_running for peer in peers), [peer.stderr for peer in peers]
        return max(peer.round for peer in peers) > last

    while True:
        wait_for(f"round {last + 1}", has_moved, LIMIT_S)
        last = max(peer.round for peer in peers)
        # Each fragment holds only the steps up to its last round.
        trained_tokens = sum(_tokens(peer, last - back) for peer in peers for back in range(fragments)) // fragments
        print(f"round {last}: {trained_tokens:,} of {tokens:,} tokens", file=sys.stderr, flush=True)
        if (
            trained_tokens >= tokens
            and last >= fragments
            and all(peer.events_of(events.FirstCounted) for peer in peers)
        ):
            return


def _tokens(peer: Peer, last: int) -> int:
    """Return the tokens of a peer's updates up to round `last`."""
    return sum(event.tokens for event in peer.events_of(events.UpdateReady) if event.round <= last)


def _work_of(peer: Peer, last: int) -> dict[str, Any]:
    ready = peer.events_of(events.StateReady)[0]
    return {
        "state_from": ready.source,
        "state_bytes_received": ready.bytes_received,
        "tokens": _tokens(peer, last),
        "late_updates": len(peer.events_of(events.UpdateLate)),
        "corpora": sorted({event.corpus for event in peer.events_of(events.ShardReady)}),
    }


if __name__ == "__main__":
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
    print(json.dumps(train(int(sys.argv[1]))))
