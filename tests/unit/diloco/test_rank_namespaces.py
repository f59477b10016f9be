"""The ranks (training processes) of one peer must be on one host, because they share the node's memory.

Ranks find out by comparing the kernel's boot id, among other things.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.long import LONG

RANK_SCRIPT = """
import os, sys
from datetime import timedelta
from pathlib import Path
import torch.distributed as dist
from swarm.diloco import ranks
from swarm.errors import UsageError

folder = Path(sys.argv[1])
rank = int(os.environ["RANK"])
dist.init_process_group("gloo", f"file://{folder}/store", timedelta(minutes=2), world_size=2, rank=rank)

# On one host, the ranks find each other.
print(ranks.discover_ranks().count)

# Now the second rank pretends to be on another host.
if rank == 1:
    ranks._BOOT_ID = folder / "boot_id"
try:
    ranks.discover_ranks()
except UsageError as error:
    print(error)

dist.barrier()
dist.destroy_process_group()
"""


def start_rank(rank: int, folder: Path) -> subprocess.Popen[str]:
    environment = os.environ | {"RANK": str(rank), "WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-c", RANK_SCRIPT, folder]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)


@LONG
def test_all_ranks_refuse_another_host_though_the_launcher_does_not_name_it(tmp_path: Path) -> None:
    """Plain `srun` is such a launcher: it sets no LOCAL_WORLD_SIZE."""
    (tmp_path / "boot_id").write_text("of another host")

    processes = [start_rank(rank, tmp_path) for rank in range(2)]
    outputs = [process.communicate()[0] for process in processes]

    for output in outputs:
        rank_count, refusal = output.split("\n", maxsplit=1)
        assert rank_count == "2"
        assert refusal.startswith("a peer is one machine")
