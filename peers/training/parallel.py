"""Connects the ranks of the built-in trainer, and shares batches among them.

The first rank gets the charter from the node, and tells the others. As many ranks work as can share a batch evenly. If
model and training state fit one device, every rank has the whole model, and gradients are added up after each batch.
Otherwise each rank has a part of the model (sharding.py), and no device ever holds all of it.
"""

import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, cast

import msgspec
import torch
import torch.distributed as dist

from peers.data.handover import TrainerData
from peers.machine.accelerator import Device, devices_for, together
from peers.machine.device import NoMemoryError, probe
from peers.training.feed import Feed
from swarm.charter.manifest import Training
from swarm.diloco.ranks import ALONE, Ranks, create_ranks, report_waiting

_MEET = timedelta(days=30)
"""Long, since the node may look for its run for days."""
_STUCK = timedelta(minutes=30)
"""For a collective on accelerators, which all ranks reach at about the same time."""


class StartupData(msgspec.Struct, frozen=True, kw_only=True):
    """The charter and the data that all ranks begin with."""

    charter: str
    given: TrainerData


def rank_and_world_size() -> tuple[int, int]:
    """This process's rank, and the number of ranks."""
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


def meet(
    kind: str, hear: Callable[[], StartupData], batch_size: Callable[[StartupData], int]
) -> tuple[StartupData, Ranks]:
    """Connects this rank with the others. A rank without work in a batch ends here.

    Args:
        kind: of device.
        hear: called by the first rank, for the data that all ranks need.
    """
    number, started = rank_and_world_size()
    if started == 1:
        return hear(), ALONE
    with report_waiting(number):
        store = _store(number)
        if number == 0:
            store.set("begun", msgspec.json.encode(hear()).decode())
        begun = msgspec.json.decode(store.get("begun"), type=StartupData)
    count = devices_for(batch_size(begun), started)
    if number >= count:
        sys.exit(0)
    return begun, _connect(kind, number, count, store)


def connect_ranks(kind: str, number: int, count: int) -> Ranks:
    """Gives this rank its device, and connects it with the other ranks."""
    if count > 1 and kind != "cpu":
        torch.accelerator.set_device_index(number)
    return _connect(kind, number, count, _store(number)) if count > 1 else ALONE


def _store(number: int) -> Any:
    """The key-value store through which ranks find each other. The first rank serves it."""
    port = int(os.environ["MASTER_PORT"])
    # By itself the store listens on all interfaces, and without a sandbox those are the machine's.
    listener = socket.create_server(("127.0.0.1", port)).detach() if number == 0 else None
    return cast(Any, dist).TCPStore(
        "127.0.0.1", port, is_master=number == 0, wait_for_workers=False, timeout=_MEET, master_listen_fd=listener
    )


def _connect(kind: str, number: int, count: int, store: Any) -> Ranks:
    """Makes torch's default process group, for this kind of device."""
    if count == 1:
        return ALONE
    backend = "gloo" if kind == "cpu" else f"cpu:gloo,{kind}:{dist.get_default_backend_for_device(kind)}"
    limit = _MEET if kind == "cpu" else _STUCK
    with report_waiting(number):
        dist.init_process_group(backend, store=store, rank=number, world_size=count, timeout=limit)
        return create_ranks(number, count)


def start_devices(kind: str, ranks: Ranks) -> Device | None:
    """Starts this rank's device, and returns what the devices of all ranks have; None while one of them is full.

    Unequal cards must compute in one precision: fp16's gradients are scaled, and bf16's are not.

    Raises:
        DeviceError: the device does not start for another cause.
    """
    own = b""
    with suppress(NoMemoryError):
        own = msgspec.json.encode(probe(kind, ranks.number))
    if not all(cards := ranks.gather(own)):
        return None
    device = together([msgspec.json.decode(card, type=Device) for card in cards])
    ranks.add_up([torch.zeros(1, device=device.kind)])  # NCCL takes its buffers now, before the model fills the card
    return device


class RankedFeed:
    """Tokens for all ranks: the first rank draws them, and each rank takes its own rows."""

    def __init__(self, feed: Feed | None, ranks: Ranks, training: Training) -> None:
        self._feed = feed
        self._ranks = ranks
        self._length = training.sequence_length + 1

    def take(self, sequences: int) -> Any:
        """This rank's rows [b, L+1] of the next `sequences` sequences, or of fewer that the ranks can share evenly."""
        count = self._ranks.count
        sequences = max(count, sequences // count * count)
        if self._feed is not None:
            tokens_BL = self._feed.take(sequences)
        else:
            tokens_BL = torch.empty((sequences, self._length), dtype=torch.int64)
        self._ranks.copy([tokens_BL])
        return tokens_BL[self._ranks.number :: count]
