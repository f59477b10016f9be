"""The work on gradients and corrected weights that the lean AdamW and the lean Muon share.

In the *lean* memory mode, a matrix has bfloat16 gradients and *corrected* weights, which are bfloat16 values with one
more byte of precision in a second tensor. The arithmetic is done in float32, so tensors are cut into pieces of bounded
size. Pieces on the compute device are worked on in place. Others are uploaded one piece ahead, and downloaded while the
next one is computed.

Shapes: B blocks of K values. A block's optimizer state shares one quantisation scale (moments.py).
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
"""The size of a piece on a CPU, at which its float32 copies stay in the cache."""
MAX_ELEMENTS = 2**23
"""The largest piece on an accelerator, at which a kernel takes much longer than its launch."""
SCRATCH_BYTES = 48
"""The memory for each element of a piece: its float32 copies, the noise, and the pieces in transit."""
_SHARE_OF_MEMORY = 1 / 16
"""The share of an accelerator's memory that the work on one piece may take."""
_STAGED_BYTES = 4
"""The pinned bytes requested for each element. `DeviceCopier` rounds that up, to 8 for the largest piece.

An element needs 7: two for its gradient, three for its weight, and two for AdamW's moments.
"""
PLAIN_TERMS = 64
"""The number of micro-batches whose bfloat16 gradients are summed without stochastic rounding."""


def piece_elements(device: Device) -> int:
    """Return the number of elements in a piece on this device."""
    if device.kind == "cpu":
        return CPU_ELEMENTS
    return min(MAX_ELEMENTS, int(_SHARE_OF_MEMORY * device.memory_bytes / SCRATCH_BYTES))


class TensorWork(NamedTuple):
    """One piece of work, with the tensors that it reads and changes."""

    work: Callable[..., object]
    """Called with the tensors on the device: first those that it reads, then those that it changes."""
    read: Sequence[Tensor]
    changed: Sequence[Tensor] = ()


def process_pieces(pieces: Iterable[TensorWork], copies: DeviceCopier | None) -> None:
    """Do the work of all pieces in turn. If one fails, those before it are done. No tensor may be in two pieces.

    Args:
        copies: Moves the tensors to the compute device and back, or None if they are there already.
    """
    if copies is None:
        for piece in pieces:
            piece.work(*piece.read, *piece.changed)
        return

    uploads = ((piece, copies.upload((*piece.read, *piece.changed))) for piece in pieces)
    try:
        upcoming = next(uploads, None)
        while upcoming is not None:
            piece, upload = upcoming
            tensors = upload.wait()
            upcoming = next(uploads, None)  # starts the next upload, which runs during this piece's work
            piece.work(*tensors)
            for index, on_host in enumerate(piece.changed, len(piece.read)):
                copies.download(tensors[index], on_host)
    finally:
        copies.finish()


class PieceStepper:
    """Reads gradients and updates corrected weights in pieces. All parts of a lean optimizer share one."""

    def __init__(self, device: Device, storage_kind: str) -> None:
        """`device` computes the steps, and `storage_kind` is the kind of device that stores the weights."""
        self.device = device
        self.copies: DeviceCopier | None = None
        """The copier, if the weights are elsewhere. It stages one piece each way, so it uses little device memory."""
        if storage_kind != device.kind:
            self.copies = DeviceCopier(device.kind, _STAGED_BYTES * piece_elements(device))
        self.noise = Noise(device.kind)
        self.factor: Tensor | None = None
        """A factor [] for all gradients. It is applied as they are read, since bfloat16 would round them again."""

    def piece_slices(self, blocks_BK: Tensor) -> Iterator[slice]:
        """Yield slices of as many blocks as fit into a piece, but at least one."""
        count = max(1, piece_elements(self.device) // blocks_BK.shape[1])
        return (slice(first, first + count) for first in range(0, len(blocks_BK), count))

    def gradient(self, stored_BK: Tensor) -> Tensor:
        """Return a stored gradient times `factor`, as a new float32 tensor."""
        gradient_BK = stored_BK.to(torch.float32, copy=True)
        return gradient_BK if self.factor is None else gradient_BK.mul_(self.factor)

    def update_weights(
        self, weights: tuple[Tensor, Tensor], decay_factor: float, step_BK: Tensor, rate: float, seed: Seed
    ) -> None:
        """Set weights = decay_factor * weights - rate * step, rounding once. `weights` are values and correction."""
        values_BK = corrected.join(*weights).mul_(decay_factor).add_(step_BK, alpha=-rate)
        write_corrected(*weights, values_BK, self.noise.like(values_BK, seed))


def block_views(parameter: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return a corrected parameter's gradient, values and correction, each as a view [B, K]."""
    correction = corrected.correction_of(parameter)
    size = block_size(parameter)
    assert correction is not None
    assert parameter.grad is not None
    return parameter.grad.reshape(-1, size), parameter.detach().view(-1, size), correction.view(-1, size)


def state_of(optimizer: torch.optim.Optimizer, parameter: Tensor, names: tuple[str, ...]) -> dict[str, Any]:
    """Return a parameter's state, and allocate it on the parameter's device if it has none."""
    if not optimizer.state.get(parameter):
        optimizer.state[parameter] = new_state(parameter, names, parameter.device)
    return optimizer.state[parameter]


class GradientSums:
    """Adds up the bfloat16 gradients of many micro-batches on one device.

    A sum that is rounded to nearest loses terms below 1/512 of itself, so in a long batch it stops growing. Stochastic
    rounding loses nothing on average, but takes six operations instead of one, so it begins only after `PLAIN_TERMS`.
    """

    def __init__(self, device: Device) -> None:
        self._device = device
        self._noise = Noise(device.kind)
        self._additions = 0
        """The number of pieces added so far, which seeds the rounding."""

    def add(self, total: Tensor, addend: Tensor) -> None:
        """Add to a contiguous bfloat16 tensor in place, with stochastic rounding."""
        elements = piece_elements(self._device)
        for sums, terms in zip(total.view(-1).split(elements), addend.reshape(-1).split(elements), strict=True):
            self._additions += 1
            write_bfloat16(sums, sums.float().add_(terms), self._noise.like(sums, (self._additions,)))

    @contextmanager
    def adding(self, parameters: Iterable[Tensor], terms: int) -> Generator[None]:
        """Wrap a backward pass that adds to gradients which are already sums of `terms` terms.

        From `PLAIN_TERMS` on, the bfloat16 sums are hidden from autograd, and a hook adds each new gradient to them.
        """
        totals: dict[Tensor, Tensor] = {}
        if terms >= PLAIN_TERMS:
            for parameter in parameters:
                if parameter.grad is not None and parameter.dtype == torch.bfloat16:
                    totals[parameter] = parameter.grad

        def add_to_total(parameter: Tensor) -> None:
            assert parameter.grad is not None
            self.add(totals[parameter], parameter.grad)
            parameter.grad = None

        hooks = [parameter.register_post_accumulate_grad_hook(add_to_total) for parameter in totals]
        try:
            for parameter in totals:
                parameter.grad = None
            yield
        finally:
            for hook, (parameter, total) in zip(hooks, totals.items(), strict=True):
                hook.remove()
                parameter.grad = total
