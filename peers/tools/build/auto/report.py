"""Defines what an automatic build has measured, which it keeps in BUILD/auto.json, and compares models by it."""

from pathlib import Path
from typing import Literal

import msgspec

from peers.tools.build.settings import Settings
from swarm.errors import StateError
from swarm.storage.disk import read_file, replace_file
from swarm.telemetry.paired import paired_interval
from swarm.versioning import serialization

REPORT_NAME = "auto.json"
CHANGED_TEXT = "your text has changed since the build, so training alone would not compare: build into another folder"
ModelName = Literal["start", "base", "alone", "build"]
MODEL_TITLES: dict[ModelName, str] = {
    "start": "starting model",
    "base": "Shared Base",
    "alone": "trained alone",
    "build": "build",
}


class Check(msgspec.Struct, frozen=True, kw_only=True):
    """The validation loss after a step, in bits per byte. It is None if it was not finite."""

    step: int
    loss: float | None


class Course(msgspec.Struct, frozen=True, kw_only=True):
    """How far a training has come."""

    planned_steps: int
    steps: int = 0
    best_step: int = 0
    """The step whose weights are kept."""
    checks: tuple[Check, ...] = ()


class Difference(msgspec.Struct, frozen=True, kw_only=True):
    """One model's loss minus another's, with its paired 95 % interval if there is enough text for one."""

    change: float
    interval: tuple[float, float] | None


class TextScores(msgspec.Struct, frozen=True, kw_only=True):
    """The losses of several models on the same sequences."""

    language: str | None
    """The language of the policy's text for evaluation, or None for the held-out part of the training text."""
    digest: str
    sizes_bytes: tuple[int, ...]
    bits: dict[ModelName, tuple[float, ...]] = {}
    """The bits that a model needs for each sequence. A model without a finite loss is missing."""

    def loss(self, model: ModelName) -> float:
        """Return a model's bits per byte."""
        return sum(self.bits[model]) / sum(self.sizes_bytes)

    def difference(self, model: ModelName, other: ModelName) -> Difference:
        """Return the loss of `model` minus that of `other`."""
        interval = paired_interval(self._losses(other), self._losses(model), self.sizes_bytes)
        return Difference(change=self.loss(model) - self.loss(other), interval=interval)

    def _losses(self, model: ModelName) -> list[float]:
        return [bits / size for bits, size in zip(self.bits[model], self.sizes_bytes, strict=True)]


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The content of BUILD/auto.json."""

    version: Literal[1] = 1
    started: float = 0.0
    """The start of the stage in the manifest that this report is about."""
    settings: Settings
    """The settings as they were planned, whereas the stage has the steps that were kept."""
    text_digest: str
    """The digest of the training text's tokens."""
    run_steps: int
    """The steps that the member has contributed to the Shared Base."""
    is_warm: bool = False
    """Whether the build began with the state of the peer's optimizer."""
    repeated_steps: int = 0
    """How often the peer's mean recent step was added to the Shared Base before the build's first step."""
    build: Course
    alone: Course | None = None
    texts: tuple[TextScores, ...]
    notes: tuple[str, ...] = ()
    """Sentences that qualify the figures."""


def read_report(build: Path) -> Report | None:
    """Return a build's report, or None if it has none. Raises StateError."""
    data = read_file(build / REPORT_NAME)
    if data is None:
        return None
    try:
        return msgspec.json.decode(data, type=Report)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StateError(f"{build / REPORT_NAME} is damaged ({error}): build into another folder") from None


def write_report(build: Path, report: Report) -> None:
    """Replace a build's report. Raises StateError."""
    replace_file(build / REPORT_NAME, [serialization.to_json(report)])
