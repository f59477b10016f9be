"""Parses a founder's `--corpus DIR=SHARE` options, and works out each corpus's share of the training mixture."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm.charter.manifest import Corpus
from swarm.errors import UsageError

REPLAY_SHARE = 0.25
"""The default share of `--replay`, general text that keeps a model from forgetting. It suits a new language."""
_SUM_TOLERANCE = 0.011
"""This lets three times 33 % count as the whole."""


@dataclass(frozen=True)
class CorpusOption:
    """A corpus as it was typed."""

    folder: Path
    share: float | None = None


def parse_corpus_option(typed: Path, option: str, default_share: float | None = None) -> CorpusOption:
    """Parse `DIR`, `DIR=25%` or `DIR=0.25`. An existing folder may have `=` in its name.

    Raises:
        UsageError: The share is not a number above 0 and up to 100 %.
    """
    folder, equals, text = str(typed).rpartition("=")
    if not equals or typed.exists():
        return CorpusOption(typed, default_share)

    try:
        number = float(text.removesuffix("%").replace(",", "."))
    except ValueError:
        number = math.nan
    is_percent = text.endswith("%") or number > 1
    share = number / 100 if is_percent else number
    if not 0 < share <= 1:
        raise UsageError(f"{option}: {text!r} is no share: write DIR=25%, above 0 and up to 100")
    return CorpusOption(Path(folder), share)


def with_shares(corpora: Sequence[Corpus], shares: Sequence[float | None]) -> tuple[Corpus, ...]:
    """Return the corpora with their shares. Those without a typed share divide the rest in proportion to their tokens.

    Raises:
        UsageError: The shares cannot add up to 100 %.
    """
    pairs = list(zip(corpora, shares, strict=True))
    rest = 1 - math.fsum(share for share in shares if share is not None)
    unassigned_tokens = sum(corpus.tokens for corpus, share in pairs if share is None)

    is_invalid = rest <= 0 if unassigned_tokens else abs(rest) > _SUM_TOLERANCE
    # Beside a lone replay corpus, the rest is the peers' own text.
    if is_invalid and not all(corpus.replay for corpus in corpora):
        raise UsageError(
            f"the shares of the corpora add up to {1 - rest:.0%}: make them 100%, or less beside a --corpus without one"
        )
    return tuple(
        msgspec.structs.replace(corpus, share=share or rest * corpus.tokens / unassigned_tokens)
        for corpus, share in pairs
    )
