"""Connects the ranks of the built-in trainer, and shares batches among them.

A *rank* is one of the trainer's processes, of which there is one for each device. The first rank gets the charter from
the node and passes it on. Ranks must share a batch evenly, so any that are left over exit.

If the model and its training state fit one device, every rank has the whole model, and gradients are summed after each
batch. Otherwise each rank has a part of the model (`sharding.py`), and no device ever holds all of it.
"""

import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import msgspec
import torch
import torch.distributed as dist

from peers.data.handover import TrainerData
from peers.machine.accelerator import Device, combine_devices, devices_for
from peers.machine.device import NoMemoryError, probe
from peers.training.feed import Feed
from peers.training.provided_feed import ProvidedFeed
from peers.training.replay_feed import ReplayFeed
from swarm.charter.manifest import Training
from swarm.diloco.ranks import ALONE, Ranks, create_ranks, report_waiting

_RENDEZVOUS_TIMEOUT = timedelta(days=30)
"""The time that ranks wait for each other. It is long, since the node may look for its run for days."""
_COLLECTIVE_TIMEOUT = timedelta(minutes=30)
"""The limit for a collective on accelerators, which all ranks reach at about the same time."""


class StartupData(msgspec.Struct, frozen=True, kw_only=True):
    """The charter and the list of data files that all ranks begin with."""

    charter: str
    data: TrainerData


def rank_and_world_size() -> tuple[int, int]:
    """Return this process's rank, and the number of ranks that the launcher started."""
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


def rendezvous(
    kind: str, receive: Callable[[], StartupData], batch_size: Callable[[StartupData], int]
) -> tuple[StartupData, Ranks]:
    """Connect this rank with the others, and share the startup data. A rank that a batch has no work for exits here.

    Args:
        kind: The kind of device.
        receive: Called on the first rank to get the startup data.
        batch_size: Returns the number of sequences that the ranks share in a step.
    """
    rank, world_size = rank_and_world_size()
    if world_size == 1:
        return receive(), ALONE

    with report_waiting(rank):
        store = _open_store(rank)
        if rank == 0:
            store.set("begun", msgspec.json.encode(receive()).decode())
        startup = msgspec.json.decode(store.get("begun"), type=StartupData)

    count = devices_for(batch_size(startup), world_size)
    if rank >= count:
        sys.exit(0)
    return startup, _init_process_group(kind, rank, count, store)


def connect_ranks(kind: str, number: int, count: int) -> Ranks:
    """Give rank `number` of `count` its device, and connect it with the other ranks."""
    if count <= 1:
        return ALONE
    if kind != "cpu":
        torch.accelerator.set_device_index(number)
    return _init_process_group(kind, number, count, _open_store(number))


def _open_store(rank: int) -> Any:
    """Open the key-value store through which ranks find each other. The first rank serves it."""
    port = int(os.environ["MASTER_PORT"])
    # By itself the store listens on all interfaces, and without a sandbox those are the machine's.
    listener_fd = socket.create_server(("127.0.0.1", port)).detach() if rank == 0 else None
    return cast(Any, dist).TCPStore(
        "127.0.0.1",
        port,
        is_master=rank == 0,
        wait_for_workers=False,
        timeout=_RENDEZVOUS_TIMEOUT,
        master_listen_fd=listener_fd,
    )


def _init_process_group(kind: str, rank: int, count: int, store: Any) -> Ranks:
    """Create torch's default process group for this kind of device."""
    if count == 1:
        return ALONE

    if kind == "cpu":
        backend = "gloo"
        timeout = _RENDEZVOUS_TIMEOUT
    else:
        backend = f"cpu:gloo,{kind}:{dist.get_default_backend_for_device(kind)}"
        timeout = _COLLECTIVE_TIMEOUT
    with report_waiting(rank):
        dist.init_process_group(backend, store=store, rank=rank, world_size=count, timeout=timeout)
        return create_ranks(rank, count)


def broadcast_path(ranks: Ranks, find: Callable[[], Path]) -> Path:
    """Call `find` on the first rank, and return its path on all ranks."""
    encoded_path = ranks.broadcast_bytes(lambda: os.fsencode(find()))
    return Path(os.fsdecode(encoded_path))


def start_devices(kind: str, ranks: Ranks) -> Device | None:
    """Start this rank's device. Return what the devices of all ranks have in common, or None while one is full.

    Unequal cards must compute in one precision, because fp16's gradients are scaled and bf16's are not.

    Raises:
        DeviceError: The device does not start for another reason.
    """
    own_card = b""
    with suppress(NoMemoryError):
        own_card = msgspec.json.encode(probe(kind, ranks.number))
    cards = ranks.gather(own_card)
    if not all(cards):
        return None

    device = combine_devices([msgspec.json.decode(card, type=Device) for card in cards])
    ranks.add_up([torch.zeros(1, device=device.kind)])  # NCCL takes its buffers now, before the model fills the card
    return device


_NO_TOKEN = -(2**63)
"""Fills a batch without text, which spares every step a broadcast of whether there is any."""


class RankedFeed:
    """A source of tokens for several ranks: the first rank draws each batch, and every rank takes its own rows."""

    def __init__(self, feed: Feed | ProvidedFeed | ReplayFeed | None, ranks: Ranks, training: Training) -> None:
        self._feed = feed
        self._ranks = ranks
        self._length = training.sequence_length + 1

    def take(self, sequences: int) -> Any:
        """Return this rank's rows [b, L+1] of the next `sequences` sequences, rounded so that ranks share evenly.

        Return None on all ranks while the first has no text.
        """
        count = self._ranks.count
        sequences = max(count, sequences // count * count)
        tokens_BL = None if self._feed is None else self._feed.take(sequences)
        if tokens_BL is None:
            tokens_BL = torch.full((sequences, self._length), _NO_TOKEN, dtype=torch.int64)
        self._ranks.copy([tokens_BL])
        if tokens_BL[0, 0] == _NO_TOKEN:
            return None
        return tokens_BL[self._ranks.number :: count]
