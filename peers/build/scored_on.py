"""Chooses the text and canaries that a build is scored on: held-out text by the policy, and canaries of all stages."""

from collections.abc import Sequence
from pathlib import Path

from peers.build.jobs import Scoring
from peers.build.limits import missing
from peers.build.record import BuildRecord
from peers.build.sandboxed import BuildError
from peers.build.sources import Ground, held_out_files, own_languages
from peers.lineage.base import longest_of
from peers.lineage.mark import BASE_FOLDER
from peers.privacy.extraction import Canary, read_canaries
from swarm.errors import StateError

CANARIES_NAME = "canaries.json"
"""In a stage's folder; `tapestry audit extraction` reads it."""
_WINDOW = 256


def scoring_of(build: Path, record: BuildRecord, ground: Ground, names: Sequence[str] = ()) -> Scoring:
    """The text and canaries for scoring a build, before a stage is trained on the data sets in `names`.

    Raises:
        BuildError: the policy lacks text that the gate needs.
        StateError: the canaries of a stage are missing.
    """
    held_out = held_out_files(ground, names, record)
    own = own_languages(ground, names, record)
    before = {score.language for stage in record.accepted for score in stage.evaluation.languages}
    if lacking := missing(own, held_out, before):
        raise BuildError("; ".join(lacking))
    longest = longest_of(build / BASE_FOLDER)
    return Scoring(
        held_out=held_out,
        own=own,
        window=_WINDOW if longest is None else min(longest, _WINDOW),
        canaries=tuple(canary for stage in record.accepted for canary in _canaries(build / stage.folder)),
        alternatives=max((stage.canaries.alternatives for stage in record.accepted), default=1),
    )


def readable(scoring: Scoring) -> list[Path]:
    """The files a worker needs for scoring."""
    return [Path(file.path) for files in scoring.held_out.values() for file in files]


def _canaries(folder: Path) -> tuple[Canary, ...]:
    path = folder / CANARIES_NAME
    if not path.is_file():
        raise StateError(f"{path} is missing: without it nobody can tell what the stage has memorised")
    return read_canaries(path)
