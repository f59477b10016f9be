"""Charges the real gateway and the real job the time that their work would take on the real model.

They exchange the simulation's small vector through real files, which takes no virtual time. `assumed_hardware` wraps
the functions in which they move weights, and lets each wait as long as `setup.py` assumes. The job has one rank, which
stands for all of them.
"""

# pyright: reportPrivateUsage=false
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Lock
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from torch import Tensor

from benchmarks.home.consortium.processes import Event, Process, Thread, current_process, sleep
from benchmarks.home.consortium.setup import COPY_BYTES_PER_S, GATEWAY_BYTES_PER_S, ConsortiumSetup, count_gpus
from benchmarks.home.links import Direction
from peers.cluster import boxes, job, reader, shared_files, writer
from peers.gateway import contract, folder, reporter, rounds, scoring, weights
from peers.gateway.tensors import TensorRows
from swarm.clock import monotonic_s
from swarm.node.training import link
from swarm.vector.grid import Vector

BEAT_S = 1.0
"""Jobs write their heartbeat this often, and gateways look at the folder when it changes. Real ones are four to ten
times as quick, which would take most of a simulation's processor time."""
_FLOAT_BYTES = 4


class Site:
    """The hardware of one member. Only simulated threads may call its methods, which wait in virtual time."""

    def __init__(self, setup: ConsortiumSetup, element_factor: float) -> None:
        self.element_factor = element_factor
        self._folder = Direction(0.0)
        self._folder.bytes_per_s = 1e9 * setup.folder_gb_per_s
        self.changed = Event()
        """Set when the gateway has a message from its node, or news in the folder."""
        self.is_warming_up = True
        """Until the first job trains, nothing takes time, because a simulation measures a run that is under way."""
        self.skipped_s = 0.0
        """The time that this has saved."""

    def spend(self, seconds: float) -> None:
        """Do some work that takes this long."""
        if self.is_warming_up:
            self.skipped_s += seconds
        else:
            sleep(seconds)

    def use_folder(self, size_bytes: float) -> None:
        """Read or write some real bytes. All transfers of the gateway and the job share the folder's rate."""
        if self.is_warming_up:
            self.skipped_s += size_bytes / self._folder.bytes_per_s
            return
        done = Event()
        self._folder.begin(size_bytes, done.set)
        try:
            done.wait()
        finally:
            self._folder.drop(done.set)

    def convert(self, rows: Iterable[TensorRows]) -> None:
        """Let the gateway read or write some rows, at its own rate or the folder's, whichever is lower."""
        elements = sum(part.in_vector.stop - part.in_vector.start for part in rows)
        size_bytes = _FLOAT_BYTES * elements * self.element_factor
        began_s = monotonic_s() + self.skipped_s
        self.use_folder(size_bytes)
        folder_s = monotonic_s() + self.skipped_s - began_s
        self.spend(max(0.0, size_bytes / GATEWAY_BYTES_PER_S - folder_s))

    def copy(self, size_bytes: float) -> None:
        """Let the job copy some real bytes between its GPUs and its hosts' memory."""
        self.spend(size_bytes / COPY_BYTES_PER_S)


class SiteProcess(Process):
    """A gateway or a job."""

    def __init__(self, site: Site) -> None:
        super().__init__()
        self.site = site


def _site() -> Site:
    process = current_process()
    assert isinstance(process, SiteProcess)
    return process.site


@contextmanager
def assumed_hardware(setup: ConsortiumSetup, element_factor: float) -> Generator[None]:
    """Within the block, gateways and jobs run as `SiteProcess`es in virtual time."""
    real_write = shared_files.write_atomically
    real_await_tensors = shared_files.await_tensors

    def write_atomically(path: Path, content: bytes | bytearray) -> int:
        if path.suffix == ".safetensors":
            _site().use_folder(len(content) * element_factor)
        _site().changed.set()
        return real_write(path, content)

    def await_tensors(path: Path, size_bytes: int) -> dict[str, Tensor]:
        tensors = real_await_tensors(path, size_bytes)
        _site().use_folder(size_bytes * element_factor)
        return tensors

    threading = SimpleNamespace(Thread=Thread, Event=Event, Lock=Lock)
    bytes_factor = count_gpus(setup) / element_factor
    replacements: list[tuple[object, str, object]] = [
        *((module, "process_s", monotonic_s) for module in (folder, link, reporter, rounds)),
        # The time of a job's load decides when it is scored, so this clock includes the load that was skipped.
        (scoring, "process_s", lambda: monotonic_s() + _site().skipped_s),
        *((module, "threading", threading) for module in (job, reader, shared_files, writer)),
        (job, "_BEAT_S", BEAT_S),
        (shared_files, "_FIRST_NOTICE_S", math.inf),  # long waits are in the result, and need no warning
        (writer, "LARGE_BYTES", writer.LARGE_BYTES * bytes_factor),
        (writer, "MAX_HELD_BYTES", writer.MAX_HELD_BYTES * bytes_factor),
        (weights, "BACKGROUND_BYTES", weights.BACKGROUND_BYTES / element_factor),
        (weights, "write_rows", _write_rows),
        (weights, "read_rows", _read_rows),
        (job, "boxes_in", _copy_boxes),
        (shared_files, "write_atomically", write_atomically),
        (shared_files, "await_tensors", await_tensors),
    ]
    with ExitStack() as stack:
        for module, name, replacement in replacements:
            stack.enter_context(patch.object(module, name, replacement))
        yield


def _write_rows(
    path: Path, rows: Sequence[TensorRows], values: Callable[[TensorRows], Tensor], dtypes: Mapping[str, Any]
) -> dict[str, int]:
    _site().convert(rows)
    return contract.write_rows(path, rows, values, dtypes)


def _read_rows(paths: Iterable[Path], rows: Sequence[TensorRows]) -> Iterator[tuple[TensorRows, Vector]]:
    _site().convert(rows)
    return contract.read_rows(paths, rows)


def _copy_boxes(tensors: dict[str, Tensor], rows: boxes.RowRanges) -> Iterator[tuple[str, Tensor, Sequence[int]]]:
    site = _site()
    for name, box, offsets in boxes.boxes_in(tensors, rows):
        site.copy(box.nbytes * site.element_factor)
        yield name, box, offsets
