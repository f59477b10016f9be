"""Signs the lineage of a Sovereign Build: its record, the records below its base, and the files of its model folder.

Every digest on record is computed again from the files. Each data set gets a salted commitment, which the owner keeps
with its salt in BUILD/artefacts.json. So a second signature gives the same ids, and the owner can open the commitments.
"""

import os
from collections.abc import Sequence
from pathlib import Path

import msgspec

from peers.data.digests import require_digest
from peers.provenance import statement
from peers.provenance.mark import BASE_FOLDER, MODEL_FOLDER
from peers.tools.build.folder import lock_build
from peers.tools.build.manifest import Base as BaseRecord
from peers.tools.build.manifest import BuildManifest, format_trained, read_manifest
from peers.tools.build.manifest import Stage as StageRecord
from peers.tools.build.sources import LabelledFolder, require_allowed
from peers.tools.lineage.history import base_at, check_parents, find_round, read_run, spans_of
from peers.tools.lineage.replay import replay
from peers.tools.lineage.sign import SignedStatement, write_statement
from peers.tools.lineage.weights import frozen_relation, holds_base
from swarm.chain.run import Run
from swarm.errors import LineageError, ModelError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sandbox.levels import NONE
from swarm.sovereignty.artefacts import Artefact, has_valid_id, make_artefact
from swarm.sovereignty.entry import SALT_BYTES, Tier
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.policy import read_policy
from swarm.storage.disk import read_file, replace_file
from swarm.sync.folder import VerifiedRound, end_of, last_record, verify_folder
from swarm.versioning import serialization

ARTEFACTS_NAME = "artefacts.json"
_OWNER_ONLY = 0o600


def sign_build(build: Path, identity: Identity, *, tier: Tier, at: float, state: Path | None = None) -> SignedStatement:
    """Signs BUILD/model, beside its files; `at` is in Unix seconds.

    `state` is the state folder with the records below the base; by default the folder that the base was taken from.

    Raises:
        UsageError: there is no such build, no state folder, or no policy file.
        PolicyError: the policy does not allow the use of a stage's data any more.
        LineageError: the build has no result, its files differ from its record, or its base is not in the chain.
        StateError: a file cannot be read or written.
    """
    record = read_manifest(build)
    _check_files(build, record)
    _require_allowed(build, record)
    source = Path(record.base.checkpoint)
    folder = state or next((each for each in (source, *source.parents) if (each / CHARTER_NAME).is_file()), None)
    if folder is None:
        raise UsageError(f"nothing says where the records below the base of {build} are: give `lineage sign --state`")
    run = read_run(folder, record.base.run_id)
    # Stages may have been trained on a round above the base that was taken back since.
    highest = max((place.base.round for place, _ in record.moves), default=0)
    rounds = verify_folder(run, folder, max(record.base.round, min(highest, last_record(folder))))
    steps = rounds[: record.base.round]
    base = base_at(run, end_of(run, steps))
    held = replay(run, folder, steps).base_N
    is_other = held is not None and not holds_base(build / BASE_FOLDER, run, held, folder)
    if is_other or (base.state, base.record) != (record.base.state, record.base.record):
        raise LineageError(f"the base of {build} is not the state of round {base.round} in the chain of {folder}")
    artefacts = _artefacts(build, record)
    lineage = statement.Lineage(
        kind="build",
        made_at=at,
        tier=tier,
        parents=tuple(_parents(build, record, run, rounds)),
        base=base,
        frozen_relation=frozen_relation(build / BASE_FOLDER, run),
        rounds=spans_of(run, steps),
        data=tuple(statement.source_of(artefact, tier) for _, artefact in sorted(artefacts.items())),
        evaluation=_measures(record.accepted[-1]),
        stages=tuple(_stage(stage, artefacts) for stage in record.accepted),
        code=statement.code(),
    )
    statement.check_rules(lineage)
    check_parents(run, steps, lineage.parents)
    return write_statement(build / MODEL_FOLDER, lineage, identity)


def _check_files(build: Path, record: BuildManifest) -> None:
    if record.result is None or not record.accepted:
        raise LineageError(f"{build} has no result yet: no stage has become {MODEL_FOLDER}/")
    on_record = [(BASE_FOLDER, record.base.weights), (MODEL_FOLDER, record.result.digest)]
    on_record += [(stage.folder, stage.result) for stage in record.accepted]
    try:
        for name, digest in on_record:
            require_digest(build / name, digest)
    except ModelError as error:
        raise LineageError(str(error)) from None


def _require_allowed(build: Path, record: BuildManifest) -> None:
    """Asks the policy in force now. Raises UsageError if its file is gone, and PolicyError if it forbids the use."""
    path = Path(record.policy)
    if not path.exists():
        raise UsageError(
            f"policy file {path} does not exist: put it back, for it says whether the data of {build} may be used"
        )
    ground = LabelledFolder(Path(record.data_folder), read_policy(path), ())
    with lock_build(build):
        require_allowed(build, ground, (), record, "sign")


def _parents(build: Path, record: BuildManifest, run: Run, rounds: Sequence[VerifiedRound]) -> list[statement.Parent]:
    """The Shared Base first, then the bases that stages were trained on before the build was rebased."""

    def shared(relation: statement.Relation, base: BaseRecord, more: str = "") -> statement.Parent:
        name = f"Shared Base of round {base.round}{more}"
        digest = {statement.STATE_DIGEST: base.state, statement.WEIGHTS_DIGEST: base.weights}
        return statement.Parent(relation=relation, domain="shared", name=name, digest=digest)

    is_adapter = all(stage.method == "lora" for stage in record.accepted)
    found = [shared("adapter" if is_adapter else "fine-tune", record.base)]
    for place, stages in record.moves:
        relation = _relation(build, record, run, rounds, place.base)
        is_gone = ", whose round was taken back since and is in the chain no more" if relation == "withdrawn" else ""
        found.append(shared(relation, place.base, f", on which {format_trained(stages)}{is_gone}"))
        name = f"the build on round {place.base.round} that was rebased"
        found.append(
            statement.Parent(
                relation="rebase", domain="sovereign", name=name, digest={statement.WEIGHTS_DIGEST: place.build}
            )
        )
    return found


def _relation(
    build: Path, record: BuildManifest, run: Run, rounds: Sequence[VerifiedRound], place: BaseRecord
) -> statement.Relation:
    """The relation of a stage's earlier base to the chain now. Raises LineageError if the records do not tell."""
    if place.run_id != run.id:
        raise LineageError(
            f"stages of {build} were trained on a base of run {place.run_id}, which is no parent in run {run.id}: "
            "run its recipe on a new build"
        )
    found = find_round(run, rounds, place.state)
    if found is None and place.round > len(rounds):
        raise LineageError(
            f"the records end at round {len(rounds)}, before round {place.round} that {build} was trained on: "
            "give `lineage sign --state` a peer's folder that has come so far"
        )
    if found is not None and found > record.base.round:
        raise LineageError(
            f"{build} was rebased to round {record.base.round}, and round {found}, on which stages were trained, "
            "came later: rebase it to a later one"
        )
    return "withdrawn" if found is None else "rebase"


def _stage(stage: StageRecord, artefacts: dict[str, Artefact]) -> statement.Stage:
    used = {(data.name, data.digest) for data in stage.data}
    return statement.Stage(
        name=stage.name,
        method=stage.method,
        parent=stage.parent,
        result=stage.result,
        data=tuple(key for key, each in sorted(artefacts.items()) if (each.source, each.version) in used),
        evaluation=_measures(stage),
        isolation=stage.isolation,
        started=stage.started,
        finished=stage.finished,
    )


def _measures(stage: StageRecord) -> tuple[statement.Measure, ...]:
    scores = [
        statement.Measure(name=f"held-out {each.language}", value=each.after, unit="bits per byte")
        for each in stage.evaluation.languages
    ]
    if exposure := [each.exposure_bits for each in stage.evaluation.canaries]:
        scores.append(statement.Measure(name="highest canary exposure", value=max(exposure), unit="bits"))
    return tuple(scores)


def _artefacts(build: Path, record: BuildManifest) -> dict[str, Artefact]:
    """Every data set of the stages by its id. Data sets that were signed before keep their ids. Raises StateError."""
    path = build / ARTEFACTS_NAME
    data = read_file(path)
    try:
        kept = () if data is None else msgspec.json.decode(data, type=tuple[Artefact, ...])
    except msgspec.DecodeError:
        raise StateError(f"{path} is damaged: it holds the salts of what was signed before") from None
    if not all(map(has_valid_id, kept)):
        raise StateError(f"{path} was changed: an id in it is not that of its data set")
    known = {(each.source, each.version): each for each in kept}
    found: dict[str, Artefact] = {}
    for used in (used for stage in record.accepted for used in stage.data):
        before = known.get((used.name, used.digest))
        salt = os.urandom(SALT_BYTES) if before is None else before.salt
        made = make_artefact(used, restrictions_of(used, NONE), owner=record.member, salt=salt)
        known[used.name, used.digest] = found[made.artifact_id] = made
    replace_file(path, [serialization.to_json(tuple(found.values()))], mode=_OWNER_ONLY)
    return found
