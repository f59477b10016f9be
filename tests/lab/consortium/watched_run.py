"""Trains the tutorial's run in terminals of one machine, and measures each peer's memory."""

import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import msgspec

from swarm import events
from tests.lab.billion.watch import Watch
from tests.lab.consortium.fourth_member import Terminals
from tests.lab.consortium.tutorial import Tutorial
from tests.processes.commands import Peer


def train(tutorial: Tutorial) -> dict[str, Any]:
    """Train the run from the start, and return what each peer has used. This changes into the tutorial's folder."""
    shutil.rmtree(tutorial.folder, ignore_errors=True)
    tutorial.prepare()
    watches: dict[str, Watch] = {}
    with ExitStack() as stack:
        terminals = Terminals(stack)

        def start(name: str, command: str, argv: Sequence[str]) -> Peer:
            peer = terminals.start(name, command, argv)
            if command == "join":
                watches[name] = Watch(peer.pid, "run")
                stack.callback(watches[name].end)
            return peer

        peers = tutorial.train(start)
    return {"peers": {name: _facts(peer, watches[name]) for name, peer in peers.items()}}


def _facts(peer: Peer, watch: Watch) -> dict[str, Any]:
    return {
        "rounds": peer.round,
        "trainer": peer.events_of(events.TrainerSetUp)[0].reason,
        "used": msgspec.to_builtins(watch.used),
    }
