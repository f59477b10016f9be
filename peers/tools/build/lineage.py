"""Signs a statement of where a build's model comes from: the Shared Base, the stages and their data.

A build fine-tunes the Shared Base in stages, and a *rebase* moves those stages to a newer base (see `manifest.py`).
Every digest in the build's manifest is first recomputed from the files, and the base is checked against the run's
commit records.

The statement identifies each data set only by a salted hash, its *commitment*. An *artefact* is the owner's description
of a data set, with the salt. The owner keeps them in BUILD/artefacts.json, so that a second signature gives the same
ids, and so that the owner can later prove which data set an id stands for.
"""

import os
from collections.abc import Sequence
from pathlib import Path

import msgspec

from peers.data.digests import require_digest
from peers.provenance import statement
from peers.provenance.mark import BASE_FOLDER, MODEL_FOLDER
from peers.tools.build.folder import lock_build
from peers.tools.build.manifest import Base, BuildManifest, Stage, format_trained, read_manifest
from peers.tools.build.sources import LabelledFolder, require_allowed
from peers.tools.build.withdrawals import find_state_folder
from peers.tools.lineage.affected import assess_model
from peers.tools.lineage.history import base_at, check_parents, find_round, read_run, spans_of
from peers.tools.lineage.replay import replay
from peers.tools.lineage.sign import SignedStatement, add_withdrawals, refuse_rolled_back, write_statement
from peers.tools.lineage.weights import frozen_relation, holds_base
from peers.tools.lineage.withdrawal_evidence import collect_evidence
from swarm.chain.run import Run
from swarm.errors import LineageError, ModelError, StateError, UsageError
from swarm.identity.key import Identity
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


def sign_build(
    build: Path, identity: Identity, *, tier: Tier, at: float, state: Path | None = None, with_records: bool = True
) -> SignedStatement:
    """Sign the files of BUILD/model, and write the statement beside them.

    Args:
        tier: the readers for whom the statement is written, which decides how much it shows of each data set.
        at: the time of the signature, in Unix seconds.
        state: a state folder with the records that lead to the base; by default the one that the base was taken from.
        with_records: whether the model gets the run's records if data was withdrawn.

    Raises:
        UsageError: there is no such build, no state folder, or no policy file.
        PolicyError: the policy does not allow the use of a stage's data any more.
        LineageError: the build has no result, its files differ from its manifest, or its base is not in the chain.
        StateError: a file cannot be read or written.
    """
    manifest = read_manifest(build)
    _check_files(build, manifest)
    _check_policy(build, manifest)

    if state is None:
        state = find_state_folder(manifest)
    if state is None:
        raise UsageError(f"nothing says where the records below the base of {build} are: give `lineage sign --state`")
    run = read_run(state, manifest.base.run_id)
    evidence = collect_evidence(run, state)
    refuse_rolled_back(build, assess_model(evidence, manifest.base.round, manifest.base.state))
    # Before a rebase, stages may have been trained on a round above the base, which has been rolled back since.
    highest_round = max((rebased.base.round for rebased, _ in manifest.earlier_bases), default=0)
    all_rounds = verify_folder(run, state, max(manifest.base.round, min(highest_round, last_record(state))))
    rounds_to_base = all_rounds[: manifest.base.round]

    base = base_at(run, end_of(run, rounds_to_base))
    base_N = replay(run, state, rounds_to_base).base_N
    has_other_weights = base_N is not None and not holds_base(build / BASE_FOLDER, run, base_N, state)
    if has_other_weights or (base.state, base.record) != (manifest.base.state, manifest.base.record):
        raise LineageError(f"the base of {build} is not the state of round {base.round} in the chain of {state}")

    artefacts = _update_artefacts(build, manifest)
    lineage = statement.Lineage(
        kind="build",
        made_at=at,
        tier=tier,
        parents=tuple(_list_parents(build, manifest, run, all_rounds)),
        base=base,
        frozen_relation=frozen_relation(build / BASE_FOLDER, run),
        rounds=spans_of(run, rounds_to_base),
        data=tuple(statement.source_of(artefact, tier) for _, artefact in sorted(artefacts.items())),
        evaluation=_stage_measures(manifest.accepted_stages[-1]),
        stages=tuple(_describe_stage(stage, artefacts) for stage in manifest.accepted_stages),
        code=statement.installed_code(),
    )
    statement.check_rules(lineage)
    check_parents(run, rounds_to_base, lineage.parents)
    lineage = add_withdrawals(build / MODEL_FOLDER, lineage, evidence, (), with_records=with_records)
    return write_statement(build / MODEL_FOLDER, lineage, identity)


def _check_files(build: Path, manifest: BuildManifest) -> None:
    """Check that the base, the model and every stage have the digests in the manifest. Raises LineageError."""
    if manifest.result is None or not manifest.accepted_stages:
        raise LineageError(f"{build} has no result yet: no stage has become {MODEL_FOLDER}/")
    try:
        require_digest(build / BASE_FOLDER, manifest.base.weights)
        require_digest(build / MODEL_FOLDER, manifest.result.digest)
        for stage in manifest.accepted_stages:
            require_digest(build / stage.folder, stage.result)
    except ModelError as error:
        raise LineageError(str(error)) from None


def _check_policy(build: Path, manifest: BuildManifest) -> None:
    """Check that today's policy still allows the stages' data. Raises PolicyError, or UsageError if it is gone."""
    path = Path(manifest.policy)
    if not path.exists():
        raise UsageError(
            f"policy file {path} does not exist: put it back, for it says whether the data of {build} may be used"
        )
    data = LabelledFolder(Path(manifest.data_folder), read_policy(path), ())
    with lock_build(build):
        require_allowed(build, data, (), manifest, "sign")


def _list_parents(
    build: Path, manifest: BuildManifest, run: Run, verified_rounds: Sequence[VerifiedRound]
) -> list[statement.Parent]:
    """List the Shared Base, and then each base and build from which stages were rebased."""
    is_adapter = all(stage.method == "lora" for stage in manifest.accepted_stages)
    parents = [_shared_parent("adapter" if is_adapter else "fine-tune", manifest.base)]
    for rebased, stages in manifest.earlier_bases:
        relation = _relation_to_chain(build, manifest, run, verified_rounds, rebased.base)
        remark = f", on which {format_trained(stages)}"
        if relation == "withdrawn":
            remark += ", whose round was taken back since and is in the chain no more"
        parents.append(_shared_parent(relation, rebased.base, remark))

        earlier_build = statement.Parent(
            relation="rebase",
            domain="sovereign",
            name=f"the build on round {rebased.base.round} that was rebased",
            digest={statement.WEIGHTS_DIGEST: rebased.build},
        )
        parents.append(earlier_build)
    return parents


def _shared_parent(relation: statement.Relation, base: Base, remark: str = "") -> statement.Parent:
    name = f"Shared Base of round {base.round}{remark}"
    digest = {statement.STATE_DIGEST: base.state, statement.WEIGHTS_DIGEST: base.weights}
    return statement.Parent(relation=relation, domain="shared", name=name, digest=digest)


def _relation_to_chain(
    build: Path, manifest: BuildManifest, run: Run, verified_rounds: Sequence[VerifiedRound], old_base: Base
) -> statement.Relation:
    """Return "rebase" if a base that stages were trained on is still in the chain, and otherwise "withdrawn".

    Raises:
        LineageError: that base is of another run, is beyond the records, or is newer than the build's present base.
    """
    if old_base.run_id != run.id:
        raise LineageError(
            f"stages of {build} were trained on a base of run {old_base.run_id}, which is no parent in run {run.id}: "
            "run its recipe on a new build"
        )
    old_round = find_round(run, verified_rounds, old_base.state)
    if old_round is None:
        if old_base.round > len(verified_rounds):
            raise LineageError(
                f"the records end at round {len(verified_rounds)}, before round {old_base.round} that {build} was "
                "trained on: give `lineage sign --state` a peer's folder that has come so far"
            )
        return "withdrawn"
    if old_round > manifest.base.round:
        raise LineageError(
            f"{build} was rebased to round {manifest.base.round}, and round {old_round}, on which stages were trained, "
            "came later: rebase it to a later one"
        )
    return "rebase"


def _describe_stage(stage: Stage, artefacts: dict[str, Artefact]) -> statement.Stage:
    """Convert a stage of the manifest to its form in a statement, which names data sets by their commitments."""
    used = {(dataset.name, dataset.digest) for dataset in stage.data}
    ids = [key for key, artefact in sorted(artefacts.items()) if (artefact.source, artefact.version) in used]
    return statement.Stage(
        name=stage.name,
        method=stage.method,
        parent=stage.parent,
        result=stage.result,
        data=tuple(ids),
        evaluation=_stage_measures(stage),
        isolation=stage.isolation,
        started=stage.started,
        finished=stage.finished,
    )


def _stage_measures(stage: Stage) -> tuple[statement.Measure, ...]:
    scores = [
        statement.Measure(name=f"held-out {score.language}", value=score.after, unit="bits per byte")
        for score in stage.evaluation.languages
    ]
    if stage.evaluation.canaries:
        exposure_bits = max(score.exposure_bits for score in stage.evaluation.canaries)
        scores.append(statement.Measure(name="highest canary exposure", value=exposure_bits, unit="bits"))
    return tuple(scores)


def _update_artefacts(build: Path, manifest: BuildManifest) -> dict[str, Artefact]:
    """Save a salted commitment to each data set of the stages, and return them by id. Raises StateError.

    A data set that was signed before keeps its salt, and so its id.
    """
    path = build / ARTEFACTS_NAME
    by_version = {(artefact.source, artefact.version): artefact for artefact in _read_artefacts(path)}
    by_id: dict[str, Artefact] = {}
    for stage in manifest.accepted_stages:
        for dataset in stage.data:
            earlier = by_version.get((dataset.name, dataset.digest))
            salt = os.urandom(SALT_BYTES) if earlier is None else earlier.salt
            artefact = make_artefact(dataset, restrictions_of(dataset, NONE), owner=manifest.member, salt=salt)
            by_version[dataset.name, dataset.digest] = artefact
            by_id[artefact.artifact_id] = artefact
    replace_file(path, [serialization.to_json(tuple(by_id.values()))], mode=_OWNER_ONLY)
    return by_id


def _read_artefacts(path: Path) -> tuple[Artefact, ...]:
    data = read_file(path)
    if data is None:
        return ()
    try:
        artefacts = msgspec.json.decode(data, type=tuple[Artefact, ...])
    except msgspec.DecodeError:
        raise StateError(f"{path} is damaged: it holds the salts of what was signed before") from None
    if not all(map(has_valid_id, artefacts)):
        raise StateError(f"{path} was changed: an id in it is not that of its data set")
    return artefacts
