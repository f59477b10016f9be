"""Scores models on held-out text, canaries and tasks. Runs inside the sandboxed worker; `limits.py` judges the scores.

A result that is not finite is left out, so the gate finds it missing.
"""

import math
import random
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from peers.models.reading import Reading, encoder, reading_of
from peers.models.scoring import MAX_SCORED_BYTES
from peers.privacy.extraction import causal_score, measure
from peers.tools.build.jobs import Scoring
from peers.tools.build.record import CanaryScore, Evaluation, LanguageScore
from swarm.errors import DataError

if TYPE_CHECKING:
    from peers.tools.build.tasks import GateTasks

HeldOut = Mapping[str, Sequence[Path]]
"""Files of plain text by language."""
_SEED = 0
"""Seed of the secrets that canaries are ranked among, so that a model always gets the same score."""


def evaluate(
    load: Callable[[str], Any],
    base: str,
    before: str,
    after: str,
    held_out: HeldOut,
    scoring: Scoring,
    tasks: "GateTasks | None" = None,
) -> Evaluation:
    """Scores three model folders on text and tasks, and the last one on canaries. One is in memory at a time."""
    known: dict[str, Mapping[str, float]] = {}
    canaries: tuple[CanaryScore, ...] = ()
    for folder in dict.fromkeys((base, before, after)):
        model = load(folder)
        reading = reading_of(Path(folder), model.config)
        known[folder] = language_scores(model, reading, held_out, scoring.window)
        if tasks is not None:
            tasks.score(folder, model)
        if folder == after:
            canaries = canary_scores(model, reading, scoring)
    languages = tuple(
        LanguageScore(
            language=language,
            is_own=language in scoring.own,
            base=known[base][language],
            before=known[before][language],
            after=known[after][language],
            scored_bytes=sum(min(path.stat().st_size, MAX_SCORED_BYTES // len(paths)) for path in paths),
        )
        for language, paths in held_out.items()
        if all(language in scores for scores in known.values())
    )
    return Evaluation(languages=languages, canaries=canaries, tasks=tasks.scores(base, before, after) if tasks else ())


def language_scores(model: Any, reading: Reading, held_out: HeldOut, window: int) -> dict[str, float]:
    """Bits per byte by language, without languages that cannot be measured."""
    found: dict[str, float] = {}
    for language, paths in held_out.items():
        score = reading.scorer(paths, window)
        try:
            value = math.nan if score is None else score(model)
        except ValueError:  # the text is too short to be scored
            value = math.nan
        if math.isfinite(value):
            found[language] = value
    return found


def canary_scores(model: Any, reading: Reading, scoring: Scoring) -> tuple[CanaryScore, ...]:
    """The exposure (peers.privacy.extraction) of every canary that can be measured."""
    encode = encoder(reading)
    likelihood = causal_score(model, lambda text: encode(text.encode()))
    found: list[CanaryScore] = []
    for canary in scoring.canaries:
        try:
            (exposure,) = measure(likelihood, [canary], scoring.alternatives, random.Random(_SEED))
        except DataError:
            continue  # the model gives a NaN
        found.append(CanaryScore(rank=exposure.rank, alternatives=scoring.alternatives, exposure_bits=exposure.bits))
    return tuple(found)
