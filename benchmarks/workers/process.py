"""The process that runs one worker. It carries out the harness's commands and replies to each, until told to close.

A *worker* is one peer of the system under test, and the *harness* is the parent process that measures it (see
`interface.py`).

The process leads its own process group, and kills that whole group when the harness ends. The kernel's parent-death
signal would not suffice, because engines start daemons that would survive this process.
"""

import asyncio
import multiprocessing
import os
import sys
import threading
from multiprocessing.connection import Connection, wait
from pathlib import Path
from pkgutil import resolve_name
from typing import Literal, cast

import torch
import uvloop

from benchmarks.harness import BenchError
from benchmarks.wan import namespace
from benchmarks.workers import process_group, sample
from benchmarks.workers.interface import Plan, Rendezvous, Worker, WorkerContext

Command = Literal["prepare", "fill", "go", "check", "close"]
"""`prepare` once; then `fill`, `go`, `check` for every round; `close` at the end. Each comes with a round's number."""


def main(plan: Plan, rank: int, folder: Path, connection: Connection) -> None:
    """Run the worker of one rank. If it raises an error, its last reply is a `BenchError`."""
    os.setpgid(0, 0)
    # Enter the namespace first, because threads and child processes stay in the one in which they start.
    network_namespace = plan.sites[rank].namespace
    if network_namespace:
        namespace.enter_path(network_namespace)
    threading.Thread(target=_die_with_parent, name="die-with-parent", daemon=True).start()
    torch.set_num_threads(plan.threads)
    # This process was spawned, which made "spawn" its default too. Engines get "fork", as when started by hand.
    multiprocessing.set_start_method("fork", force=True)
    try:
        uvloop.run(_serve(plan, rank, folder, connection))
    except EOFError, BrokenPipeError:
        process_group.kill(os.getpid())  # the harness is gone, and the watching thread may not get another turn
    except Exception as error:  # noqa: BLE001 (this supervises foreign code, and reports any failure in one line)
        cause = (str(error).strip() or "no message").splitlines()[0]
        connection.send(BenchError(f"peer {rank} failed: {type(error).__name__}: {cause}"))
    # Engines leave non-daemon threads and processes behind that would keep the interpreter from ending.
    sys.stdout.flush()
    sys.stderr.flush()
    connection.close()
    os._exit(0)


async def _serve(plan: Plan, rank: int, folder: Path, connection: Connection) -> None:
    worker: Worker = resolve_name(plan.sites[rank].worker or plan.worker)()
    context = WorkerContext(plan=plan, rank=rank, rendezvous=Rendezvous(folder), vector=torch.zeros(plan.elements))
    while True:
        # Wait in a thread, so that the engine's own tasks, such as answering its peers, continue between commands.
        command, round_index = await asyncio.to_thread(connection.recv)
        reply: object = None
        match cast(Command, command):
            case "prepare":
                sample.fill(context.vector, round_index=0, rank=rank)  # touches every page before memory is read
                await worker.prepare(context)
            case "fill":
                await asyncio.to_thread(sample.fill, context.vector, round_index=round_index, rank=rank)
            case "go":
                reply = await worker.round()
            case "check":
                await worker.collect()
                reply = sample.rms_error(context.vector, round_index=round_index, world=context.world_size)
            case "close":
                await worker.close()
        connection.send(reply)
        if command == "close":
            return


def _die_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    wait([parent.sentinel])
    process_group.kill(os.getpid())
