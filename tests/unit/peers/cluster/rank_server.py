"""Starts the ranks of many jobs from one process, so that they share its slow imports. See `scripted.launcher`."""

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


def _rank(main: Callable[[], None], rank: int, ranks: int, store: str) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group = partial(dist.init_process_group, init_method=store, rank=rank, world_size=ranks)
    with Path(sys.argv[1], "log").open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    main()


def _serve(main: Callable[[], None]) -> None:
    gc.freeze()
    # With more ranks than cores, gloo's thread would preempt the holder of a lock, and then spin on it.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    fork = multiprocessing.get_context("fork").Process
    for line in sys.stdin:
        count, *sys.argv[1:] = json.loads(line)
        store = f"file://{tempfile.mkdtemp(dir=sys.argv[1])}/store"
        ranks = [fork(target=_rank, args=(main, rank, count, store)) for rank in range(count)]
        for each in ranks:
            each.start()
        while not wait([sys.stdin], 0.1):
            if any(each.exitcode for each in ranks):
                Path(sys.argv[1], "failed").touch()
                break
        for each in ranks:
            each.kill()
            each.join()


if __name__ == "__main__":
    script = Path(sys.argv[1])
    sys.path[0] = str(script.parent)
    _serve(importlib.import_module(script.stem).main)
