"""Forks the ranks of many training jobs from one process, so that they share its slow imports.

`scripted_gateway.job_launcher` runs this file as `rank_server.py SCRIPT`. Each line on its standard input is a JSON
list `[ranks, folder, arguments...]`, which ends the previous job and runs the script's `main` on new ranks. The ranks
print into `folder/log`, and the file `folder/failed` appears if one of them fails.
"""

import gc
import importlib
import json
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path

import torch.distributed as dist


def _run_rank(main: Callable[[], None], folder: Path, rank: int, rank_count: int, store_url: str) -> None:
    """Run `main` as `torchrun` would, except that the ranks meet through a file instead of a port."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(rank_count), GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group = partial(dist.init_process_group, init_method=store_url, rank=rank, world_size=rank_count)
    with (folder / "log").open("a") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    main()


def _run_job(main: Callable[[], None], folder: Path, rank_count: int) -> None:
    """Run one job until a rank fails or the next job is requested."""
    context = multiprocessing.get_context("fork")
    store_url = f"file://{tempfile.mkdtemp(dir=folder)}/store"
    processes = [
        context.Process(target=_run_rank, args=(main, folder, rank, rank_count, store_url))
        for rank in range(rank_count)
    ]
    for process in processes:
        process.start()

    while not wait([sys.stdin], timeout=0.1):
        if any(process.exitcode for process in processes):
            (folder / "failed").touch()
            break

    for process in processes:
        process.kill()
        process.join()


def _serve(main: Callable[[], None]) -> None:
    gc.freeze()
    # With more ranks than cores, gloo's thread would preempt the holder of a lock, and then spin on it.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    for line in sys.stdin:
        rank_count, folder, *arguments = json.loads(line)
        sys.argv[1:] = [folder, *arguments]
        _run_job(main, Path(folder), rank_count)


if __name__ == "__main__":
    script = Path(sys.argv[1])
    sys.path[0] = str(script.parent)
    _serve(importlib.import_module(script.stem).main)
