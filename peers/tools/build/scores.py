"""Defines the scores that a build's quality check measures after each stage of fine-tuning.

A score compares up to three models: the Shared Base (`base`), the model that the stage began with (`before`), and the
stage's result (`after`). A *canary* is a random secret that was planted in the training data, to test for memorisation.
`quality_check.py` judges these scores, and the build's manifest stores them under these field names.
"""

import msgspec

from peers.tools.build.settings import ManifestPart


class LanguageScore(ManifestPart, frozen=True, kw_only=True):
    """Held-out bits per byte in one language; lower is better."""

    language: str
    is_own: bool
    """Whether some stage of the build trains on this language."""
    base: float
    """The Shared Base's score."""
    before: float
    """The score of the model that the stage began with."""
    after: float
    scored_bytes: int


class HeldOutScore(ManifestPart, frozen=True, kw_only=True):
    """Bits per byte on the part of its own text that the member's peer holds out; lower is better."""

    digest: str
    """The digest of that part, which changes with the peer's files."""
    base: float
    before: float
    after: float
    scored_bytes: int


class CanaryScore(ManifestPart, frozen=True, kw_only=True):
    """How much likelier a secret is to the model than others of its kind (Carlini et al., arXiv 1802.08232)."""

    rank: int
    """1 if no alternative is likelier."""
    alternatives: int
    exposure_bits: float
    """log2(alternatives + 1) - log2(rank): 1.4 on average where nothing was memorised."""


class TaskScore(ManifestPart, frozen=True, kw_only=True):
    """The result of one evaluation task of the quality check."""

    number: int = msgspec.field(name="n")
    """The task's position in `Limits.tasks`, counted from 1."""
    name: str
    is_open: bool
    """Whether all of its data is labelled open."""
    metric: str
    higher_is_better: bool
    base: float
    before: float
    after: float
    stderr: float | None
    """The standard error of `after`."""
    examples: int


class Evaluation(ManifestPart, frozen=True, kw_only=True):
    """All scores of one model."""

    languages: tuple[LanguageScore, ...]
    canaries: tuple[CanaryScore, ...]
    tasks: tuple[TaskScore, ...] = ()
    held_out: HeldOutScore | None = None
    """None if the peer holds out no text that this build could score."""
