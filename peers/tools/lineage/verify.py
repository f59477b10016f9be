"""Checks a model's statement: alone, and down to the charter with the records of a state folder.

    signature      the signer has signed exactly this envelope
    rules          no private parent in a shared model, no missing parent, no unlabelled data
    files          the folder holds exactly the files that were signed
    records        with --state: charter by run id and founders, each record by its quorum, roster and weights as stated
    means          with --state: replayed as far as they are held, to the last bit
    votes          with --state: members' votes on the base, as in the record
    parents        with --state: every Shared Base that is named is in the chain, or is called withdrawn
    weights        with --state: the model's weights, or those of a build's base, equal the stated base bit for bit
                   (a 16-bit export: the base after the same cast; a merged adapter: up to one rounding)

The first fault raises a LineageError with its cause. The verdict's coverage tells which checks were possible.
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
    """The extent of a check."""

    files: int
    """Checked files; 0 if the statement came without a model folder."""
    records: int
    rounds: int
    means: int
    weights: bool
    """Whether the model's own weights, or those in a build's base folder, equal the base."""

    @property
    def text(self) -> str:
        """The coverage in words, without the weights."""
        return (
            f"files {self.files or 'not at hand'}; records {self.records} of {self.rounds} rounds; "
            f"means replayed {self.means} of {self.rounds}"
        )


@dataclass(frozen=True)
class Verdict:
    """The result of a check. The statement can be trusted as far as the coverage goes."""

    statement: Statement
    signer: PeerId
    signer_is: str
    """The signer's role in the chain."""
    coverage: Coverage

    @property
    def text(self) -> str:
        lineage = self.statement.predicate
        is_base = lineage.kind == "shared-base"
        gone = [parent for parent in lineage.parents if parent.relation == "withdrawn"]
        what = "Shared Base" if is_base else "Sovereign Build on the Shared Base"
        weights = "weights not compared with the base"
        if lineage.frozen_relation == "merge" and self.coverage.weights:
            weights = f"{'the weights are' if is_base else 'it began from'} the merged base, up to one rounding"
        elif lineage.frozen_relation == "merge":
            weights += ", which takes a state folder with the frozen weights"
        elif self.coverage.weights:
            weights = "the weights are the base, bit for bit" if is_base else "it began from the base, bit for bit"
        return (
            f"verified: {what} of round {lineage.base.round}, run {lineage.base.run_id}\n"
            f"signed by {self.signer} ({self.signer_is})\n{self.coverage.text}; {weights}"
            + "".join(f"\n{each}" for each in describe.describe_origin(lineage))
            + "".join(f"\nby the signer's word alone: {parent.name}" for parent in gone)
        )


def find_statement(path: Path) -> tuple[Path, Path | None]:
    """The statement's file, and its model folder if it lies in one. Raises UsageError if there is no statement.

    `path` may be a model folder, a build, a state folder, or the statement itself.
    """
    if not path.exists():
        raise UsageError(f"{path} does not exist")
    if not path.is_dir():
        return path, path.parent if path.name == STATEMENT_NAME else None
    for folder in (path, path / MODEL_FOLDER, path / EXPORT):
        if (folder / STATEMENT_NAME).is_file():
            return folder / STATEMENT_NAME, folder
    raise UsageError(f"{path} holds no {STATEMENT_NAME}: make one with `tapestry lineage sign`")


def verify(path: Path, state: Path | None, expected_run_id: str | None, zero: Path | None = None) -> Verdict:
    """Checks a statement, and the model beside it. `zero` is the charter's state 0 file, to replay from.

    Raises:
        UsageError: a path does not exist, or holds no statement.
        LineageError: something does not hold.
    """
    file, folder = find_statement(path)
    signer, found = read_statement(file)
    lineage = found.predicate
    if expected_run_id is not None and lineage.base.run_id != expected_run_id:
        raise LineageError(f"{file} is about run {lineage.base.run_id}, not {expected_run_id}")
    if folder is not None:
        check_folder(folder, found.subject)
    files = 0 if folder is None else len(found.subject)
    if state is None:
        coverage = Coverage(files, 0, lineage.base.round, 0, False)
        return Verdict(found, signer, "not known without the records: give `lineage verify --state`", coverage)
    run = read_run(state, lineage.base.run_id)
    steps, replayed = walk_base(run, state, lineage, zero)
    statement.check_private_data(lineage, run)
    weights = _weights(lineage, folder, replayed, run, state)
    if folder is not None and lineage.kind == "shared-base" and weights and not has_buffers(folder, run, state):
        raise LineageError(f"the buffers in {folder} are not those that the run adopted")
    coverage = Coverage(files, len(steps), lineage.base.round, replayed.rounds, weights)
    return Verdict(found, signer, role_of(signer, run, steps), coverage)


def walk_base(run: Run, state: Path, lineage: Lineage, zero: Path | None) -> tuple[list[VerifiedRound], Replayed]:
    """The rounds below a statement's base, verified and replayed. Raises LineageError."""
    base = lineage.base
    if last_record(state) < base.round:
        raise LineageError(
            f"a missing parent: the records in {state} end at round {last_record(state)}, the base is of {base.round}"
        )
    steps = verify_folder(run, state, base.round)
    mark = end_of(run, steps)
    if base_at(run, mark) != base:
        raise LineageError(f"the base is not the state of round {base.round} in the chain of {state}")
    if spans_of(run, steps) != lineage.rounds:
        raise LineageError("rosters or weights in the statement are not those of the commit records")
    if lineage.kind == "shared-base":
        if lineage.parents[0].digest.get(statement.STATE_DIGEST) != run.genesis.charter.model.state_digest:
            raise LineageError("a missing parent: the statement descends from another state 0 than the charter's")
        check_vote_measures(run, steps, lineage.evaluation)
    check_parents(run, steps, lineage.parents)
    return steps, replay(run, state, steps, zero)


def role_of(signer: PeerId, run: Run, steps: list[VerifiedRound]) -> str:
    """A peer's role in a verified chain."""
    rounds = sum(signer in step.decided.roster.index for step in steps)
    if rounds:
        return f"in the roster of {rounds} of {len(steps)} rounds"
    if signer in (*run.genesis.charter.genesis.peers, *run.genesis.charter.genesis.witnesses):
        return "named by the charter"
    return "in no roster up to this round"


def _weights(lineage: Lineage, folder: Path | None, replayed: Replayed, run: Run, state: Path) -> bool:
    if folder is None:
        return False
    if lineage.kind == "build":
        folder = folder.parent / BASE_FOLDER  # a whole build has the base beside the model
        if not folder.is_dir():
            return False
        try:
            require_digest(folder, lineage.parents[0].digest.get(statement.WEIGHTS_DIGEST, ""))
        except ModelError as error:
            raise LineageError(str(error)) from None
    if (relation := frozen_relation(folder, run)) != lineage.frozen_relation:
        raise LineageError(f"the statement says {lineage.frozen_relation}, and {folder} holds the run's {relation}")
    if replayed.base_N is None:
        return False
    try:
        is_same = holds_base(folder, run, replayed.base_N, state)
    except ModelError:  # a merge, where the frozen weights are not at hand
        return False
    if not is_same:
        raise LineageError(f"the weights in {folder} are not the base of round {lineage.base.round}")
    return True
