"""Implements `tapestry lineage verify`, which checks a model's signed lineage statement.

The statement says where the model comes from (`peers.provenance.statement`). The model is either a run's Shared Base or
a *build*, which a member has fine-tuned from one. Its *parents* are the models that it was made from.

These checks need only the model folder:

    signature      the signer has signed exactly this envelope
    rules          a shared model has no private parent, no parent is missing, and no data is unlabelled
    files          the folder contains exactly the files that were signed

If data was withdrawn from the run, the model folder has the run's records too (`withdrawal_evidence.py`). They are
enough for the checks `records`, `votes` and `parents` below, for `weights` if these are float32, and for this one:

    withdrawals    the statement lists every withdrawal in the records, with the effect that follows from them

With a state folder (`--state`), which may know of later withdrawals, the statement is compared with the run itself:

    records        the charter and each record have their signatures, and rosters and weights are as stated
    means          replaying the rounds, as far as their means are here, gives the signed states
    votes          the members' votes on the base are those in the record
    parents        every Shared Base that is named is in the chain, or is declared withdrawn
    weights        the model's weights, or those of a build's base, equal the stated base bit for bit
                   (a 16-bit export: the base after the same cast; a merged adapter: up to one rounding)

The first fault raises a LineageError. Otherwise, the verdict's coverage says which checks were possible. A true
statement about a model that withdrawn data affects is no fault, and the verdict reports it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from peers.data.digests import require_digest
from peers.provenance import statement
from peers.provenance.dsse import read_statement
from peers.provenance.mark import BASE_FOLDER, MODEL_FOLDER
from peers.provenance.statement import Lineage, Statement
from peers.provenance.subjects import STATEMENT_NAME, check_folder
from peers.provenance.withdrawn import AssessedWithdrawal, is_affected
from peers.tools.lineage import describe
from peers.tools.lineage.affected import assess_lineage, combine
from peers.tools.lineage.exact_weights import compare_with_digest
from peers.tools.lineage.history import base_at, check_parents, read_run, spans_of
from peers.tools.lineage.measures import check_vote_measures
from peers.tools.lineage.notices import withdrawal_lines
from peers.tools.lineage.replay import Replayed, replay
from peers.tools.lineage.weights import frozen_relation, has_buffers, holds_base
from peers.tools.lineage.withdrawal_evidence import EVIDENCE_NAME, Evidence, collect_evidence, read_evidence
from swarm.chain.run import Run
from swarm.charter.needs import carries_withdrawals
from swarm.errors import LineageError, ModelError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.storage.shared_base import EXPORT
from swarm.sync.folder import VerifiedRound, end_of, last_record, verify_folder


@dataclass(frozen=True)
class Coverage:
    """How much of a statement could be checked."""

    files: int
    """The number of checked files; 0 if the statement came without a model folder."""
    records: int
    """The number of verified commit records."""
    rounds: int
    """The number of rounds that lead to the base."""
    means: int
    """The number of rounds that were replayed from their means."""
    weights: bool
    """Whether the model's own weights, or those in a build's base folder, were found to equal the base."""

    @property
    def text(self) -> str:
        """The coverage in words, apart from the weights."""
        return (
            f"files {self.files or 'not at hand'}; records {self.records} of {self.rounds} rounds; "
            f"means replayed {self.means} of {self.rounds}"
        )


@dataclass(frozen=True)
class Verdict:
    """The result of a successful verification. The statement can be trusted as far as the coverage goes."""

    statement: Statement
    signer: PeerId
    signer_is: str
    """The signer's role in the run."""
    coverage: Coverage
    withdrawals: tuple[AssessedWithdrawal, ...]
    """The withdrawn data, as far as it is known. Without verified records, this is what the statement claims."""
    seen_run: Run | None = None
    """The run, if the statement was compared with a state folder."""

    @property
    def text(self) -> str:
        """The report for the terminal."""
        lineage = self.statement.predicate
        kind = "Shared Base" if lineage.kind == "shared-base" else "Sovereign Build on the Shared Base"
        withdrawn = [parent for parent in lineage.parents if parent.relation == "withdrawn"]
        outcome = "affected by withdrawn data" if is_affected(self.withdrawals) else "verified"
        lines = [
            f"{outcome}: {kind} of round {lineage.base.round}, run {lineage.base.run_id}",
            f"signed by {self.signer} ({self.signer_is})",
            f"{self.coverage.text}; {self._describe_weights()}",
            *describe.describe_origin(lineage),
            *(f"only claimed by the signer: {parent.name}" for parent in withdrawn),
        ]
        if self.withdrawals and self.seen_run is None and self.coverage.records < self.coverage.rounds:
            lines.append("only claimed by the signer, because the run's records are not at hand:")
        lines += describe_withdrawals(self.withdrawals, self.seen_run)
        return "\n".join(lines)

    def _describe_weights(self) -> str:
        lineage = self.statement.predicate
        is_merge = lineage.frozen_relation == "merge"
        if not self.coverage.weights:
            hint = ", which takes a state folder with the frozen weights" if is_merge else ""
            if self.withdrawals:
                hint += ": that they belong to these rounds is the signer's word"
            return f"weights not compared with the base{hint}"
        subject = "the weights are" if lineage.kind == "shared-base" else "it began from"
        if is_merge:
            return f"{subject} the merged base, up to one rounding"
        return f"{subject} the base, bit for bit"


def describe_withdrawals(withdrawals: Sequence[AssessedWithdrawal], seen_run: Run | None) -> list[str]:
    """Return the lines of a verdict on withdrawn data. `seen_run` is None if only the model itself was read."""
    lines = withdrawal_lines(withdrawals)
    if seen_run is None:
        stated = "these are" if withdrawals else "none is"
        advice = "`tapestry lineage verify --state` can show later ones"
        return [*lines, f"withdrawals: {stated} stated here, and only {advice}"]
    if withdrawals:
        return lines
    if seen_run.charter.run.predecessor.run_id:
        return ["withdrawals: none in the run's records, which do not cover the earlier run that it continues"]
    if carries_withdrawals(seen_run.charter):
        return ["withdrawals: none in the run's records"]
    return ["withdrawals: not known, because a run that admits releases before 0.11 does not record them"]


def find_statement(path: Path) -> tuple[Path, Path | None]:
    """Return the statement's file, and the model folder that it is in, if any.

    Args:
        path: a model folder, a build, a state folder, or the statement itself.

    Raises:
        UsageError: there is no statement.
    """
    if not path.exists():
        raise UsageError(f"{path} does not exist")
    if not path.is_dir():
        model_folder = path.parent if path.name == STATEMENT_NAME else None
        return path, model_folder
    for folder in (path, path / MODEL_FOLDER, path / EXPORT):
        if (folder / STATEMENT_NAME).is_file():
            return folder / STATEMENT_NAME, folder
    raise UsageError(f"{path} holds no {STATEMENT_NAME}: make one with `tapestry lineage sign`")


def verify(path: Path, state: Path | None, expected_run_id: str | None, initial_weights: Path | None = None) -> Verdict:
    """Check a statement and the model beside it.

    Args:
        state: a state folder with the run's records, if there is one.
        initial_weights: the file with the run's initial weights, which lets the replay start at round 0.

    Raises:
        UsageError: a path does not exist, or has no statement.
        LineageError: a check fails.
    """
    file, folder = find_statement(path)
    signer, content = read_statement(file)
    lineage = content.predicate
    if expected_run_id is not None and lineage.base.run_id != expected_run_id:
        raise LineageError(f"{file} is about run {lineage.base.run_id}, not {expected_run_id}")
    file_count = 0
    if folder is not None:
        check_folder(folder, content.subject)
        file_count = len(content.subject)
    coverage = Coverage(files=file_count, records=0, rounds=lineage.base.round, means=0, weights=False)
    role = "not known without the records: give `lineage verify --state`"
    verdict = Verdict(content, signer, role, coverage, lineage.withdrawals)

    own_evidence = None if folder is None else read_evidence(folder, lineage.base.run_id)
    if folder is not None and own_evidence is not None:
        verdict = _check_own_evidence(verdict, folder, own_evidence)
    if state is None:
        return verdict

    run = read_run(state, lineage.base.run_id)
    evidence = collect_evidence(run, state)
    found = assess_lineage(evidence, lineage)
    if evidence is not None and evidence.locate(lineage.base.round, lineage.base.state) is None:
        # If retraining has removed the model's rounds from the run, there is nothing more to compare it with.
        withdrawals = combine(lineage.withdrawals, found)
        if is_affected(withdrawals):
            return replace(verdict, withdrawals=withdrawals, seen_run=run)
    return _check_against_state(verdict, folder, run, state, found, initial_weights)


def _check_own_evidence(verdict: Verdict, folder: Path, evidence: Evidence) -> Verdict:
    """Compare a statement with the records beside it, and return the verdict with the coverage that they add."""
    lineage = verdict.statement.predicate
    run = evidence.run
    verified_rounds = list(evidence.rounds[: lineage.base.round])
    _check_chain(run, verified_rounds, lineage, folder / EVIDENCE_NAME)
    if assess_lineage(evidence, lineage) != lineage.withdrawals:
        raise LineageError(f"the withdrawals in the statement are not those that follow from {folder / EVIDENCE_NAME}")

    has_base = False
    if lineage.kind == "shared-base":
        has_base = compare_with_digest(folder, run, bytes.fromhex(lineage.base.state), evidence.optimizer_leaves)
    coverage = replace(verdict.coverage, records=len(verified_rounds), weights=has_base)
    return replace(verdict, signer_is=role_of(verdict.signer, run, verified_rounds), coverage=coverage)


def _check_against_state(
    verdict: Verdict,
    folder: Path | None,
    run: Run,
    state: Path,
    found: Sequence[AssessedWithdrawal],
    initial_weights: Path | None,
) -> Verdict:
    """Compare a statement with a state folder, in which the withdrawals `found` are known, and return the verdict."""
    lineage = verdict.statement.predicate
    verified_rounds = rounds_up_to(run, state, lineage.base.round)
    _check_chain(run, verified_rounds, lineage, state)
    if _stated_until(lineage.base.round, found) != _stated_until(lineage.base.round, lineage.withdrawals):
        raise LineageError(f"the withdrawals in the statement are not those of the commit records in {state}")
    replayed = replay(run, state, verified_rounds, initial_weights)
    statement.check_private_data(lineage, run)

    has_base = False
    if folder is not None:
        has_base = _check_weights(lineage, folder, replayed, run, state)
        if lineage.kind == "shared-base" and has_base and not has_buffers(folder, run, state):
            raise LineageError(f"the buffers in {folder} are not those that the run adopted")
    has_base = has_base or verdict.coverage.weights
    return replace(
        verdict,
        signer_is=role_of(verdict.signer, run, verified_rounds),
        coverage=replace(verdict.coverage, records=len(verified_rounds), means=replayed.rounds, weights=has_base),
        withdrawals=combine(found, lineage.withdrawals),
        seen_run=run.under(end_of(run, verified_rounds).rules),
    )


def _stated_until(round_number: int, withdrawals: Sequence[AssessedWithdrawal]) -> list[AssessedWithdrawal]:
    """Return the withdrawals that the records up to a round carry. All holders of that round know the same ones."""
    return [entry for entry in withdrawals if 0 < entry.stated_in <= round_number]


def rounds_up_to(run: Run, state: Path, round_number: int) -> list[VerifiedRound]:
    """Verify and return the rounds in a state folder that lead to a model's base. Raises LineageError."""
    if last_record(state) < round_number:
        raise LineageError(
            f"a missing parent: the records in {state} end at round {last_record(state)}, the base is of {round_number}"
        )
    return verify_folder(run, state, round_number)


def _check_chain(run: Run, verified_rounds: list[VerifiedRound], lineage: Lineage, place: Path) -> None:
    """Compare the rounds up to a statement's base, which were read from `place`, with the statement's claims."""
    base = lineage.base
    if base_at(run, end_of(run, verified_rounds)) != base:
        raise LineageError(f"the base is not the state of round {base.round} in the chain of {place}")
    if spans_of(run, verified_rounds) != lineage.rounds:
        raise LineageError("rosters or weights in the statement are not those of the commit records")
    if lineage.kind == "shared-base":
        if lineage.parents[0].digest.get(statement.STATE_DIGEST) != run.genesis.charter.model.state_digest:
            raise LineageError("a missing parent: the statement descends from other initial weights than the charter's")
        check_vote_measures(run, verified_rounds, lineage.evaluation)
    check_parents(run, verified_rounds, lineage.parents)


def role_of(signer: PeerId, run: Run, verified_rounds: list[VerifiedRound]) -> str:
    """Describe a peer's role in a verified chain."""
    rounds = sum(1 for verified in verified_rounds if signer in verified.decided.roster.index)
    if rounds:
        return f"in the roster of {rounds} of {len(verified_rounds)} rounds"
    genesis = run.genesis.charter.genesis
    if signer in genesis.peers or signer in genesis.witnesses:
        return "named by the charter"
    return "in no roster up to this round"


def _check_weights(lineage: Lineage, folder: Path, replayed: Replayed, run: Run, state: Path) -> bool:
    """Compare a model's weights with the replayed base, and return whether the comparison was possible.

    Raises:
        LineageError: the weights differ.
    """
    if lineage.kind == "build":
        folder = folder.parent / BASE_FOLDER  # a complete build has its base beside the model
        if not folder.is_dir():
            return False
        try:
            require_digest(folder, lineage.parents[0].digest.get(statement.WEIGHTS_DIGEST, ""))
        except ModelError as error:
            raise LineageError(str(error)) from None

    relation = frozen_relation(folder, run)
    if relation != lineage.frozen_relation:
        raise LineageError(f"the statement says {lineage.frozen_relation}, and {folder} holds the run's {relation}")
    return compare_weights(folder, replayed, run, state, lineage.base.round)


def compare_weights(folder: Path, replayed: Replayed, run: Run, state: Path, round_number: int) -> bool:
    """Compare a folder's weights with a replayed base. Returns and raises as `_check_weights`."""
    if replayed.base_N is None:
        return False
    try:
        is_same = holds_base(folder, run, replayed.base_N, state)
    except ModelError:  # the folder is a merge, and the frozen weights are not on this machine
        return False
    if not is_same:
        raise LineageError(f"the weights in {folder} are not the base of round {round_number}")
    return True
