"""Runs heats: four peers of one contestant on a network of their own. Heats mostly sleep, so several run at once."""

import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import mean
from typing import Any

import numpy as np
import psutil
import torch

from benchmarks.harness import BenchError, print_progress
from benchmarks.wan import lab, namespace
from benchmarks.wan.topology import host_outer
from benchmarks.workers import process_group
from peers.models.model import build, load_vector
from peers.models.scoring import bits_per_byte
from tests.lab.race.course import DURATION_S, LENGTH, PEERS, STEP_S, Course
from tests.lab.race.ours import Ours
from tests.lab.race.peer import SCORED_AT_S, Log, Participant, train
from tests.lab.race.theirs import Setting, Theirs

HELD_OUT_BYTES = 16_384
_LIMIT_S = 300.0
_FORK = multiprocessing.get_context("fork")
"""Peers inherit the imports of torch, transformers and hivemind."""

Entry = tuple[Course, Setting | None]
"""None stands for Tapestry."""


def run(entries: Sequence[Entry], folder: Path) -> list[dict[str, Any]]:
    """The figures of each entry. The clocks start when all peers of all heats hold the first weights."""
    torch.set_num_threads(1)
    with ExitStack() as stack:
        heats = [_Heat(*entry, Path(tempfile.mkdtemp(prefix="heat-", dir=folder)), stack) for entry in entries]
        for heat in heats:
            heat.receive()
        for heat in heats:
            heat.start()
        for tenth in range(10):
            print_progress(f"{len(heats)} heats: {tenth * DURATION_S / 10:.0f} of {DURATION_S:.0f} s")
            for heat in heats:
                heat.check()
            time.sleep(DURATION_S / 10)
        used = [heat.used() for heat in heats]
        logs = [heat.receive() for heat in heats]
    return [_figures(course, log) | more for (course, _), log, more in zip(entries, logs, used, strict=True)]


class _Heat:
    """The four peer processes of one contestant, and their network."""

    def __init__(self, course: Course, setting: Setting | None, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._lab = stack.enter_context(lab.start_lab(course.topology))
        self._pipes: list[Connection] = []
        self._pids: list[int] = []
        first = partial(_first, folder / "first")
        for rank in range(PEERS):
            participant = Participant(
                course=course, rank=rank, address=str(host_outer(rank)), folder=folder, first=first
            )
            near, far = _FORK.Pipe()
            process = _FORK.Process(target=_peer, args=(participant, setting, self._lab.namespace_of(rank), far))
            process.start()
            far.close()
            assert process.pid is not None
            stack.callback(process.join)
            stack.callback(_end, process.pid)
            self._pipes.append(near)
            self._pids.append(process.pid)

    def receive(self) -> list[Any]:
        """The next message of each peer."""
        messages = []
        for rank, pipe in enumerate(self._pipes):
            with suppress(EOFError):
                if pipe.poll(_LIMIT_S):
                    message = pipe.recv()
                    if not isinstance(message, Exception):
                        messages.append(message)
                        continue
            raise self._failure(rank)
        return messages

    def check(self) -> None:
        """Raises BenchError if a peer has stopped before the end."""
        self._lab.check()
        for rank, pipe in enumerate(self._pipes):
            if pipe.poll():
                raise self._failure(rank)

    def _failure(self, rank: int) -> BenchError:
        return BenchError(f"peer {rank} has failed:\n{(self._folder / f'peer-{rank}.log').read_text()[-3000:]}")

    def start(self) -> None:
        self._counters = self._lab.counters()
        self._cpu_before_s = self._cpu_s()
        for pipe in self._pipes:
            pipe.send(None)

    def used(self) -> dict[str, Any]:
        counters = self._lab.counters().since(self._counters)
        return {
            "sent_bytes_per_peer": round(mean(host.out_bytes for host in counters.hosts)),
            "core_drops": counters.core_drops,
            "cpu_s": round(self._cpu_s() - self._cpu_before_s, 1),
            "load_1m": round(os.getloadavg()[0], 1),
        }

    def _cpu_s(self) -> float:
        return self._lab.cpu_s() + sum(process_group.cpu_s(process_group.members(pid)) for pid in self._pids)


def _peer(participant: Participant, setting: Setting | None, host: Path, pipe: Connection) -> None:
    """Run one peer in its host's namespace: report ready, wait for the start, train, and send back the log."""
    os.setpgid(0, 0)
    namespace.enter_path(host)
    with (participant.folder / f"peer-{participant.rank}.log").open("w") as screen:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(screen.fileno(), stream.fileno())
    try:
        model = build(participant.course.charter.model.config_json)
        contestant = Ours(participant, model) if setting is None else Theirs(setting, participant, model)
        pipe.send(None)
        if pipe.poll(_LIMIT_S):
            pipe.recv()
            pipe.send(train(participant, model, contestant))
            pipe.poll(_LIMIT_S)  # other peers may still need this one
    except Exception as error:  # noqa: BLE001
        sys.excepthook(type(error), error, error.__traceback__)
        pipe.send(RuntimeError())  # children hold the pipe open


def _first(path: Path, own: str) -> str:
    """Write the first peer's address to `path` if `own` is given, and return it once it is there."""
    if own:
        path.with_suffix(".new").write_text(own)
        path.with_suffix(".new").replace(path)
    while not path.exists():
        time.sleep(0.1)
    return path.read_text()


def _end(pid: int) -> None:
    for member in {pid, *process_group.members(pid)}:
        with suppress(psutil.NoSuchProcess):
            # torch's manager of shared memory removes hivemind's files in /dev/shm, and then ends by itself.
            process = psutil.Process(member)
            if process.name() != "torch_shm_manager":
                process.kill()


def _figures(course: Course, logs: list[Log]) -> dict[str, Any]:
    """Score the mean of the peers' weights at each instant, and return the curve with the heat's other figures."""
    model = build(course.charter.model.config_json)
    curve = []
    for at_s, *weights in zip(SCORED_AT_S, *(log.weights for log in logs), strict=True):
        load_vector(model, np.mean(weights, axis=0))
        curve.append((at_s, round(bits_per_byte(model, course.held_out, LENGTH, HELD_OUT_BYTES), 4)))
    steps = sum(log.steps for log in logs)
    return {
        "bits_per_byte": curve[-1][1],
        "compute_share": round(steps * STEP_S / (PEERS * DURATION_S), 3),
        "overrun_share": round(sum(log.overruns for log in logs) / steps, 3),
        **logs[0].figures,
        "curve": curve,
    }
