"""One of two ranks, which prints what it discovers: first on one host, and then with the second rank on another.

    python -m tests.unit.diloco.two_hosts FOLDER

The folder's file `boot_id` identifies the other host.
"""

import os
import sys
from datetime import timedelta
from pathlib import Path

import torch.distributed as dist

from swarm.diloco import ranks
from swarm.errors import UsageError


def main(folder: Path) -> None:
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", f"file://{folder}/store", timedelta(minutes=2), world_size=2, rank=rank)
    print(ranks.discover_ranks().count)

    if rank == 1:
        ranks._BOOT_ID = folder / "boot_id"
    try:
        ranks.discover_ranks()
    except UsageError as error:
        print(error)

    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
