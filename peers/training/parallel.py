"""Connects the ranks of the built-in trainer, and shares a model among them.

The first rank gets the charter from the node, and tells the others. As many ranks work as can share a batch evenly. If
model and training state fit one device, every rank has the whole model, and gradients are added up after each batch.
Otherwise each rank has a part of the model (FSDP), and no device ever holds all of it.
"""

import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import msgspec

from peers.data.handover import Given
from peers.machine.accelerator import Device, Split, devices_for
from peers.machine.needs import Choices, needs_of
from peers.training.feed import Feed
from swarm.charter.manifest import Charter, Training
from swarm.diloco.ranks import ALONE, Ranks, among, shown_waiting
from swarm.errors import DeviceError, StateError
from swarm.state.disk import replace_file

_MEET = timedelta(days=30)
"""Long, since the node may look for its run for days."""
_STUCK = timedelta(minutes=30)
"""For a collective on accelerators, which all ranks reach at about the same time."""
_USABLE = 0.9
"""Share of a device's memory."""
_SMALLER = "micro-batch.json"


class Begun(msgspec.Struct, frozen=True, kw_only=True):
    """The charter and the data that all ranks begin with."""

    charter: str
    given: Given


def offered() -> tuple[int, int]:
    """This process's rank, and the number of ranks."""
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


def meet(kind: str, hear: Callable[[], Begun], batch_size: Callable[[Begun], int]) -> tuple[Begun, Ranks]:
    """Connects this rank with the others. A rank without work in a batch ends here.

    Args:
        kind: of device.
        hear: called by the first rank, for the data that all ranks need.
    """
    number, started = offered()
    if started == 1:
        return hear(), ALONE
    import torch.distributed as dist

    port = int(os.environ["MASTER_PORT"])
    with shown_waiting(number):
        store = cast(Any, dist).TCPStore(
            "127.0.0.1", port, is_master=number == 0, wait_for_workers=False, timeout=_MEET
        )
        if number == 0:
            store.set("begun", msgspec.json.encode(hear()).decode())
        begun = msgspec.json.decode(store.get("begun"), type=Begun)
    count = devices_for(batch_size(begun), started)
    if number >= count:
        sys.exit(0)
    return begun, come_together(kind, number, count, store)


def come_together(kind: str, number: int, count: int, store: Any = None) -> Ranks:
    """Makes torch's default process group, for this kind of device. Without a store, torch finds ranks itself."""
    if count == 1:
        return ALONE
    import torch
    import torch.distributed as dist

    if kind != "cpu":
        torch.accelerator.set_device_index(number)
    backend = "gloo" if kind == "cpu" else f"cpu:gloo,{kind}:{dist.get_default_backend_for_device(kind)}"
    limit = _MEET if kind == "cpu" else _STUCK
    with shown_waiting(number):
        dist.init_process_group(backend, store=store, rank=number, world_size=count, timeout=limit)
        return among(number, count)


def is_cut(split: Split, charter: Charter, device: Device, choices: Choices) -> bool:
    """Whether each rank gets a part of the model, since the whole does not fit one device."""
    if split == "auto":
        return needs_of(charter, choices).accelerator_bytes > _USABLE * device.memory_bytes
    return split == "parts"


def cut(model: Any, kind: str, ranks: Ranks) -> None:
    """Gives this rank its part of every parameter, with arbitrary content. A layer is assembled when it is computed.

    Args:
        model: made `weightless`, so that no rank ever holds all of it.
    """
    import torch
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh(kind, (ranks.count,))
    layers: set[str] = set(getattr(model, "_no_split_modules", None) or ())
    for module in model.modules():
        if type(module).__name__ in layers:
            fully_shard(module, mesh=mesh)
    fully_shard(model, mesh=mesh)

    def on_device(tensor: torch.Tensor) -> torch.Tensor:
        return torch.empty_like(tensor, device=kind) if tensor.is_meta else tensor.to(kind)

    model._apply(on_device)  # as `to_empty` does, but it would empty buffers too


class RankedFeed:
    """Tokens for all ranks: the first rank draws them, and each rank takes its own rows."""

    def __init__(self, feed: Feed | None, ranks: Ranks, device: Device, training: Training) -> None:
        self._feed = feed
        self._ranks = ranks
        self._kind = device.kind
        self._length = training.sequence_length + 1

    def take(self, sequences: int) -> Any:
        """This rank's rows [b, L+1] of the next `sequences` sequences, or of fewer that the ranks can share evenly."""
        import torch

        count = self._ranks.count
        sequences = max(count, sequences // count * count)
        if self._feed is not None:
            tokens_BL = self._feed.take(sequences)
        else:
            tokens_BL = torch.empty((sequences, self._length), dtype=torch.int64, device=self._kind)
        self._ranks.copy([tokens_BL])
        return tokens_BL[self._ranks.number :: count]


class Smaller:
    """Remembers a smaller micro-batch for the next start, since ranks cannot go on after one ran out of memory."""

    def __init__(self, scratch: Path) -> None:
        self._path = scratch / _SMALLER

    def or_all(self, rows: int) -> int:
        with suppress(OSError, ValueError, TypeError):
            return max(1, min(rows, int(json.loads(self._path.read_text()))))
        return rows

    def refuse(self, tried: int, cause: str) -> DeviceError:
        """Notes the next size to try, and returns the error to end with."""
        with suppress(StateError):
            replace_file(self._path, [json.dumps((tried + 1) // 2).encode()])
        return DeviceError(f"out of memory with micro-batches of {tried}: the same command goes on with less ({cause})")
