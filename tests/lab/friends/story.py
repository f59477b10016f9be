"""The course of the friends' run, and the figures that it leaves in the machines' events."""

import signal
import sys
import time
from typing import Any

from swarm import events
from tests.lab.friends.machines import Machines
from tests.processes.commands import Peer, digests_by_round, wait_for

LIMIT_S = 900.0
_REST_ROUNDS = 3
_TURN_ROUNDS = 3
"""One for each fragment of the model."""


def play(machines: Machines, round_s: float) -> dict[str, Any]:
    """Let the PCs take turns, and return the figures. At the end all are off, and `model` holds the export."""
    server = machines.server
    began_s = time.monotonic()
    steps: list[dict[str, Any]] = []

    def reached(what: str) -> None:
        steps.append({"what": what, "round": server.round, "at_s": round(time.monotonic() - began_s)})
        print(steps[-1], file=sys.stderr, flush=True)

    for name in ("ada", "bo"):
        alone = machines.join(name)
        _await_counted(server, alone)
        _stop(alone)
        reached(f"{name} has trained alone, and stopped")
    time.sleep(round_s)  # a round in progress may still end
    before = server.round
    time.sleep(_REST_ROUNDS * round_s)
    rounds_at_rest = server.round - before
    reached("all have rested")

    ada = machines.join("ada")
    bo = machines.join("bo")
    _await_counted(server, ada, bo)
    reached("ada and bo are back, and have trained together")
    bo.kill()
    cy = machines.join("cy")
    _await_counted(server, ada, cy)
    reached("bo was killed; cy is new, and has trained with ada")
    _stop(ada, cy)
    exported = machines.export("model")
    reached("all PCs are off, and the founder has exported the model")

    digests = digests_by_round(*machines.started)
    return {
        "steps": steps,
        "rounds_with_updates": len(digests),
        "rounds_at_rest": rounds_at_rest,
        "forks": sum(len(round_digests) > 1 for round_digests in digests.values()),
        "chains_left": sum(len(peer.events_of(events.ChainSwitched)) for peer in machines.started),
        "exported_round": exported["round"],
        "export_is_newest": digests[max(digests)] == {exported["state_digest"]} and not exported["warnings"],
        "starts": [_start_of(peer, server) for peer in machines.started[1:]],
    }


def _await_counted(server: Peer, *peers: Peer) -> None:
    """Waits for new rounds that count the updates of all these peers."""
    before = server.round

    def are_counted() -> bool:
        for peer in (server, *peers):
            assert peer.is_running, f"{peer.state.name} has ended: {peer.stderr}"
        if not all(peer.events_of(events.FirstCounted) for peer in peers):
            return False
        later = (event for event in server.events_of(events.RoundCommitted) if event.round > before)
        return sum({peer.id for peer in peers} <= set(event.contributors) for event in later) >= _TURN_ROUNDS

    wait_for(f"rounds with {' and '.join(peer.state.name for peer in peers)}", are_counted, LIMIT_S)


def _stop(*peers: Peer) -> None:
    for peer in peers:
        peer.process.send_signal(signal.SIGINT)
    for peer in peers:
        assert peer.end(limit_s=LIMIT_S) == 0, peer.stderr


def _start_of(peer: Peer, server: Peer) -> dict[str, Any]:
    """Return how one start of a PC went: where its state came from, and how soon it counted."""
    ready = peer.events_of(events.StateReady)[0]
    bases = {event.state_digest for event in server.events_of(events.RoundCommitted)}
    return {
        "machine": peer.state.name,
        "reachable": peer.events_of(events.Reachable)[0].how,
        "from_round": ready.round,
        "from_a_trained_base": ready.digest in bases,
        "state_from": ready.source,
        "state_bytes_received": ready.bytes_received,
        "first_counted_s": round(peer.events_of(events.FirstCounted)[0].seconds),
    }
