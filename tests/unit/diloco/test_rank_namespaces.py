"""The ranks (training processes) of one peer must be on one host, because they share the node's memory.

Ranks find out by comparing the kernel's boot id, among other things.
"""

import os
import subprocess
from pathlib import Path

from tests.long import LONG


def start_rank(python: list[str], rank: int, folder: Path) -> subprocess.Popen[str]:
    environment = os.environ | {"RANK": str(rank), "WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
    command = [*python, "tests.unit.diloco.two_hosts", folder]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)


@LONG
def test_all_ranks_refuse_another_host_though_the_launcher_does_not_name_it(
    forked_python: list[str], tmp_path: Path
) -> None:
    """Plain `srun` is such a launcher: it sets no LOCAL_WORLD_SIZE."""
    (tmp_path / "boot_id").write_text("of another host")

    processes = [start_rank(forked_python, rank, tmp_path) for rank in range(2)]
    outputs = [process.communicate()[0] for process in processes]

    for output in outputs:
        rank_count, refusal = output.split("\n", maxsplit=1)
        assert rank_count == "2"
        assert refusal.startswith("a peer is one machine")
