"""Measures how fast a peer gives its graphics card to a game, and returns afterwards: `make lab NAME=game`.

The card is simulated. The game first wants half of its memory, and later only its time.

The game takes whatever is free until it has enough. A stand-in for NVML reports the simulated card's state.
The trainer's session gets its normal share of the processors back, because it would starve beside other suites.
"""

import argparse
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from benchmarks.harness import fingerprint, print_progress
from swarm import events
from swarm.charter.manifest import Training
from swarm.charter.signing import run_id
from tests.processes.commands import Peer, command_line, descendants, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap
from tests.processes.credentials import TINY_MODEL, Credentials
from tests.simulated_device import Card, Machine
from tests.simulated_device.machine import reserved_bytes
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml
from tests.summary import report_bars

CARD = Card(memory_bytes=2**26, precisions=())
WIDE = TINY_MODEL | {"hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 2}
"""Its weights, gradients and optimizer state take over half of the card, so an emptied cache would not be enough."""
TRAINING = Training(inner_steps=1, batch_size=8, sequence_length=64, inner_lr=1e-3)
BAR_S = 10.0
PLAYS_S = 10.0
LIMIT_S = 600.0


class Game:
    """A game that wants `wanted_bytes` of the card's memory and `percent` of its time."""

    def __init__(self) -> None:
        self.wanted_bytes = self.held_bytes = self.percent = self.trainer_bytes = 0

    def run(self, machine: Machine, nvml: SimulatedNvml, peer: Peer) -> None:
        while peer.is_running:
            trainers = [pid for pid in descendants(peer.pid) if "peers.training.trainer" in command_line(pid)]
            for pid in trainers:
                with suppress(OSError):
                    Path(f"/proc/{pid}/autogroup").write_text("0")
            self.trainer_bytes = sum(map(reserved_bytes, trainers))
            self.held_bytes = min(self.wanted_bytes, CARD.memory_bytes - self.trainer_bytes)
            machine.fill(self.held_bytes)
            used_bytes = self.held_bytes + self.trainer_bytes
            card = NvmlCard(
                used_bytes=used_bytes,
                free_bytes=CARD.memory_bytes - used_bytes,
                trainer_percent=100 if self.trainer_bytes else 0,
                game_percent=self.percent,
            )
            nvml.show(card)
            time.sleep(0.5)


def measure(folder: Path) -> dict[str, Any]:
    credentials = Credentials(folder / "credentials", model=WIDE, training=TRAINING, chunk_elements=2**16)
    alone = replace(credentials.charter.genesis, peers=(credentials.peers["ada"].peer_id,))
    credentials.charter = replace(credentials.charter, genesis=alone)
    credentials.run_id = run_id(credentials.charter)
    credentials.sign(credentials.charter, credentials.charter_path)
    machine = Machine(folder, [CARD])
    nvml = SimulatedNvml(folder)
    game = Game()
    environment = machine.environment | nvml.environment(machine.environment["PYTHONPATH"])
    with ExitStack() as stack:
        bootstrap = Bootstrap(credentials, folder / "bootstrap")
        stack.callback(bootstrap.kill)
        argv = (
            *credentials.of("ada").options(),
            "--join",
            bootstrap.start(),
            "--listen",
            LOOPBACK,
            "--machine",
            "shared",
        )
        argv += ("--anyway", "--memory-mode", "float32")  # a real card's driver alone takes more than this card has
        peer = Peer(folder / "ada", *argv, environment=environment)
        thread = threading.Thread(target=game.run, args=(machine, nvml, peer))
        thread.start()
        stack.callback(thread.join)
        stack.callback(peer.kill)
        _time_until_counted(peer)
        read_nice = partial(os.getpriority, os.PRIO_PROCESS, peer.child("peers.training.trainer"))
        wait_for("the trainer's low priority", lambda: read_nice() > 0)
        nice = read_nice()
        memory = _play(peer, game, CARD.memory_bytes // 2, 0)
        busy = _play(peer, game, 0, 60)
        starts = len(peer.events_of(events.NodeStarted))
    return {
        "card_bytes": CARD.memory_bytes,
        "trainer_nice": nice,
        "session_nice": 0,
        "load_average": round(os.getloadavg()[1], 1),
        "game_wants_memory": memory,
        "game_wants_time": busy,
        "bars": {
            "trainer_held_over_half_and_left_a_tenth": 0.5 < memory["trainer_share"] <= 0.9,
            "half_of_the_card_within_ten_seconds": memory["served_s"] <= BAR_S,
            "its_time_within_ten_seconds": busy["served_s"] <= BAR_S,
            "resumed_once_after_each_game": starts == 3,
        },
    }


def _play(peer: Peer, game: Game, wanted_bytes: int, percent: int) -> dict[str, float]:
    """Play one game, and return how long the peer took to give way, and to count again afterwards."""
    time.sleep(PLAYS_S)  # the peer must not pause without a game
    figures = {"trainer_share": round(game.trainer_bytes / CARD.memory_bytes, 2)}
    game.wanted_bytes = wanted_bytes
    game.percent = percent
    figures["served_s"] = _time_until(peer, lambda: game.held_bytes == wanted_bytes and not game.trainer_bytes)
    print_progress(str(figures))
    time.sleep(PLAYS_S)
    game.wanted_bytes = game.percent = 0
    return figures | {"counts_again_s": _time_until_counted(peer)}


def _time_until_counted(peer: Peer) -> float:
    """Wait until one more of the peer's updates counts, and return the seconds that this took."""

    def rounds() -> int:
        return sum(peer.id in event.contributors for event in peer.events_of(events.RoundCommitted))

    before = rounds()
    return _time_until(peer, lambda: rounds() > before)


def _time_until(peer: Peer, condition: Callable[[], bool]) -> float:
    began_s = time.monotonic()
    wait_for("the peer", lambda: condition() or not peer.is_running, LIMIT_S)
    assert peer.is_running, peer.stderr
    return round(time.monotonic() - began_s, 1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    result: dict[str, Any] = {"command": "python -m tests.lab.game", "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch:
        result |= measure(Path(scratch))
    return report_bars(options.out, result)


if __name__ == "__main__":
    sys.exit(main())
