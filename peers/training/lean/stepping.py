"""Sums and reads gradients, and changes corrected weights, for both the lean AdamW and the lean Muon.

Shapes: B blocks of K values (moments.py).

Tensors are cut into pieces of bounded size. Those that lie on the computing device are worked on in place. Others are
uploaded one piece ahead, and downloaded while the next one is computed.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from peers.machine.accelerator import Device
from peers.training.copies import DeviceCopier
from peers.training.lean.moments import block_size, new_state
from peers.training.lean.rounding import Noise, Seed, write_bfloat16, write_corrected
from swarm.vector import corrected

CPU_ELEMENTS = 2**16
"""Of a piece on a processor: its float32 copies stay in the cache."""
MAX_ELEMENTS = 2**23
"""Of a piece on an accelerator: a kernel then takes much longer than its launch."""
SCRATCH_BYTES = 48
"""For each element of a piece: its float32 copies, the noise, and the pieces on their way."""
_SHARE_OF_MEMORY = 1 / 16
_STAGED_BYTES = 4
"""For each element of a piece, at least. `DeviceCopier` rounds that up to 8 for the largest piece, which has 7."""
PLAIN_TERMS = 64


def piece_elements(device: Device) -> int:
    if device.kind == "cpu":
        return CPU_ELEMENTS
    return min(MAX_ELEMENTS, int(_SHARE_OF_MEMORY * device.memory_bytes / SCRATCH_BYTES))


class TensorWork(NamedTuple):
    """Work on some tensors."""

    work: Callable[..., object]
    """Gets the tensors on the device: first those that it reads, then those that it changes."""
    read: Sequence[Tensor]
    changed: Sequence[Tensor] = ()


def process_pieces(pieces: Iterable[TensorWork], copies: DeviceCopier | None) -> None:
    """Does the work of all pieces in turn. If one fails, those before it are done. No tensor may be in two pieces.

    Args:
        copies: None if the tensors lie on the device that computes.
    """
    if copies is None:
        for piece in pieces:
            piece.work(*piece.read, *piece.changed)
        return
    sent = ((piece, copies.upload((*piece.read, *piece.changed))) for piece in pieces)
    try:
        ahead = next(sent, None)
        while ahead is not None:
            piece, tensors = ahead[0], ahead[1].wait()
            ahead = next(sent, None)
            piece.work(*tensors)
            for place, home in enumerate(piece.changed, len(piece.read)):
                copies.download(tensors[place], home)
    finally:
        copies.finish()


class PieceStepper:
    """One for all parts of an optimizer."""

    def __init__(self, device: Device, home: str) -> None:
        """`home` is the kind of device that holds the weights."""
        self.device = device
        self.copies = None if home == device.kind else DeviceCopier(device.kind, _STAGED_BYTES * piece_elements(device))
        """It stages one piece each way, so it keeps little of the device's memory in use."""
        self.noise = Noise(device.kind)
        self.factor: Tensor | None = None
        """[] on the device. Gradients are multiplied as they are read: in bfloat16 that would round them again."""

    def parts(self, blocks_BK: Tensor) -> Iterator[slice]:
        """Runs of blocks that fit into a piece, or single blocks."""
        count = max(1, piece_elements(self.device) // blocks_BK.shape[1])
        return (slice(first, first + count) for first in range(0, len(blocks_BK), count))

    def gradient(self, stored_BK: Tensor) -> Tensor:
        """A new float32 tensor."""
        gradient_BK = stored_BK.to(torch.float32, copy=True)
        return gradient_BK if self.factor is None else gradient_BK.mul_(self.factor)

    def change(self, weights: tuple[Tensor, Tensor], kept: float, step_BK: Tensor, rate: float, seed: Seed) -> None:
        """weights = kept * weights - rate * step, with one rounding. `weights` are values and their correction."""
        values_BK = corrected.join(*weights).mul_(kept).add_(step_BK, alpha=-rate)
        write_corrected(*weights, values_BK, self.noise.like(values_BK, seed))


def block_views(parameter: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """A corrected parameter's gradient, values and correction, each as a view [B, K]."""
    correction, size = corrected.correction_of(parameter), block_size(parameter)
    assert correction is not None
    assert parameter.grad is not None
    return parameter.grad.reshape(-1, size), parameter.detach().view(-1, size), correction.view(-1, size)


def state_of(optimizer: torch.optim.Optimizer, parameter: Tensor, names: tuple[str, ...]) -> dict[str, Any]:
    """A parameter's state, which is made beside it if it has none."""
    if not optimizer.state.get(parameter):
        optimizer.state[parameter] = new_state(parameter, names, parameter.device)
    return optimizer.state[parameter]


class GradientSums:
    """Adds up the bfloat16 gradients of many micro-batches on one device.

    A sum that is rounded to nearest loses terms below 1/512 of itself, so in a long batch it stops growing. Stochastic
    rounding loses nothing on average, but takes six operations instead of one. So it begins only after `PLAIN_TERMS`.
    """

    def __init__(self, device: Device) -> None:
        self._device = device
        self._noise = Noise(device.kind)
        self._added = 0

    def add(self, total: Tensor, more: Tensor) -> None:
        """Adds to a contiguous bfloat16 tensor, with stochastic rounding."""
        elements = piece_elements(self._device)
        for sums, terms in zip(total.view(-1).split(elements), more.reshape(-1).split(elements), strict=True):
            self._added += 1
            write_bfloat16(sums, sums.float().add_(terms), self._noise.like(sums, (self._added,)))

    @contextmanager
    def adding(self, parameters: Iterable[Tensor], terms: int) -> Generator[None]:
        """The context of a backward pass that adds to gradients which are sums of so many terms."""
        found = parameters if terms >= PLAIN_TERMS else ()
        totals = {each: each.grad for each in found if each.grad is not None and each.dtype == torch.bfloat16}

        def take(parameter: Tensor) -> None:
            assert parameter.grad is not None
            self.add(totals[parameter], parameter.grad)
            parameter.grad = None

        hooks = [each.register_post_accumulate_grad_hook(take) for each in totals]
        try:
            for parameter in totals:
                parameter.grad = None
            yield
        finally:
            for hook, (parameter, total) in zip(hooks, totals.items(), strict=True):
                hook.remove()
                parameter.grad = total
