"""A founder's corpora and their shares of the mixture."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm.charter.manifest import Corpus
from swarm.errors import UsageError

REPLAY_SHARE = 0.25
"""Of general text beside a new language. A new domain needs less."""
_ROUNDING = 0.011
"""Three times 33 % is the whole."""


@dataclass(frozen=True)
class CorpusOption:
    """A corpus as it was typed."""

    folder: Path
    share: float | None = None


def parse_corpus_option(typed: Path, option: str, otherwise: float | None = None) -> CorpusOption:
    """`DIR`, `DIR=25%` or `DIR=0.25`. Raises UsageError."""
    folder, equals, text = str(typed).rpartition("=")
    if not equals or typed.exists():
        return CorpusOption(typed, otherwise)
    try:
        number = float(text.removesuffix("%").replace(",", "."))
    except ValueError:
        number = math.nan
    share = number / 100 if text.endswith("%") or number > 1 else number
    if not 0 < share <= 1:
        raise UsageError(f"{option}: {text!r} is no share: write DIR=25%, above 0 and up to 100")
    return CorpusOption(Path(folder), share)


def with_shares(corpora: Sequence[Corpus], shares: Sequence[float | None]) -> tuple[Corpus, ...]:
    """Corpora without a typed share divide the rest by their tokens. Raises UsageError unless all make a whole."""
    pairs = list(zip(corpora, shares, strict=True))
    rest = 1 - math.fsum(share for share in shares if share is not None)
    free_tokens = sum(corpus.tokens for corpus, share in pairs if share is None)
    if pairs and (rest <= 0 if free_tokens else abs(rest) > _ROUNDING):
        raise UsageError(
            f"the shares of the corpora add up to {1 - rest:.0%}: make them 100%, or less beside a --corpus without one"
        )
    return tuple(
        msgspec.structs.replace(corpus, share=share or rest * corpus.tokens / free_tokens) for corpus, share in pairs
    )
