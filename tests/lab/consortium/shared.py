"""The shared run: the tutorial's lines on the members' machines, and the facts that its peers leave."""

import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from peers.tools.lineage.base import verify_base
from swarm import events
from tests.lab.consortium.machines import IMITATIONS, Institutions
from tests.lab.consortium.tutorial import Tutorial
from tests.processes.commands import Peer, digests_by_round, run_in_process


def train(tutorial: Tutorial, model: str) -> dict[str, Any]:
    """Train the tutorial's run from the start, and return its figures. This changes into the tutorial's folder."""
    shutil.rmtree(tutorial.folder, ignore_errors=True)
    tutorial.prepare()
    with ExitStack() as stack:
        peers = tutorial.train(Institutions(stack, model).start)
    for name, peer in peers.items():
        Path(name).symlink_to(peer.state)  # the tutorial's later lines look there
    digests = digests_by_round(*peers.values())
    commits = [event for peer in peers.values() for event in peer.events_of(events.RoundCommitted)]
    return {
        "rounds": max(digests),
        "forks": sum(len(round_digests) > 1 for round_digests in digests.values()),
        "sums_crossed_borders": sorted({event.crossed for event in commits}),
        "peers": {name: {"imitation": IMITATIONS[name]} | _facts(peer, peers) for name, peer in peers.items()},
    }


def use(tutorial: Tutorial) -> dict[str, Any]:
    """Run the tutorial's export, eval and sample commands, and return those of their fields that name no path."""
    shutil.rmtree("model", ignore_errors=True)
    documents = tutorial.use()
    fields = {"export": ("round", "state_digest"), "eval": ("loss", "round0", "tokens"), "sample": ("prompt", "text")}
    return {command: {name: documents[command][name] for name in names} for command, names in fields.items()}


def _facts(peer: Peer, peers: dict[str, Peer]) -> dict[str, Any]:
    """Return what the events and ledgers of all peers show about one of them."""
    others = [other for other in peers.values() if other is not peer]
    counted = {
        event.round for other in others for event in other.events_of(events.RoundCommitted) if peer.id in event.trained
    }
    tokens_by_round = {event.round: event.tokens for event in peer.events_of(events.UpdateReady)}
    notaries = [f"--notary={other.state}" for other in others]
    sent = (entry for other in others for entry in other.ledger() if entry["peer"] == peer.id)
    return {
        "region": peer.events_of(events.NodeStarted)[-1].region,
        "reachable": peer.events_of(events.Reachable)[-1].how,
        "sandbox": peer.events_of(events.TrainerReady)[-1].isolation,
        "trainer": peer.events_of(events.TrainerSetUp)[0].reason,
        "file_bytes_from_peers": sum(entry["bytes"] for entry in sent if entry["kind"] == "model-files"),
        "tokens": sum(tokens for number, tokens in tokens_by_round.items() if number in counted),
        "late_updates": len(peer.events_of(events.UpdateLate)),
        "state_digest": verify_base(peer.state, None).position.state_digest.hex(),
        "ledger_verifies": run_in_process("audit", "verify", peer.state, *notaries).returncode == 0,
    }
