"""The ranks of one trainer: processes that train one model together, each on a device of its own.

Only the first rank talks to the node. It tells the others what it hears and decides, so that all make the same steps
and take the same bases at the same time. A trainer with one process has only a first rank.
"""

from __future__ import annotations

import logging
import os
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from swarm.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable

    import torch
    from torch.distributed import ProcessGroup

_log = logging.getLogger("tapestry")
_PATIENCE = timedelta(days=30)
"""Ranks wait while the first one waits for a round, or packs a large text. Their parent process notices deaths."""
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_COUNT, _NUMBER = "WORLD_SIZE", "RANK"
"""Variables that `torchrun` sets for the processes that it starts."""
BOARD_VARIABLE = "TAPESTRY_RANKS_FD"
"""Names memory with a byte for each rank: it tells the process that started the ranks which of them wait for others."""
WAITS = 1
Number = TypeVar("Number", bool, int, float)


@contextmanager
def report_waiting(number: int) -> Generator[None]:
    """Shows the process that started this rank that the rank waits for others, and does not hang."""
    board_fd = int(os.environ.get(BOARD_VARIABLE, "-1"))
    if board_fd >= 0:
        os.pwrite(board_fd, bytes([WAITS]), number)
    try:
        yield
    finally:
        if board_fd >= 0:
            os.pwrite(board_fd, bytes([0]), number)


class Ranks:
    """This process among the ranks. Every rank makes the same calls in the same order."""

    def __init__(self, number: int = 0, count: int = 1, control: ProcessGroup | None = None) -> None:
        """`control` is a process group for small values on the CPU; None for a rank that is alone."""
        self.number = number
        self.count = count
        self._control = control

    @property
    def is_first(self) -> bool:
        return self.number == 0

    @property
    def is_connected(self) -> bool:
        """Whether the ranks can still speak to each other: the loop may have destroyed its process group."""
        if self._control is None:
            return True
        import torch.distributed as dist

        return dist.is_initialized()

    def broadcast(self, value: Number) -> Number:
        """Returns the first rank's value on all ranks."""
        if self._control is None:
            return value
        import torch
        import torch.distributed as dist

        word = torch.tensor([float(value)], dtype=torch.float64)
        with report_waiting(self.number):
            dist.broadcast(word, 0, group=self._control)
        return type(value)(word.item())

    def total(self, value: int) -> int:
        """The sum over all ranks."""
        if self._control is None:
            return value
        import torch
        import torch.distributed as dist

        word = torch.tensor([value], dtype=torch.int64)
        with report_waiting(self.number):
            dist.all_reduce(word, group=self._control)
        return int(word.item())

    def any(self, *, condition: bool) -> bool:
        """Whether `condition` holds on at least one rank."""
        return self.total(int(condition)) > 0

    def wait(self) -> None:
        """Waits until all ranks have come here."""
        self.total(0)

    def broadcast_bytes(self, make: Callable[[], bytes]) -> bytes:
        """Returns on all ranks what `make` returns on the first one; the others do not call it."""
        if self._control is None:
            return make()
        import torch
        import torch.distributed as dist

        with report_waiting(self.number):  # `make` may wait for the node
            data = make() if self.is_first else b""
        size = self.broadcast(len(data))
        word = torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else torch.empty(size, dtype=torch.uint8)
        if size:
            dist.broadcast(word, 0, group=self._control)
        return word.numpy().tobytes()

    def gather(self, data: bytes) -> list[bytes]:
        """Every rank's data, in the order of the ranks."""
        if self._control is None:
            return [data]
        import torch
        import torch.distributed as dist

        sizes = [self.total(len(data) * (number == self.number)) for number in range(self.count)]
        words = [torch.empty(max(sizes) + 1, dtype=torch.uint8) for _ in sizes]
        own = torch.frombuffer(bytearray(data.ljust(max(sizes) + 1)), dtype=torch.uint8)
        dist.all_gather(words, own, group=self._control)
        return [word[:size].numpy().tobytes() for word, size in zip(words, sizes, strict=True)]

    def copy(self, tensors: Iterable[torch.Tensor], source: int = 0) -> None:
        """Gives all ranks the values of one, by default the first, in place."""
        if self.count > 1:
            import torch.distributed as dist

            with report_waiting(self.number):
                for tensor in tensors:
                    dist.broadcast(tensor, source)

    def add_up(self, tensors: Iterable[torch.Tensor]) -> None:
        """Sums over all ranks, in place."""
        if self.count > 1:
            import torch.distributed as dist

            with report_waiting(self.number):
                for work in [dist.all_reduce(tensor, async_op=True) for tensor in tensors]:
                    assert work is not None, "a rank is in the default group"
                    work.wait()


ALONE = Ranks()


def discover_ranks() -> Ranks:
    """This process's place among the ranks that `torchrun`, or a peer, has started and that share a process group.

    Processes without such a group are peers of their own, each with a state folder of its own.

    Raises:
        UsageError: the ranks are on several machines, or in several containers.
    """
    count = int(os.environ.get(_COUNT, "1"))
    if count == 1:
        return ALONE
    import torch.distributed as dist

    if not dist.is_initialized():
        _log.warning(
            "one of %d ranks joins as a peer of its own: for one peer, call init_process_group() before swarm.join()",
            count,
        )
        return ALONE
    ranks = create_ranks(int(os.environ[_NUMBER]), count)
    # Ranks open the first one's files by its process id. Elsewhere, that id would name an unrelated process.
    if len(set(ranks.gather(_pid_namespace().encode()))) > 1:
        raise UsageError(
            "a peer is one machine or container: start the loop in each with `torchrun --standalone`. A job on several "
            "hosts takes part through a gateway, `tapestry join INVITE --cluster DIR` (docs/guides/clusters.md)"
        )
    return ranks


def _pid_namespace() -> str:
    """Equal for processes that know each other by the same ids. A launcher such as `srun` does not tell that."""
    try:
        return f"{_BOOT_ID.read_text()}{Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return os.uname().nodename


def create_ranks(number: int, count: int) -> Ranks:
    """A rank of torch's default process group."""
    if count == 1:
        return ALONE
    import torch.distributed as dist

    control = dist.new_group(backend="gloo", timeout=_PATIENCE)
    assert isinstance(control, dist.ProcessGroup), "every rank is in it"
    return Ranks(number, count, control)
