"""A script that stores two pieces of a download in the folder in its argument, and then kills itself."""

import asyncio
import os
import signal
import sys
from pathlib import Path

from swarm.chain.run import Run
from swarm.sync.partial import DownloadStore
from tests.unit.chain.samples import make_chain, small_charter
from tests.unit.sync.pieces import keep_pieces

RUN = Run(small_charter())
HEAD = make_chain(RUN, rounds=1)[0].after
PIECES_BEFORE_KILL = (0, 3)


async def main(folder: Path) -> None:
    await keep_pieces(DownloadStore(RUN, folder, notify=print), HEAD, PIECES_BEFORE_KILL)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
