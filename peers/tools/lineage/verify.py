"""Implements `tapestry lineage verify`, which checks a model's signed lineage statement.

The statement says where the model comes from (`peers.provenance.statement`). The model is either a run's Shared Base or
a *build*, which a member has fine-tuned from one. Its *parents* are the models that it was made from.

These checks need only the model folder:

    signature      the signer has signed exactly this envelope
    rules          a shared model has no private parent, no parent is missing, and no data is unlabelled
    files          the folder contains exactly the files that were signed

With a state folder (`--state`), the statement is also compared with the run's own evidence:

    records        the charter and each record have their signatures, and rosters and weights are as stated
    means          replaying the rounds, as far as their means are here, gives the signed states
    votes          the members' votes on the base are those in the record
    parents        every Shared Base that is named is in the chain, or is declared withdrawn
    weights        the model's weights, or those of a build's base, equal the stated base bit for bit
                   (a 16-bit export: the base after the same cast; a merged adapter: up to one rounding)

The first fault raises a LineageError. Otherwise, the verdict's coverage says which checks were possible.
"""

from dataclasses import dataclass
from pathlib import Path

from peers.data.digests import require_digest
from peers.provenance import statement
from peers.provenance.dsse import read_statement
from peers.provenance.mark import BASE_FOLDER, MODEL_FOLDER
from peers.provenance.statement import Lineage, Statement
from peers.provenance.subjects import STATEMENT_NAME, check_folder
from peers.tools.lineage import describe
from peers.tools.lineage.history import base_at, check_parents, read_run, spans_of
from peers.tools.lineage.measures import check_vote_measures
from peers.tools.lineage.replay import Replayed, replay
from peers.tools.lineage.weights import frozen_relation, has_buffers, holds_base
from swarm.chain.run import Run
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

    @property
    def text(self) -> str:
        """The report for the terminal."""
        lineage = self.statement.predicate
        kind = "Shared Base" if lineage.kind == "shared-base" else "Sovereign Build on the Shared Base"
        withdrawn = [parent for parent in lineage.parents if parent.relation == "withdrawn"]
        lines = [
            f"verified: {kind} of round {lineage.base.round}, run {lineage.base.run_id}",
            f"signed by {self.signer} ({self.signer_is})",
            f"{self.coverage.text}; {self._describe_weights()}",
            *describe.describe_origin(lineage),
            *(f"only claimed by the signer: {parent.name}" for parent in withdrawn),
        ]
        return "\n".join(lines)

    def _describe_weights(self) -> str:
        lineage = self.statement.predicate
        is_merge = lineage.frozen_relation == "merge"
        if not self.coverage.weights:
            hint = ", which takes a state folder with the frozen weights" if is_merge else ""
            return f"weights not compared with the base{hint}"
        subject = "the weights are" if lineage.kind == "shared-base" else "it began from"
        if is_merge:
            return f"{subject} the merged base, up to one rounding"
        return f"{subject} the base, bit for bit"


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
    if state is None:
        coverage = Coverage(files=file_count, records=0, rounds=lineage.base.round, means=0, weights=False)
        return Verdict(content, signer, "not known without the records: give `lineage verify --state`", coverage)

    run = read_run(state, lineage.base.run_id)
    verified_rounds = _check_chain(run, state, lineage)
    replayed = replay(run, state, verified_rounds, initial_weights)
    statement.check_private_data(lineage, run)

    has_base = False
    if folder is not None:
        has_base = _check_weights(lineage, folder, replayed, run, state)
        if lineage.kind == "shared-base" and has_base and not has_buffers(folder, run, state):
            raise LineageError(f"the buffers in {folder} are not those that the run adopted")
    coverage = Coverage(
        files=file_count,
        records=len(verified_rounds),
        rounds=lineage.base.round,
        means=replayed.rounds,
        weights=has_base,
    )
    return Verdict(content, signer, role_of(signer, run, verified_rounds), coverage)


def _check_chain(run: Run, state: Path, lineage: Lineage) -> list[VerifiedRound]:
    """Verify the rounds up to a statement's base, compare them with its claims, and return them."""
    base = lineage.base
    if last_record(state) < base.round:
        raise LineageError(
            f"a missing parent: the records in {state} end at round {last_record(state)}, the base is of {base.round}"
        )
    verified_rounds = verify_folder(run, state, base.round)
    if base_at(run, end_of(run, verified_rounds)) != base:
        raise LineageError(f"the base is not the state of round {base.round} in the chain of {state}")
    if spans_of(run, verified_rounds) != lineage.rounds:
        raise LineageError("rosters or weights in the statement are not those of the commit records")
    if lineage.kind == "shared-base":
        if lineage.parents[0].digest.get(statement.STATE_DIGEST) != run.genesis.charter.model.state_digest:
            raise LineageError("a missing parent: the statement descends from other initial weights than the charter's")
        check_vote_measures(run, verified_rounds, lineage.evaluation)
    check_parents(run, verified_rounds, lineage.parents)
    return verified_rounds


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
    if replayed.base_N is None:
        return False
    try:
        is_same = holds_base(folder, run, replayed.base_N, state)
    except ModelError:  # the folder is a merge, and the frozen weights are not on this machine
        return False
    if not is_same:
        raise LineageError(f"the weights in {folder} are not the base of round {lineage.base.round}")
    return True
