"""Checks that killing a cluster's job never tears an update or counts a step twice: `make lab NAME=cluster`.

A job of two ranks is killed at random moments, and started again with another mesh. The gateway's node is scripted.

Step number s of all starts lowers column s of the weights by one. So an update shows which steps it holds: a torn one
has rows that differ, and a step that counts twice adds up to two.
"""

import argparse
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from benchmarks.harness import current_commit, fingerprint, print_progress, to_json
from peers.cluster import job, shared_files
from swarm.charter.manifest import Training
from swarm.node.training.messages import UpdateMade
from tests.unit.peers.gateway.scripted_node import TIMEOUT_S, ScriptedNode, describe_tensors

ROWS = 15
COLUMNS = 16_384
FRAGMENTS = 3
SEED = 0
MESHES = (Shard(0), Shard(1), Replicate())
MOMENTS = ("at a random time", "inside a write of tensors", "inside a write of an answer")


def rank_of_job(folder: Path, rank: int, start: int, steps: Any, fatal: Any) -> None:
    """Run one rank of a job until it is killed.

    `start` counts the job's starts. `steps` and `fatal` are shared with the parent: the number of steps of all starts,
    and the index in `MOMENTS` of the write in which this job dies.
    """
    dist.init_process_group("gloo", f"file://{folder}/store-{start}", rank=rank, world_size=2)
    mesh = init_device_mesh("cpu", (2,))
    write = shared_files.write_atomically

    def sharded(whole: torch.Tensor) -> torch.Tensor:
        return distribute_tensor(whole, mesh, [MESHES[start % len(MESHES)]], src_data_rank=None)

    def write_or_die(path: Path, content: bytes) -> int:
        if fatal.value and path.name.endswith((".safetensors", ".done.json")[fatal.value - 1]):
            path.write_bytes(content[: random.Random(start).randrange(len(content))])  # as if renames were not atomic
            os.kill(os.getpid(), signal.SIGKILL)
        return write(path, content)

    shared_files.write_atomically = write_or_die
    model = torch.nn.ParameterDict({"w": sharded(torch.randn(ROWS, COLUMNS))})
    number = steps.value
    with job.Gateway(folder, job.Engine(model, torch.optim.SGD(model.parameters()))) as gateway, torch.no_grad():
        while gateway.next_step():
            change = torch.zeros(ROWS, COLUMNS)
            change[:, number] = 1
            number += 1
            steps.value = number
            model["w"].sub_(sharded(change))
            time.sleep(0.03)
            gateway.count_step(1, None)


def measure(folder: Path, kills: int) -> dict[str, Any]:
    """Kill and restart the job this many times, and count the steps that the gateway's updates hold."""
    context = multiprocessing.get_context("forkserver")
    draws = random.Random(SEED)
    context.set_forkserver_preload(["benchmarks.harness", "tests.unit.peers.gateway.scripted_node"])
    steps = context.RawValue("i")
    fatal = context.RawValue("i")
    moments = Counter[str]()
    training = Training(inner_steps=2 * FRAGMENTS, fragments=FRAGMENTS, fragment_layout="contiguous", waits=False)
    counted_RC = np.zeros((ROWS, COLUMNS))
    torn = 0
    is_over = threading.Event()

    def schedule() -> None:
        for start in range(kills + 1):
            fatal.value = 0
            first = steps.value
            ranks = [
                context.Process(target=rank_of_job, args=(folder, n, start, steps, fatal), daemon=True) for n in (0, 1)
            ]
            for process in ranks:
                process.start()
            while not counted_RC[:, first].any():
                time.sleep(0.02)
            if start == kills:
                break
            time.sleep(draws.random())
            fatal.value = draws.randrange(len(MOMENTS))
            if fatal.value:
                assert wait([process.sentinel for process in ranks], TIMEOUT_S)
            for process in draws.sample(ranks, 2):
                process.kill()
                process.join()
            moments[MOMENTS[fatal.value]] += 1
            print_progress(f"kill {start + 1} of {kills}: {MOMENTS[fatal.value]}")
        is_over.set()

    with ScriptedNode(folder, describe_tensors({"w": (ROWS, COLUMNS)}), training, COLUMNS) as site:
        threading.Thread(target=schedule, daemon=True).start()
        while not is_over.is_set():
            site.begin_round()
            update_N = site.wait_for_update()
            rows = update_N.reshape(ROWS, COLUMNS)[site.fragments.chunks(site.fragments.of_round(site.round))]
            torn += not ((rows == rows[0]).all() and set(rows[0]) == {0, 1})
            counted_RC += update_N.reshape(ROWS, COLUMNS)
            site.base_N -= 3 * update_N  # as if other peers had gone further
    for process in multiprocessing.active_children():
        process.kill()
    return {
        "kills": dict(moments),
        "updates": site.round,
        "torn_updates": torn,
        "steps_made": steps.value,
        "steps_in_updates": int(counted_RC.any(0).sum()),
        "steps_claimed": sum(message.tokens for message in site.received if isinstance(message, UpdateMade)),
        "steps_counted_twice": int((counted_RC > 1).any(0).sum()),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    result: dict[str, Any] = {
        "command": "python -m tests.lab.cluster.kills",
        "commit": current_commit(),
        "machine": fingerprint(),
    }
    with tempfile.TemporaryDirectory() as scratch:
        result |= measure(Path(scratch), options.kills)
    text = to_json(result)
    print(text)
    if options.out:
        options.out.write_text(text + "\n")
    is_miscounted = result["steps_counted_twice"] or result["steps_claimed"] != result["steps_in_updates"]
    return 1 if result["torn_updates"] or is_miscounted else 0


if __name__ == "__main__":
    sys.exit(main())
