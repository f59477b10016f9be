"""A founder's wish for an adapter, before the model is read. Imports no torch."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from swarm.charter.model import MAX_RANK
from swarm.errors import UsageError

_SCALE = 2
"""alpha / rank."""


@dataclass(frozen=True)
class Lora:
    rank: int
    targets: tuple[str, ...] = ()
    """Empty: all linear layers."""
    seed: int = 0

    @property
    def alpha(self) -> int:
        return _SCALE * self.rank


def parse_lora_options(
    rank: int | None, targets: Sequence[str] | None, adopt: Path | None, seed: int = 0
) -> Lora | None:
    """The adapter of the options `--lora` and `--lora-targets`; None without them. Raises UsageError."""
    if rank is None:
        if targets:
            raise UsageError("--lora-targets names the layers of an adapter: give its rank too, such as --lora 16")
        return None
    if not 1 <= rank <= MAX_RANK:
        raise UsageError(f"--lora takes a rank from 1 to {MAX_RANK:,}, such as 16")
    if adopt is None or adopt.is_file():
        raise UsageError("--lora adapts open weights: give --adopt their Hugging Face id or their folder")
    return Lora(rank, tuple(re.findall(r"""[^\s,;'"\[\]]+""", ",".join(targets or ()))), seed)
