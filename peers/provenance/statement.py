"""Defines the statement about a model's origin, and the rules that it must obey.

It is an in-toto Statement v1 with a predicate of our own:

    subject      the model's files, each with its digests
    predicate    kind, parents, the run and its rounds, data, privacy spent, evaluation, stages, code, withdrawals

A model belongs to one of two *domains*: a run's Shared Bases are "shared", and a member's builds, which are its private
fine-tuned models, are "sovereign". A build descends from a Shared Base, but never the reverse. In an *adapter run*, the
peers train only a LoRA adapter for a *frozen* model.

A statement is written for a *tier* of readers, such as the public, and shows data sets only as far as that tier may see
them. The types have no fields for what only a data set's owner sees, such as its name, digest and salt. Signatures are
the job of `dsse.py`.
"""

from functools import cache
from pathlib import Path
from typing import Literal

import msgspec
from blake3 import blake3

import swarm.version
from peers.provenance.subjects import Subject
from peers.provenance.withdrawn import AssessedWithdrawal
from swarm.chain.run import Run
from swarm.charter.manifest import Predecessor, SecureSum
from swarm.errors import LineageError
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.artefacts import Artefact, visible_fields
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.labels import Label
from swarm.sovereignty.uses import Use
from swarm.version import running_version
from swarm.versioning import serialization

STATEMENT_TYPE = "https://in-toto.io/Statement/v1"
PREDICATE_TYPE = "urn:tapestry-swarm:lineage:v1"
STATE_DIGEST = "tapestryState"
"""The algorithm name for a Merkle root of the base and the outer optimizer's state (`swarm.vector.digest`)."""
WEIGHTS_DIGEST = "tapestryWeights"
"""The algorithm name for a digest of a folder's safetensors files (`peers.data.digests`)."""
FROZEN_DIGEST = "tapestryFrozen"
"""The algorithm name for a digest of a frozen model's config and weights (`swarm.corpora.frozen`)."""

Domain = Literal["shared", "sovereign"]
Relation = Literal["shared-base", "fine-tune", "adapter", "rebase", "withdrawn"]
"""How a model descends from a parent. "withdrawn" is a Shared Base whose round was taken back after it was used."""
FrozenRelation = Literal["", "adapter", "merge"]
"""Whether an adapter run's files hold the adapter alone, or the frozen weights with the adapter merged in."""
_PACKAGES = ("swarm", "peers")


class _Part(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A table of the predicate. Unknown keys are refused."""


class Parent(_Part, frozen=True, kw_only=True):
    """A model that this model was made from, and how."""

    relation: Relation
    domain: Domain
    name: str
    digest: dict[str, str]


class Base(_Part, frozen=True, kw_only=True):
    """A position in a run's chain: that of the Shared Base itself, or of the one that a build began from."""

    run_id: str
    run_name: str
    round: int
    record: str
    """The hex digest of the round's commit record, or "" for round 0."""
    state: str
    """The hex digest of the state."""
    epoch: int
    """The version of the charter that was in force in that round, which amendments raise."""
    origin: str = ""
    """The model that the run adopted, if its charter names one."""
    licence: str = ""
    """The licence of that model."""
    frozen: str = ""
    """In an adapter run, the charter's digest of that model's weights, which stay frozen."""
    predecessor: Predecessor = Predecessor()
    """The Shared Base of an earlier run from which this run began, if its charter names one."""


class Counted(_Part, frozen=True, kw_only=True):
    """One participant's contribution over a span of rounds."""

    peer: PeerId
    member: str
    region: str
    weight: int
    rounds: int
    """The number of the span's rounds in which the peer's update went into the mean of some chunk."""
    tokens: int = 0
    """The tokens that the peer reported for those rounds, including repetitions."""


class Span(_Part, frozen=True, kw_only=True):
    """Successive rounds with the same roster and weights. If rounds are due by time, all rounds form one span."""

    first: int
    last: int
    rejected: int
    """The number of rounds that had no effect, because a vote on quality rejected them."""
    roster: tuple[Counted, ...]


class DataSource(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A data set as the statement's tier may see it. The id is a salted commitment to the set's name and content."""

    artifact_id: str
    artifact_type: Literal["dataset"]
    visibility: Label
    use_constraints: tuple[str, ...]
    quality: str
    owner: str = ""
    rights: tuple[str, ...] = ()
    residency: tuple[str, ...] | None = None
    """The countries in which the data may be, or None if it may be anywhere or the tier does not see this."""
    privacy: tuple[str, ...] = ()
    language: str = ""
    lineage: tuple[str, ...] = ()
    replay_share: float = 0.0
    """Its share of the sequences if this is the run's replay corpus, and not the member's own data."""


class PrivacySpent(_Part, frozen=True, kw_only=True):
    """The differential privacy budget that the signer's own data has spent over all rounds."""

    epsilon: float
    delta: float
    steps: int
    noise_multipliers: tuple[float, ...]
    accountant: str


class Measure(_Part, frozen=True, kw_only=True):
    """One result of an evaluation."""

    name: str
    value: float
    unit: str = ""


class Stage(_Part, frozen=True, kw_only=True):
    """One stage of a build."""

    name: str
    method: str
    parent: str
    """The hex digest of the weights that the stage began from, which are the base or an earlier stage's result."""
    result: str
    data: tuple[str, ...]
    """The ids of the data sets in `Lineage.data` that it used."""
    evaluation: tuple[Measure, ...]
    isolation: str
    """The sandbox level of the process that trained the stage, as that process reports it."""
    started: float
    finished: float


class Code(_Part, frozen=True, kw_only=True):
    """The version of Tapestry that made a model."""

    version: str
    digest: str
    """The hex BLAKE3 digest of its source files."""


class Lineage(_Part, frozen=True, kw_only=True):
    """The predicate of a statement about a model."""

    version: Literal[1] = 1
    kind: Literal["shared-base", "build"]
    made_at: float
    """The time in Unix seconds, on the signer's clock."""
    tier: Tier
    """The readers to whom the statement shows its data sets."""
    parents: tuple[Parent, ...]
    base: Base
    frozen_relation: FrozenRelation = ""
    rounds: tuple[Span, ...]
    """The rounds from the first up to that of the base."""
    data: tuple[DataSource, ...]
    """The signer's own data sets. Other members account for theirs themselves."""
    privacy: PrivacySpent | None = None
    evaluation: tuple[Measure, ...] = ()
    """A build's scores after its last stage, or the members' votes on a Shared Base and the signer's scores."""
    stages: tuple[Stage, ...] = ()
    code: Code
    withdrawals: tuple[AssessedWithdrawal, ...] = ()
    """The data that any member had withdrawn from the run when this was signed, and the effect on this model."""

    @property
    def domain(self) -> Domain:
        """Whether the model is shared or private."""
        return "shared" if self.kind == "shared-base" else "sovereign"


class InToto(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="camel"):
    """The fields of every in-toto statement. A subclass adds its predicate."""

    type_: Literal["https://in-toto.io/Statement/v1"] = msgspec.field(default=STATEMENT_TYPE, name="_type")
    subject: tuple[Subject, ...]


class Statement(InToto, frozen=True, kw_only=True):
    """A statement about a model."""

    predicate_type: Literal["urn:tapestry-swarm:lineage:v1"] = PREDICATE_TYPE
    predicate: Lineage


def encode(statement: Statement) -> bytes:
    """Return the payload that is signed."""
    return serialization.to_json(statement)


def decode(payload: bytes, what: str) -> Statement:
    """Parse the statement in a verified payload, without `check_rules`. `what` names the file in messages.

    Raises:
        LineageError: the payload is not a statement.
    """
    try:
        return msgspec.json.decode(payload, type=Statement)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise LineageError(f"{what} is not a statement about a model: {error}") from None


def source_of(artefact: Artefact, tier: Tier) -> DataSource:
    """Describe a data set as a tier may see it. Statements are never written for the private tier."""
    assert tier is not Tier.PRIVATE, "a statement is for others"
    return msgspec.convert(visible_fields(artefact, tier), DataSource)


def check_rules(lineage: Lineage) -> None:
    """Check the rules that can be judged from a statement alone, without other files.

    Raises:
        LineageError: a shared model has a private parent or stages, a parent is missing, or data is not for this use.
    """
    _check_parents(lineage)
    use = Use.SHARED_BASE if lineage.domain == "shared" else Use.SOVEREIGN_BUILD
    for source in lineage.data:
        if use not in source.use_constraints:
            raise LineageError(f"data set {source.artifact_id[:16]}... may not be used for a {use.value}")
    _check_stages(lineage)


def _check_parents(lineage: Lineage) -> None:
    if not lineage.parents:
        raise LineageError("the statement names no parent: every model here descends from a run's initial weights")
    if bool(lineage.base.frozen) != bool(lineage.frozen_relation):
        raise LineageError("the statement must name a frozen model together with its relation to it")

    if lineage.domain == "shared":
        for parent in lineage.parents:
            if parent.domain != "shared" or parent.relation != "shared-base":
                raise LineageError(f"a private parent inside a shared model: {parent.name} ({parent.relation})")
        if lineage.stages:
            raise LineageError("a private parent inside a shared model: the statement has the stages of a build")
    elif lineage.parents[0].digest.get(STATE_DIGEST) != lineage.base.state:
        raise LineageError("the statement's first parent is not the Shared Base that it names")


def _check_stages(lineage: Lineage) -> None:
    """Check that each stage begins from a parent or an earlier stage's result, and uses only the listed data."""
    known_weights = {digest for parent in lineage.parents for digest in parent.digest.values()}
    known_data = {source.artifact_id for source in lineage.data}
    for stage in lineage.stages:
        if stage.parent not in known_weights:
            raise LineageError(
                f"a missing parent: stage {stage.name} began from {stage.parent[:16]}..., which is nothing here"
            )
        for data_id in stage.data:
            if data_id not in known_data:
                raise LineageError(f"stage {stage.name} names data that the statement does not: {data_id[:16]}...")
        known_weights.add(stage.result)


def check_private_data(lineage: Lineage, run: Run) -> None:
    """Raise LineageError if a shared model has private data without secure aggregation or differential privacy."""
    is_protected = isinstance(run.charter.aggregation, SecureSum) or lineage.privacy is not None
    if lineage.domain == "sovereign" or is_protected:
        return
    for source in lineage.data:
        if source.visibility is Label.PRIVATE:
            raise LineageError(
                f"a shared model made from private data ({source.artifact_id[:16]}...) without any protection on record"
            )


def installed_code() -> Code:
    """Return the version and the digest of the packages that are installed here. The digest reveals a changed copy."""
    return Code(version=running_version(), digest=_hash_sources(Path(swarm.version.__file__).parent.parent))


@cache
def _hash_sources(root: Path) -> str:
    """Return the digest of all source files. They are read once, although one command may sign several statements."""
    hasher = blake3()
    for package in _PACKAGES:
        for path in sorted((root / package).rglob("*.py")):
            data = path.read_bytes()
            hasher.update(f"{path.relative_to(root).as_posix()}\0{len(data)}\0".encode())
            hasher.update(data)
    return hasher.hexdigest()
