"""The statement about one model: in-toto Statement v1 with a predicate of this project, and the rules for it.

    subject      the model's files, each with its digests
    predicate    kind, parents, the run and its rounds, data, privacy spent, evaluation, stages, code

There are two domains: a run's shared models (Shared Bases) and a member's own models (builds). A build descends from a
Shared Base, never the reverse. A statement shows data sets as its tier may see them. The types have no fields for the
private tier (names, digests, salts). Signatures are in `dsse.py`.
"""

from pathlib import Path
from typing import Literal

import msgspec
from blake3 import blake3

import swarm
from peers.provenance.subjects import Subject
from swarm.chain.run import Run
from swarm.charter.manifest import SecureSum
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
"""Algorithm name of a Merkle root over base and outer-optimiser state (swarm.vector.digest)."""
WEIGHTS_DIGEST = "tapestryWeights"
"""Algorithm name of a digest over a folder's safetensors files (peers.data.digests)."""
FROZEN_DIGEST = "tapestryFrozen"
"""Algorithm name of a digest over a frozen model's config and weights (swarm.corpora.frozen)."""

Domain = Literal["shared", "sovereign"]
Relation = Literal["shared-base", "fine-tune", "adapter", "rebase", "withdrawn"]
"""`withdrawn`: a Shared Base that stages were trained on, and whose round was taken back since."""
FrozenRelation = Literal["", "adapter", "merge"]
"""In an adapter run: whether the files hold the adapter alone, or the frozen weights with the adapter merged in."""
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
    """A point of a run's chain: the Shared Base itself, or the base that a build began from."""

    run_id: str
    run_name: str
    round: int
    record: str
    """Hex digest of the round's commit record; empty for round 0."""
    state: str
    """Hex state digest."""
    epoch: int
    """Epoch of the charter in force at that round."""
    origin: str = ""
    """The model that the run adopted, as its charter names it; empty if it names none."""
    licence: str = ""
    """The licence of that model."""
    frozen: str = ""
    """In an adapter run: the charter's digest of that model's weights, which stay frozen."""


class Counted(_Part, frozen=True, kw_only=True):
    """One seat of a roster, over a span of rounds."""

    peer: PeerId
    member: str
    region: str
    weight: int
    rounds: int
    """Rounds of the span in which the peer's update went into the mean of some chunk."""
    tokens: int = 0
    """Tokens that the peer reported for those rounds, repetitions included."""


class Span(_Part, frozen=True, kw_only=True):
    """Successive rounds with one roster and the same weights; or all rounds, where they are due after seconds."""

    first: int
    last: int
    rejected: int
    """Rounds that a vote on quality left without effect."""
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
    """None for everywhere, and also if the tier does not show the residency."""
    privacy: tuple[str, ...] = ()
    language: str = ""
    lineage: tuple[str, ...] = ()


class PrivacySpent(_Part, frozen=True, kw_only=True):
    """Privacy that the signer's own records have spent, over all rounds."""

    epsilon: float
    delta: float
    steps: int
    noise_multipliers: tuple[float, ...]
    accountant: str


class Measure(_Part, frozen=True, kw_only=True):
    name: str
    value: float
    unit: str = ""


class Stage(_Part, frozen=True, kw_only=True):
    """One stage of a build."""

    name: str
    method: str
    parent: str
    """Hex digest of the weights that the stage began from: the base's, or an earlier stage's result."""
    result: str
    data: tuple[str, ...]
    """Ids in `Lineage.data`."""
    evaluation: tuple[Measure, ...]
    isolation: str
    """Isolation level of the process that trained the stage, as the process itself reports."""
    started: float
    finished: float


class Code(_Part, frozen=True, kw_only=True):
    version: str
    digest: str
    """Hex BLAKE3 over the sources of the packages that made the model."""


class Lineage(_Part, frozen=True, kw_only=True):
    """The predicate of a statement about a model."""

    version: Literal[1] = 1
    kind: Literal["shared-base", "build"]
    made_at: float
    """Unix seconds, on the signer's clock."""
    tier: Tier
    """The readers to whom the statement shows its data sets."""
    parents: tuple[Parent, ...]
    base: Base
    frozen_relation: FrozenRelation = ""
    rounds: tuple[Span, ...]
    """From round 1 up to the base's round."""
    data: tuple[DataSource, ...]
    """Data sets of the signer. Other members' sets are on their own records."""
    privacy: PrivacySpent | None = None
    evaluation: tuple[Measure, ...] = ()
    """A build's scores after its last stage, or members' votes on a Shared Base and the signer's scores."""
    stages: tuple[Stage, ...] = ()
    code: Code

    @property
    def domain(self) -> Domain:
        return "shared" if self.kind == "shared-base" else "sovereign"


class InToto(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="camel"):
    """The fields of every in-toto statement. A subclass adds its predicate."""

    type_: Literal["https://in-toto.io/Statement/v1"] = msgspec.field(default=STATEMENT_TYPE, name="_type")
    subject: tuple[Subject, ...]


class Statement(InToto, frozen=True, kw_only=True):
    predicate_type: Literal["urn:tapestry-swarm:lineage:v1"] = PREDICATE_TYPE
    predicate: Lineage


def encode(statement: Statement) -> bytes:
    """The payload that is signed."""
    return serialization.to_json(statement)


def decode(payload: bytes, what: str) -> Statement:
    """The statement in a verified payload. `what` names it in messages. `check_rules` checks its rules later.

    Raises:
        LineageError: the payload is no statement.
    """
    try:
        return msgspec.json.decode(payload, type=Statement)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise LineageError(f"{what} is not a statement about a model: {error}") from None


def source_of(artefact: Artefact, tier: Tier) -> DataSource:
    """A data set as a tier may see it. No statement is for the private tier."""
    assert tier is not Tier.PRIVATE, "a statement is for others"
    return msgspec.convert(visible_fields(artefact, tier), DataSource)


def check_rules(lineage: Lineage) -> None:
    """Checks the rules that a statement must keep by itself, without other files.

    Raises:
        LineageError: a shared model has a private parent or stages, a parent is missing, or data is not for this use.
    """
    if not lineage.parents:
        raise LineageError("the statement names no parent: every model here descends from a run's state 0")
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
    use = Use.SHARED_BASE if lineage.domain == "shared" else Use.SOVEREIGN_BUILD
    for source in lineage.data:
        if use not in source.use_constraints:
            raise LineageError(f"data set {source.artifact_id[:16]}... may not be used for a {use.value}")
    known = {value for parent in lineage.parents for value in parent.digest.values()}
    sources = {source.artifact_id for source in lineage.data}
    for stage in lineage.stages:
        if stage.parent not in known:
            raise LineageError(
                f"a missing parent: stage {stage.name} began from {stage.parent[:16]}..., which is nothing here"
            )
        unknown = [each for each in stage.data if each not in sources]
        if unknown:
            raise LineageError(f"stage {stage.name} names data that the statement does not: {unknown[0][:16]}...")
        known.add(stage.result)


def check_private_data(lineage: Lineage, run: Run) -> None:
    """Checks that private data in a shared model was protected. Raises LineageError."""
    if lineage.domain == "sovereign" or isinstance(run.charter.aggregation, SecureSum) or lineage.privacy is not None:
        return
    for source in lineage.data:
        if source.visibility is Label.PRIVATE:
            raise LineageError(
                f"a shared model made from private data ({source.artifact_id[:16]}...) without any protection on record"
            )


def code() -> Code:
    """Version and digest of the packages that are installed here. The digest reveals a changed copy."""
    root, tree = Path(swarm.__file__).parent.parent, blake3()
    for package in _PACKAGES:
        for path in sorted((root / package).rglob("*.py")):
            data = path.read_bytes()
            tree.update(f"{path.relative_to(root).as_posix()}\0{len(data)}\0".encode())
            tree.update(data)
    return Code(version=running_version(), digest=tree.hexdigest())
