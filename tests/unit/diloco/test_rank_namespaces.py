"""Ranks share a node only where a process id means the same to all of them."""

import os
import subprocess
import sys
from pathlib import Path

from tests.long import LONG

RANK = """
import os, sys
from datetime import timedelta
from pathlib import Path
import torch.distributed as dist
from swarm.diloco import ranks
from swarm.errors import UsageError

folder, number = Path(sys.argv[1]), int(os.environ["RANK"])
dist.init_process_group("gloo", f"file://{folder}/store", timedelta(minutes=2), world_size=2, rank=number)
print(ranks.discover_ranks().count)
if number:
    ranks._BOOT_ID = folder / "boot_id"
try:
    ranks.discover_ranks()
except UsageError as error:
    print(error)
dist.barrier()
dist.destroy_process_group()
"""


@LONG
def test_all_ranks_refuse_another_host_though_the_launcher_does_not_name_it(tmp_path: Path) -> None:
    """As under plain `srun`, which sets no LOCAL_WORLD_SIZE."""
    (tmp_path / "boot_id").write_text("of another host")
    command = [sys.executable, "-c", RANK, tmp_path]
    shared = {"WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
    ranks = [
        subprocess.Popen(command, env=os.environ | shared | {"RANK": number}, stdout=subprocess.PIPE, text=True)
        for number in "01"
    ]
    for output, _ in [rank.communicate() for rank in ranks]:
        assert output.startswith("2\na peer is one machine")
