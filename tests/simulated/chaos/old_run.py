"""Plays a run with an earlier release's code until one of its votes, and prints all disks as they are at that instant.

`upgraded.py` starts it with that release on the path, so it uses only names that 0.8 and 0.9 share.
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


def _content(disk: Any) -> dict[str, Any]:
    files = disk.files
    rounds = {digest: number for number, digest in files._results}
    return {
        "promises": disk.promises,
        "acceptor": files.load_acceptor(),
        "residual": files._residual,
        "spent": files.load_spent(),
        "records": files._records,
        "results": [(rounds.get(digest, 0), digest, list(map(bytes, data))) for digest, data in disk.results.items()],
        "snapshots": {
            number: [np.asarray(vector[:]).tobytes() for vector in files.load_snapshot(number)]
            for number in files.snapshots()
        },
    }


async def _play(order: dict[str, Any]) -> None:
    sim = Simulation(msgspec.convert(order["charter"], Charter), seed=order["seed"])
    sim.write_s = lambda: sim.random.uniform(0.0, 0.05)

    def stop_at_vote(_number: int) -> None:
        states = (state for peer in sim.peers.values() for state in peer.disk.promises)
        if sum(state.accepted is not None for state in states) >= order["votes"]:
            sys.stdout.buffer.write(msgspec.msgpack.encode({n: _content(peer.disk) for n, peer in sim.peers.items()}))
            sys.stdout.flush()
            os._exit(0)

    sim.on_write = stop_at_vote
    for number, dialable, jurisdiction in order["peers"]:
        if number == order["witness"]:
            await sim.start_witness(number)
        else:
            await sim.start(number, dialable=dialable, jurisdiction=jurisdiction)
    await asyncio.sleep(600)
    sys.exit("the run made too few votes")


if __name__ == "__main__":
    run_virtual(_play(msgspec.json.decode(sys.stdin.buffer.read())))
