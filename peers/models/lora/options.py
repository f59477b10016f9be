"""Parses a founder's options for an adapter, before the model is read. This module does not import torch."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from swarm.charter.model import MAX_RANK
from swarm.errors import UsageError

_ALPHA_PER_RANK = 2
_LAYER_NAME = re.compile(r"""[^\s,;'"\[\]]+""")
"""Matches one name in a list, however it is separated, quoted or bracketed."""


@dataclass(frozen=True)
class Lora:
    """The adapter that a founder has asked for."""

    rank: int
    targets: tuple[str, ...] = ()
    """The names of the layers to adapt. If it is empty, all linear layers are adapted."""
    seed: int = 0

    @property
    def alpha(self) -> int:
        """LoRA's alpha, which scales the adapter's output by alpha / rank."""
        return _ALPHA_PER_RANK * self.rank


def parse_lora_options(
    rank: int | None, targets: Sequence[str] | None, adopt: Path | None, seed: int = 0
) -> Lora | None:
    """Return the adapter that `--lora` and `--lora-targets` ask for, or None without them. Raises UsageError."""
    if rank is None:
        if targets:
            raise UsageError("--lora-targets names the layers of an adapter: give its rank too, such as --lora 16")
        return None
    if not 1 <= rank <= MAX_RANK:
        raise UsageError(f"--lora takes a rank from 1 to {MAX_RANK:,}, such as 16")
    if adopt is None or adopt.is_file():
        raise UsageError("--lora adapts open weights: give --adopt their Hugging Face id or their folder")
    names = _LAYER_NAME.findall(",".join(targets or ()))
    return Lora(rank, tuple(names), seed)
