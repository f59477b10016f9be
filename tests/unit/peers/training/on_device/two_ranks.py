"""Connects the two processes (*ranks*) of a machine with two simulated cards, as a side effect of the import.

Both ranks run the same tests at the same time, and meet in every collective operation.
"""

from pathlib import Path
from typing import Any

import torch

from peers.training.parallel import connect_ranks, rank_and_world_size, start_devices
from tests.unit.peers.training.on_device.simulated_card import TOKENS_BL

RANKS = connect_ranks("sim", *rank_and_world_size())
CARDS: Any = start_devices("sim", RANKS)
"""The description of both cards as one device."""


def own_rows(tokens_BL: torch.Tensor) -> torch.Tensor:
    """Return this rank's half of a batch."""
    return tokens_BL[RANKS.number :: 2]


OWN_TOKENS_BL = own_rows(TOKENS_BL)


def only_on_second_rank(value: int) -> int | None:
    return None if RANKS.is_first else value


def is_same_on_both_ranks(tensor: torch.Tensor) -> bool:
    first, second = RANKS.gather(tensor.numpy().tobytes())
    return first == second


def first_ranks_folder(tmp_path: Path) -> Path:
    """Return a folder that both ranks share. Each has a `tmp_path` of its own."""
    return Path(RANKS.broadcast_bytes(lambda: bytes(tmp_path)).decode())
