"""Reads and writes BUILD/build.json: the record of a build's sources and stages.

    BUILD/build.json          this record; rewritten in one step after every change, once that is on disk
    BUILD/decisions.jsonl     what the policy allowed and refused, one decision a line
    BUILD/policies/           every policy that decided, by its digest, as it was written
    BUILD/base/               the verified Shared Base, as `transformers` loads it
    BUILD/<n>-<name>/         what stage n made: adapter_model.safetensors, or model.safetensors (`full`)
    BUILD/model/              the result, if every stage was accepted: weights, tokenizer, model card
    BUILD/work/               an unfinished or refused stage with its checkpoints; private to this machine

Only data: this module judges nothing and imports no torch. A stage's model is the base with every accepted stage up to
it applied in order, so the digests in `parent` and `result` chain the stages.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import msgspec

from peers.provenance.mark import RECORD_NAME
from swarm.errors import StateError, UsageError
from swarm.sovereignty.artefacts import DataUsed
from swarm.storage.disk import disk_errors, read_file, replace_file, sync_folder
from swarm.text.escaping import shell_word
from swarm.versioning import serialization

DECISIONS_NAME = "decisions.jsonl"
WORK_FOLDER = "work"
RECORD_VERSION = 1

StageName = Literal["cpt", "sft", "dpo"]
Method = Literal["full", "lora"]


class _Part(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A part of the record."""


class Base(_Part, frozen=True, kw_only=True):
    """The Shared Base that a build stands on, verified from the charter on."""

    run_id: str
    """Hex."""
    round: int
    record: str
    """Hex digest of that round's commit record; empty for round 0, which the charter fixes."""
    state: str
    """Hex digest of base and outer-optimiser state, as in the record."""
    checkpoint: str
    """The state folder that the base was taken from."""
    weights: str
    """`weights_digest` of BUILD/base."""
    origin: str = ""
    """The model that the run adopted, as its charter names it; empty if it names none."""
    licence: str = ""
    """The licence of that model."""
    frozen: str = ""
    """In an adapter run: the digest of that model's weights, into which BUILD/base has the adapter merged."""


class Settings(_Part, frozen=True, kw_only=True):
    """A stage's training settings. With the digests of its data they decide whether the stage was already done."""

    steps: int = 100
    """Optimiser steps."""
    batch_size: int = 8
    """Sequences (for `dpo`: pairs) per step."""
    sequence_length: int = 256
    """Tokens of a sequence, at least 64; longer examples are cut."""
    learning_rate: float = 5e-4
    """The peak learning rate, which decays linearly to zero after `warmup_steps`."""
    weight_decay: float = 0.0
    warmup_steps: int = 0
    checkpoint_steps: int = 50
    """Steps between two checkpoints, which is the most work that a crash can lose."""
    seed: int = 0
    lora_rank: int = 16
    lora_alpha: int = 32
    beta: float = 0.1
    """DPO's beta (arXiv 2305.18290): how far the preferences may pull the model from its parent."""


class Canaries(_Part, frozen=True, kw_only=True):
    """To test for memorisation, `count` random secrets are planted in the data and later ranked by likelihood."""

    count: int = 2
    insertions: int = 1
    """How often each secret occurs in the data."""
    alternatives: int = 1023
    """Random secrets that a canary is ranked with. The highest measurable exposure is log2(alternatives + 1) bits."""


class LanguageScore(_Part, frozen=True, kw_only=True):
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


class CanaryScore(_Part, frozen=True, kw_only=True):
    """How much likelier a secret is to the model than others of its kind (Carlini et al., arXiv 1802.08232)."""

    rank: int
    """1 if no alternative is likelier."""
    alternatives: int
    exposure_bits: float
    """log2(alternatives + 1) - log2(rank): 1.4 on average where nothing was memorised."""


class TaskScore(_Part, frozen=True, kw_only=True):
    """The result of one task of the gate."""

    n: int
    """The task's place in `Limits.tasks`, from 1."""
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


class Evaluation(_Part, frozen=True, kw_only=True):
    languages: tuple[LanguageScore, ...]
    canaries: tuple[CanaryScore, ...]
    tasks: tuple[TaskScore, ...] = ()


class TaskLimits(_Part, frozen=True, kw_only=True):
    """An evaluation task. A stage is refused if its score is below `at_least` or above `at_most`."""

    task: str
    """A YAML file of lm-evaluation-harness, or a file of questions. The path is relative to the recipe."""
    metric: str = ""
    """The metric to which the limits apply. If it is empty, the task's first metric is used."""
    at_least: float | None = None
    at_most: float | None = None
    max_worsening: float | None = None
    """The most by which the metric may be worse than the Shared Base's."""
    limit: int | None = None
    """The maximum number of examples to evaluate."""
    num_fewshot: int | None = None
    chat: bool = False
    """Whether questions are asked through the model's chat template."""


class Limits(_Part, frozen=True, kw_only=True):
    """The checks that a stage must pass to be accepted. A check without a result counts as failed."""

    retention_factor: float = 1.25
    """In languages that the build does not train on, the loss may be at most this multiple of the Shared Base's."""
    max_exposure_bits: float = 9.0
    """The limit on any canary's exposure, log2(alternatives + 1) - log2(rank), which measures memorisation."""
    tasks: tuple[TaskLimits, ...] = ()


class Stage(_Part, frozen=True, kw_only=True):
    """A stage that has ended."""

    n: int
    name: StageName
    method: Method
    data: tuple[DataUsed, ...]
    settings: Settings
    canaries: Canaries
    parent: str
    """Digest of the model before: `result` of the stage before, or the base's `weights`."""
    result: str
    """`weights_digest` of the stage's folder."""
    folder: str
    """Relative to BUILD."""
    evaluation: Evaluation
    limits: Limits
    verdict: Literal["accepted", "refused"]
    reasons: tuple[str, ...]
    """The gate's reasons; empty if it accepted the stage."""
    decision: str
    """The policy's decision on the stage's data, as in decisions.jsonl."""
    isolation: str
    """The isolation level (`swarm.sandbox.levels`) that the training process reported."""
    final_loss: float | None
    """Training loss of the last logged step, in nats per token; for `dpo` the preference loss. None if not logged."""
    started: float
    """Unix seconds."""
    finished: float


class Result(_Part, frozen=True, kw_only=True):
    folder: str
    digest: str
    """`weights_digest` of that folder."""
    stage: int
    """The last stage in the model."""


class Rebased(_Part, frozen=True, kw_only=True):
    """The base on which stages were trained before a rebase."""

    base: Base
    build: str
    """`result` digest of the build on that base."""
    scores: tuple[LanguageScore, ...]
    """`base`: the newer Shared Base; `before`: the model that was rebased; `after`: this one."""
    stages: int | None = None
    """Stages trained there, always the first ones; later ones were trained on the present base. None in old records."""
    earlier: "Rebased | None" = None
    """The earlier base of the first stages, if some were already rebased then."""


class BuildManifest(_Part, frozen=True, kw_only=True):
    version: Literal[1] = RECORD_VERSION
    code: str
    """The version of this software that last wrote the record."""
    created: float
    base: Base
    member: str
    """The member that the build belongs to; empty if unknown."""
    jurisdiction: str
    """The machine's jurisdiction; empty if unknown."""
    data_folder: str
    policy: str
    """Path of the policy file, which may change. BUILD/policies keeps the policy as it was."""
    policy_digest: str
    """Hex digest of the policy when the build began. Each stage's decision names its own policy."""
    stages: tuple[Stage, ...] = ()
    """In order. A refused stage is always the last, and the next attempt replaces it."""
    result: Result | None = None
    rebased: Rebased | None = None

    @property
    def accepted(self) -> tuple[Stage, ...]:
        return tuple(stage for stage in self.stages if stage.verdict == "accepted")

    @property
    def tip(self) -> str:
        """Digest of the model that the next stage begins with."""
        return self.accepted[-1].result if self.accepted else self.base.weights

    @property
    def moves(self) -> tuple[tuple[Rebased, tuple[Stage, ...]], ...]:
        """Earlier bases of rebased stages, each with the stages trained there, in order."""
        places: list[Rebased] = []
        place = self.rebased
        while place is not None:
            places.append(place)
            place = place.earlier
        found: list[tuple[Rebased, tuple[Stage, ...]]] = []
        first = 0
        for place in reversed(places):
            until = place.stages
            if until is None:  # records of earlier versions: stages that ended before the rebase moved
                until = sum(stage.finished <= self.created for stage in self.stages)
            if stages := self.stages[first:until]:
                found.append((place, stages))
            first = max(first, until)
        return tuple(found)


def format_trained(stages: Sequence[Stage]) -> str:
    """Stages as the beginning of a sentence about where they were trained."""
    first, last = stages[0].n, stages[-1].n
    return f"stage {first} was trained" if first == last else f"stages {first} to {last} were trained"


class _Versioned(msgspec.Struct, frozen=True):
    version: int


def read_manifest(build: Path) -> BuildManifest:
    """The record of a build folder.

    Raises:
        UsageError: the folder does not exist.
        StateError: the folder is no build, or its record cannot be used.
    """
    if not build.is_dir():
        raise UsageError(f"build folder {build} does not exist")
    data = read_file(build / RECORD_NAME)
    if data is None:
        raise StateError(f"{build} holds no {RECORD_NAME}: begin with `tapestry build new {shell_word(build)}`")
    try:
        version = msgspec.json.decode(data, type=_Versioned).version
        if version != RECORD_VERSION:
            raise StateError(f"{build / RECORD_NAME} is of version {version}; this program knows {RECORD_VERSION}")
        return msgspec.json.decode(data, type=BuildManifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise StateError(f"{build / RECORD_NAME} is damaged: {error}") from None


def write_manifest(build: Path, record: BuildManifest) -> None:
    """Replaces the record in one step, once every folder that it names is on disk. Raises StateError."""
    with disk_errors(build):
        folders = [path for path in build.iterdir() if path.is_dir() and path.name != WORK_FOLDER]
    for folder in folders:
        sync_folder(folder)
    replace_file(build / RECORD_NAME, [msgspec.json.format(serialization.to_json(record)) + b"\n"])
