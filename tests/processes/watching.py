"""An observer without a screen, which a test can start inside a network namespace.

    python -m tests.processes.watching MULTIADDR KEY PASSPORT PEERS

It prints its view of the run as JSON, once the number of peers that have reported their figures reaches PEERS.
"""

import asyncio
import sys
from pathlib import Path

import msgspec

from peers.tools.watch.source import Source


async def main() -> None:
    address, key, passport, peers = sys.argv[1:]
    source = Source(address, None, run_id=None, passport=Path(passport), identity=Path(key))
    watching = asyncio.create_task(source.watch())
    while source.scene.view.totals.reporting_peers < int(peers):
        changed = asyncio.create_task(source.scene.changed.wait())
        await asyncio.wait((watching, changed), return_when=asyncio.FIRST_COMPLETED)
        if watching.done():
            watching.result()  # raises the error that has ended it
    print(msgspec.json.encode(source.scene.view).decode(), flush=True)
    watching.cancel()
    await asyncio.wait([watching])


if __name__ == "__main__":
    asyncio.run(main())
