"""Defines, reads and writes a build's manifest, which describes its base, its stages and their scores.

A build is a folder in which a member fine-tunes the Shared Base, stage by stage:

    BUILD/build.json          the manifest, replaced atomically after each change has reached the disk
    BUILD/decisions.jsonl     what the policy allowed and refused, one decision a line
    BUILD/policies/           a copy of every policy that decided something, named by its digest
    BUILD/base/               the verified Shared Base, as `transformers` loads it
    BUILD/<n>-<name>/         the output of stage n: adapter_model.safetensors, or model.safetensors (`full`)
    BUILD/model/              the result, if every stage was accepted: weights, tokenizer and model card
    BUILD/work/               an unfinished or refused stage with its checkpoints, private to this machine

A stage is one training: continued pre-training (`cpt`), instruction tuning (`sft`) or preference alignment (`dpo`). It
changes all weights (`full`) or trains an adapter (`lora`), and a quality check then accepts or refuses it. A *rebase*
applies a build's adapters to a newer Shared Base.

The model after a stage is the base with every accepted stage up to it applied in order, so the digests in `parent` and
`result` chain the stages together. This module judges nothing and does not import torch.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import msgspec

from peers.provenance.mark import BUILD_MANIFEST_NAME
from swarm.errors import StateError, UsageError
from swarm.sovereignty.artefacts import DataUsed
from swarm.storage.disk import disk_errors, read_file, replace_file, sync_folder
from swarm.text.escaping import shell_word
from swarm.versioning import serialization

DECISIONS_NAME = "decisions.jsonl"
WORK_FOLDER = "work"
MANIFEST_VERSION = 1

StageName = Literal["cpt", "sft", "dpo"]
Method = Literal["full", "lora"]


class _Part(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The base class of all parts of a manifest."""


class Base(_Part, frozen=True, kw_only=True):
    """The verified Shared Base that a build starts from. All ids and digests are hexadecimal."""

    run_id: str
    round: int
    record: str
    """The digest of that round's commit record. It is empty for round 0, which the charter fixes."""
    state: str
    """The digest of the base and the outer optimiser's state, as in the commit record."""
    checkpoint: str
    """The state folder that the base was taken from."""
    weights: str
    """The `weights_digest` of BUILD/base."""
    origin: str = ""
    """The model that the run adopted, as its charter names it; empty if it names none."""
    licence: str = ""
    """The licence of that model."""
    frozen: str = ""
    """In an adapter run, the digest of that model's weights. BUILD/base has the adapter merged into them."""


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
    """The result of one evaluation task of the quality check."""

    n: int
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


class Evaluation(_Part, frozen=True, kw_only=True):
    """All scores of one model."""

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
    """A finished stage, which the quality check has accepted or refused."""

    n: int
    """The stage's position in the build, counted from 1."""
    name: StageName
    method: Method
    data: tuple[DataUsed, ...]
    settings: Settings
    canaries: Canaries
    parent: str
    """The digest of the model that the stage started from: the previous stage's `result`, or the base's `weights`."""
    result: str
    """The `weights_digest` of the stage's folder."""
    folder: str
    """The stage's folder, relative to BUILD."""
    evaluation: Evaluation
    limits: Limits
    verdict: Literal["accepted", "refused"]
    reasons: tuple[str, ...]
    """The quality check's reasons for refusing the stage; empty if it was accepted."""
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
    """The build's model."""

    folder: str
    digest: str
    """The `weights_digest` of that folder."""
    stage: int
    """The number of the last stage that the model includes."""


class Rebased(_Part, frozen=True, kw_only=True):
    """The base on which stages were trained before a rebase."""

    base: Base
    build: str
    """The `result` digest of the build on that base."""
    scores: tuple[LanguageScore, ...]
    """The scores of the newer Shared Base (`base`), the model before the rebase (`before`) and this one (`after`)."""
    stages: int | None = None
    """How many of the first stages were rebased. Later ones were trained on the present base. None in old manifests."""
    earlier: "Rebased | None" = None
    """The rebase before that one, if some stages had been rebased already."""


class BuildManifest(_Part, frozen=True, kw_only=True):
    """The content of BUILD/build.json."""

    version: Literal[1] = MANIFEST_VERSION
    code: str
    """The version of this software that last wrote the manifest."""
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
    """The stages in order. A refused stage is always the last, and the next attempt replaces it."""
    result: Result | None = None
    rebased: Rebased | None = None

    @property
    def accepted_stages(self) -> tuple[Stage, ...]:
        """The stages that passed the quality check."""
        return tuple(stage for stage in self.stages if stage.verdict == "accepted")

    @property
    def latest_digest(self) -> str:
        """The digest of the model that the next stage starts from."""
        return self.accepted_stages[-1].result if self.accepted_stages else self.base.weights

    @property
    def earlier_bases(self) -> tuple[tuple[Rebased, tuple[Stage, ...]], ...]:
        """The earlier bases from which stages were rebased, oldest first, each with the stages trained on it."""
        newest_first: list[Rebased] = []
        rebased = self.rebased
        while rebased is not None:
            newest_first.append(rebased)
            rebased = rebased.earlier

        moves: list[tuple[Rebased, tuple[Stage, ...]]] = []
        start = 0
        for rebased in reversed(newest_first):
            end = rebased.stages
            if end is None:
                # Earlier versions stored no count. The rebased stages are those that finished before this build began.
                end = sum(1 for stage in self.stages if stage.finished <= self.created)
            stages = self.stages[start:end]
            if stages:
                moves.append((rebased, stages))
            start = max(start, end)
        return tuple(moves)


def format_trained(stages: Sequence[Stage]) -> str:
    """Return a phrase such as "stages 1 to 3 were trained", which the caller completes with their base."""
    first = stages[0].n
    last = stages[-1].n
    if first == last:
        return f"stage {first} was trained"
    return f"stages {first} to {last} were trained"


class _Versioned(msgspec.Struct, frozen=True):
    """The one field that can be read from a manifest of any version."""

    version: int


def read_manifest(build: Path) -> BuildManifest:
    """Read the manifest of a build folder.

    Raises:
        UsageError: the folder does not exist.
        StateError: the folder is no build, or its manifest cannot be used.
    """
    if not build.is_dir():
        raise UsageError(f"build folder {build} does not exist")
    path = build / BUILD_MANIFEST_NAME
    data = read_file(path)
    if data is None:
        raise StateError(f"{build} holds no {BUILD_MANIFEST_NAME}: begin with `tapestry build new {shell_word(build)}`")
    try:
        version = msgspec.json.decode(data, type=_Versioned).version
        if version != MANIFEST_VERSION:
            raise StateError(f"{path} is of version {version}; this program knows {MANIFEST_VERSION}")
        return msgspec.json.decode(data, type=BuildManifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise StateError(f"{path} is damaged: {error}") from None


def write_manifest(build: Path, manifest: BuildManifest) -> None:
    """Replace the manifest atomically, after flushing every folder that it can name. Raises StateError."""
    with disk_errors(build):
        folders = [path for path in build.iterdir() if path.is_dir() and path.name != WORK_FOLDER]
    for folder in folders:
        sync_folder(folder)
    replace_file(build / BUILD_MANIFEST_NAME, [msgspec.json.format(serialization.to_json(manifest)) + b"\n"])
