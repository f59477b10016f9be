"""Plays a run with an earlier release's code until a given number of votes, and prints all disks at that instant.

`old_disks.py` starts it with that release on the path, so it uses only names that 0.8 and 0.9 share. It reads
its settings as JSON from standard input, and writes the disks as MessagePack.
"""

import asyncio
import os
import sys
from typing import Any

import msgspec
import numpy as np

from swarm.charter.manifest import Charter
from tests.memory_network import run_virtual  # in 0.9, an alias
from tests.simulation import Simulation


def _dump_disk(disk: Any) -> dict[str, Any]:
    """Return a disk's contents with the fields of `old_disks.OldDisk`."""
    files = disk.files
    round_by_digest = {digest: number for number, digest in files._results}
    results = []
    for digest, chunks in disk.results.items():
        results.append((round_by_digest.get(digest, 0), digest, [bytes(chunk) for chunk in chunks]))

    snapshots = {}
    for number in files.snapshots():
        snapshots[number] = [np.asarray(vector[:]).tobytes() for vector in files.load_snapshot(number)]
    return {
        "promises": disk.promises,
        "acceptor": files.load_acceptor(),
        "residual": files._residual,
        "spent": files.load_spent(),
        "records": files._records,
        "results": results,
        "snapshots": snapshots,
    }


async def _play(settings: dict[str, Any]) -> None:
    sim = Simulation(msgspec.convert(settings["charter"], Charter), seed=settings["seed"])
    sim.write_s = lambda: sim.random.uniform(0.0, 0.05)

    def stop_at_vote(_number: int) -> None:
        votes = []
        for peer in sim.peers.values():
            votes += [state.accepted for state in peer.disk.promises if state.accepted is not None]
        if len(votes) >= settings["votes"]:
            disks = {number: _dump_disk(peer.disk) for number, peer in sim.peers.items()}
            sys.stdout.buffer.write(msgspec.msgpack.encode(disks))
            sys.stdout.flush()
            os._exit(0)  # like a power cut, this lets no peer finish anything

    sim.on_write = stop_at_vote
    for number, dialable, jurisdiction in settings["peers"]:
        if number == settings["witness"]:
            await sim.start_witness(number)
        else:
            await sim.start(number, dialable=dialable, jurisdiction=jurisdiction)
    await asyncio.sleep(600)
    sys.exit("the run made too few votes")


if __name__ == "__main__":
    run_virtual(_play(msgspec.json.decode(sys.stdin.buffer.read())))
