"""Checks that a peer trains a model far larger than its graphics card, by streaming it: `make lab NAME=streamed`.

The card is simulated. The model's weights, in bfloat16, are four times its memory.
"""

import argparse
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from benchmarks.harness import fingerprint, print_progress
from swarm import events
from swarm.charter.manifest import Training
from swarm.charter.signing import run_id
from tests.processes.commands import Peer
from tests.processes.conftest import LOOPBACK, Bootstrap
from tests.processes.credentials import TINY_MODEL, Credentials
from tests.simulated_device import Card, Machine
from tests.summary import report_bars

DEEP = TINY_MODEL | {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 48}
TRAINING = Training(inner_steps=1, batch_size=2, sequence_length=16, inner_lr=1e-3)
TIMES = 4


def train_on_a_small_card(folder: Path, rounds: int) -> dict[str, Any]:
    """The peer chooses its memory mode by itself. The card refuses every allocation beyond its memory."""
    credentials = Credentials(folder / "credentials", model=DEEP, training=TRAINING, chunk_elements=2**16)
    alone = replace(credentials.charter.genesis, peers=(credentials.peers["ada"].peer_id,))
    credentials.charter = replace(credentials.charter, genesis=alone)
    credentials.run_id = run_id(credentials.charter)
    credentials.sign(credentials.charter, credentials.charter_path)
    weights_bytes = 2 * credentials.charter.model.parameters
    card = Card(memory_bytes=weights_bytes // TIMES)
    peer = _train(credentials, folder / "card", rounds, Machine(folder, [card]).environment)
    losses = _losses(peer)
    on_cpu = _losses(_train(credentials, folder / "cpu", rounds, {}))
    set_up = peer.events_of(events.TrainerSetUp)[-1]
    return {
        "parameters": credentials.charter.model.parameters,
        "weights_bytes": weights_bytes,
        "card_bytes": set_up.memory_bytes,
        "rung": set_up.rung,
        "reason": set_up.reason,
        "rounds": len(_counted(peer)),
        "losses": losses,
        "float32_losses": on_cpu,
        "bars": {
            "weights_are_four_times_the_card": weights_bytes >= TIMES * set_up.memory_bytes,
            "loss_falls": losses[-1] < losses[0] - 0.1 * (rounds - 1) and not peer.events_of(events.StepsSkipped),
            "as_in_float32": losses[0] - losses[rounds - 1] > 0.9 * (on_cpu[0] - on_cpu[rounds - 1]),
            "exported": peer.end() == 0 and (peer.state / "shared-base" / "config.json").exists(),
        },
    }


def _train(credentials: Credentials, folder: Path, rounds: int, environment: dict[str, str]) -> Peer:
    folder.mkdir()
    with ExitStack() as stack:
        bootstrap = Bootstrap(credentials, folder / "bootstrap")
        stack.callback(bootstrap.kill)
        # `--anyway`, since a real card's driver alone takes more than this card has.
        argv = (*credentials.of("ada").options(), "--join", bootstrap.start(), "--listen", LOOPBACK, "--anyway")
        peer = Peer(folder / "ada", *argv, environment=environment)
        stack.callback(peer.kill)
        for count in range(1, rounds + 1):
            peer.wait_for(events.RoundCommitted, lambda _, count=count: len(_counted(peer)) >= count)
            print_progress(f"{folder.name}: {count} of {rounds} rounds")
        peer.end(signal.SIGINT)
    return peer


def _losses(peer: Peer) -> list[float]:
    return [round(event.loss, 3) for event in peer.events_of(events.UpdateReady) if event.tokens]


def _counted(peer: Peer) -> list[events.RoundCommitted]:
    return [event for event in peer.events_of(events.RoundCommitted) if peer.id in event.contributors]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="a batch of 32 tokens hides the gain of a single step")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    result: dict[str, Any] = {"command": "python -m tests.lab.streamed", "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch:
        result |= train_on_a_small_card(Path(scratch), options.rounds)
    return report_bars(options.out, result)


if __name__ == "__main__":
    sys.exit(main())
