"""Defines, reads and writes a build's manifest, which describes its base, its stages and their scores.

A build is a folder in which a member fine-tunes the Shared Base, stage by stage:

    BUILD/build.json          the manifest, replaced atomically after each change has reached the disk
    BUILD/decisions.jsonl     what the policy allowed and refused, one decision a line
    BUILD/auto.json           the scores of `build auto`, if that made the first stage
    BUILD/policies/           a copy of every policy that decided something, named by its digest
    BUILD/base/               the verified Shared Base, as `transformers` loads it
    BUILD/<n>-<name>/         the output of stage n: adapter_model.safetensors, or model.safetensors (`full`)
    BUILD/model/              the result, if every stage was accepted: weights, tokenizer and model card
    BUILD/work/               an unfinished or refused stage with its checkpoints, private to this machine

A stage is one training (`settings.py`), which a quality check then accepts or refuses by its scores (`scores.py`). Each
stage starts from the result of the one before, so the digests in `parent` and `result` chain the stages together. A
`weights_digest` is the hash of a model folder's weights.

A *rebase* makes a new build by applying the stages' adapters to a newer Shared Base. The manifest remembers the bases
that the stages were really trained on. For example, if stages 1 and 2 were trained on round 10, and stage 3 on round 20
after a first rebase, then after a second one `rebased` has round 20 and `stages=3`, and `rebased.earlier` has round 10
and `stages=2`.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from peers.provenance.mark import BUILD_MANIFEST_NAME
from peers.provenance.withdrawn import AssessedWithdrawal
from peers.tools.build.scores import Evaluation, LanguageScore
from peers.tools.build.settings import Canaries, Limits, ManifestPart, Method, Settings, StageName
from swarm.errors import StateError, UsageError
from swarm.sovereignty.artefacts import DataUsed
from swarm.storage.disk import disk_errors, read_file, replace_file, sync_folder
from swarm.text.escaping import shell_word
from swarm.versioning import serialization

DECISIONS_NAME = "decisions.jsonl"
WORK_FOLDER = "work"
MANIFEST_VERSION = 1


class Base(ManifestPart, frozen=True, kw_only=True):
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
    """If the run trains only an adapter, the digest of that model's frozen weights. BUILD/base has the two merged."""


class Stage(ManifestPart, frozen=True, kw_only=True):
    """A finished stage, which the quality check has accepted or refused."""

    number: int = msgspec.field(name="n")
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


class Result(ManifestPart, frozen=True, kw_only=True):
    """The build's model."""

    folder: str
    digest: str
    """The `weights_digest` of that folder."""
    stage: int
    """The number of the last stage that the model includes."""


class Rebased(ManifestPart, frozen=True, kw_only=True):
    """One rebase in a build's history. The entries form a linked list, with the newest first."""

    base: Base
    """The Shared Base that the build had before this rebase."""
    build: str
    """The digest of the build's model before this rebase."""
    scores: tuple[LanguageScore, ...]
    """The scores of the newer Shared Base (`base`), the model before the rebase (`before`) and this one (`after`)."""
    stages: int | None = None
    """The number of stages that the build had at this rebase. Manifests of earlier versions lack it."""
    earlier: Rebased | None = None
    """The rebase before this one, if any."""


class EarlierBase(NamedTuple):
    """A Shared Base that a build has left by a rebase, with the stages that were trained on it."""

    rebased: Rebased
    stages: tuple[Stage, ...]


class BuildManifest(ManifestPart, frozen=True, kw_only=True):
    """The content of BUILD/build.json."""

    version: Literal[1] = MANIFEST_VERSION
    code: str
    """The version of this software that last wrote the manifest."""
    created: float
    """Unix seconds."""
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
    """None until a stage has been accepted."""
    rebased: Rebased | None = None
    """The newest rebase, or None if all stages were trained on `base`."""
    withdrawals: tuple[AssessedWithdrawal, ...] = ()
    """The data that members had withdrawn from the run when the build or its model was made, with its effect."""
    state: str = ""
    """The state folder that the first base came from. Data that is withdrawn there is left out of later stages."""

    @property
    def accepted_stages(self) -> tuple[Stage, ...]:
        """The stages that passed the quality check."""
        return tuple(stage for stage in self.stages if stage.verdict == "accepted")

    @property
    def latest_digest(self) -> str:
        """The digest of the model that the next stage starts from."""
        return self.accepted_stages[-1].result if self.accepted_stages else self.base.weights

    @property
    def earlier_bases(self) -> tuple[EarlierBase, ...]:
        """The bases on which stages were trained before a rebase, oldest first."""
        bases: list[EarlierBase] = []
        assigned_count = 0
        for rebased in self._rebases_oldest_first():
            # A base's own stages are those that were added between the previous rebase and its own.
            stage_count = self._stage_count_at(rebased)
            stages = self.stages[assigned_count:stage_count]
            if stages:
                bases.append(EarlierBase(rebased, stages))
            assigned_count = max(assigned_count, stage_count)
        return tuple(bases)

    def _rebases_oldest_first(self) -> list[Rebased]:
        rebases: list[Rebased] = []
        rebased = self.rebased
        while rebased is not None:
            rebases.insert(0, rebased)
            rebased = rebased.earlier
        return rebases

    def _stage_count_at(self, rebased: Rebased) -> int:
        if rebased.stages is not None:
            return rebased.stages
        # Earlier versions stored no count. The rebase created this build, so its stages finished before that.
        return sum(1 for stage in self.stages if stage.finished <= self.created)


def format_trained(stages: Sequence[Stage]) -> str:
    """Return a phrase such as "stages 1 to 3 were trained", which the caller completes with their base."""
    first = stages[0].number
    last = stages[-1].number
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
