"""Coordinates the ranks of one trainer, which are processes that train one model together, each on its own device.

Only the first rank talks to the node. It broadcasts what it receives and decides, so that all ranks make the same steps
and load the same bases at the same time. A trainer with one process uses `ALONE`, whose collectives do nothing. Torch
is imported only inside functions, so that this module loads quickly.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from swarm.errors import UsageError
from swarm.platform.files import write_all

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable

    import torch
    from torch.distributed import ProcessGroup

_log = logging.getLogger("tapestry")
_COLLECTIVE_TIMEOUT = timedelta(days=30)
"""Ranks wait while the first one waits for a round or packs a large text. Their parent process notices any deaths."""
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_WORLD_SIZE_VARIABLE = "WORLD_SIZE"
"""`torchrun` sets this variable for the processes that it starts."""
BOARD_VARIABLE = "TAPESTRY_RANKS_FD"
"""Holds the descriptor of the *board*, which has a byte for each rank. The process that started the ranks reads it."""
WAITING = 1
"""The value of a rank's byte on the board while it waits for other ranks."""


@contextmanager
def report_waiting(number: int) -> "Generator[None]":
    """Mark a rank on the board as waiting for others, so that its parent process does not take it to be hanging."""
    board_fd = int(os.environ.get(BOARD_VARIABLE, "-1"))
    if board_fd >= 0:
        write_all(board_fd, memoryview(bytes([WAITING])), number)
    try:
        yield
    finally:
        if board_fd >= 0:
            write_all(board_fd, memoryview(bytes([0])), number)


class Ranks:
    """One rank's access to the collective operations. Every rank must make the same calls in the same order.

    Args:
        number: This process's rank, counted from 0.
        count: The number of ranks.
        control: A process group for small values on the CPU, or None for a rank that is alone.
    """

    def __init__(self, number: int = 0, count: int = 1, control: "ProcessGroup | None" = None) -> None:
        self.number = number
        self.count = count
        self._control = control

    @property
    def is_first(self) -> bool:
        """Whether this is the rank that talks to the node."""
        return self.number == 0

    @property
    def is_connected(self) -> bool:
        """Whether the ranks can still communicate, which ends when the loop destroys its process group."""
        if self._control is None:
            return True
        import torch.distributed as dist

        return dist.is_initialized()

    def broadcast[Number: (bool, int, float)](self, value: Number) -> Number:
        """Return the first rank's value on all ranks."""
        if self._control is None:
            return value
        import torch
        import torch.distributed as dist

        tensor = torch.tensor([float(value)], dtype=torch.float64)
        with report_waiting(self.number):
            dist.broadcast(tensor, 0, group=self._control)
        return type(value)(tensor.item())

    def total(self, value: int) -> int:
        """Return the sum of a value over all ranks."""
        if self._control is None:
            return value
        import torch
        import torch.distributed as dist

        tensor = torch.tensor([value], dtype=torch.int64)
        with report_waiting(self.number):
            dist.all_reduce(tensor, group=self._control)
        return int(tensor.item())

    def any(self, *, condition: bool) -> bool:
        """Return whether a condition is true on at least one rank."""
        return self.total(int(condition)) > 0

    def wait(self) -> None:
        """Wait until all ranks have reached this call."""
        self.total(0)

    def broadcast_bytes(self, make: "Callable[[], bytes]") -> bytes:
        """Call `make` on the first rank only, and return its result on all ranks."""
        if self._control is None:
            return make()
        import torch
        import torch.distributed as dist

        with report_waiting(self.number):  # `make` may wait for the node
            data = make() if self.is_first else b""

        size = self.broadcast(len(data))
        tensor = torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else torch.empty(size, dtype=torch.uint8)
        if size:
            dist.broadcast(tensor, 0, group=self._control)
        return tensor.numpy().tobytes()

    def gather(self, data: bytes) -> list[bytes]:
        """Return every rank's data on all ranks, in the order of the ranks."""
        if self._control is None:
            return [data]
        import torch
        import torch.distributed as dist

        sizes = [self.total(len(data) if number == self.number else 0) for number in range(self.count)]
        padded_size = max(sizes) + 1  # all tensors must be equally long, and `frombuffer` refuses an empty buffer
        gathered = [torch.empty(padded_size, dtype=torch.uint8) for _ in sizes]
        own = torch.frombuffer(bytearray(data.ljust(padded_size)), dtype=torch.uint8)
        dist.all_gather(gathered, own, group=self._control)
        return [tensor[:size].numpy().tobytes() for tensor, size in zip(gathered, sizes, strict=True)]

    def copy(self, tensors: "Iterable[torch.Tensor]", source: int = 0) -> None:
        """Overwrite tensors on all ranks with their values on the rank `source`."""
        if self.count > 1:
            import torch.distributed as dist

            with report_waiting(self.number):
                for tensor in tensors:
                    contiguous = tensor.contiguous()  # A collective takes a tensor's memory as one block.
                    dist.broadcast(contiguous, source)
                    if contiguous is not tensor:
                        tensor.copy_(contiguous)

    def add_up(self, tensors: "Iterable[torch.Tensor]") -> None:
        """Replace each tensor by its sum over all ranks, in place."""
        if self.count > 1:
            import torch.distributed as dist

            with report_waiting(self.number):
                pending = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
                for work in pending:
                    assert work is not None, "a rank is in the default group"
                    work.wait()


ALONE = Ranks()
"""The only rank of a trainer with one process."""


def discover_ranks() -> Ranks:
    """Return this process's place among the ranks that `torchrun` or `tapestry join` has started.

    Ranks form one peer only if they share a process group. Otherwise each is a peer with a state folder of its own.

    Raises:
        UsageError: The ranks are on several machines, or in several containers.
    """
    count = int(os.environ.get(_WORLD_SIZE_VARIABLE, "1"))
    if count == 1:
        _warn_of_unannounced_ranks()
        return ALONE
    import torch.distributed as dist

    if not dist.is_initialized():
        _log.warning(
            "one of %d ranks joins as a peer of its own: for one peer, call init_process_group() before swarm.join()",
            count,
        )
        return ALONE

    ranks = create_ranks(dist.get_rank(), count)
    # Ranks open the first one's files by its process id. Elsewhere, that id would name an unrelated process.
    namespaces = set(ranks.gather(_pid_namespace().encode()))
    if len(namespaces) > 1:
        raise UsageError(
            "a peer is one machine or container: start the loop in each with `torchrun --standalone`. A job on several "
            "hosts takes part through a gateway, `tapestry join INVITE --cluster DIR` (docs/guides/clusters.md)"
        )
    return ranks


def _warn_of_unannounced_ranks() -> None:
    """Warn the ranks of `mp.spawn`. They are not simply taken for one peer, because only some of them may join."""
    if "torch" not in sys.modules:
        return
    import torch.distributed as dist

    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        _log.warning(
            'one of %(count)d ranks joins as a peer of its own: for one peer, set os.environ["WORLD_SIZE"] = '
            '"%(count)d" on all ranks before swarm.join(), as torchrun does',
            {"count": dist.get_world_size()},
        )


def _pid_namespace() -> str:
    """Return a text that is equal in processes that share process ids. Launchers such as `srun` do not tell this."""
    try:
        return f"{_BOOT_ID.read_text(encoding='utf-8')}{Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return socket.gethostname()


def create_ranks(number: int, count: int) -> Ranks:
    """Create the `Ranks` for one member of torch's default process group. Every rank calls this."""
    if count == 1:
        return ALONE
    import torch.distributed as dist

    control = dist.new_group(backend="gloo", timeout=_COLLECTIVE_TIMEOUT)
    assert isinstance(control, dist.ProcessGroup), "every rank is in it"
    return Ranks(number, count, control)
