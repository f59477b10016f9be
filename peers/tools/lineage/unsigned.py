"""Implements `tapestry lineage verify` for an export that nobody has signed.

Its card names a run, a round and a state digest. These are checked against the records beside the model
(`withdrawal_evidence.py`), or against a state folder, which may also know of later withdrawals. Nothing vouches for the
other files, and weights that cannot be compared with the base may be any.
"""

from dataclasses import dataclass
from pathlib import Path

from peers.models.card import CardPosition
from peers.provenance.withdrawn import AssessedWithdrawal, is_affected
from peers.tools.lineage.affected import assess_model, reassess
from peers.tools.lineage.exact_weights import compare_with_digest
from peers.tools.lineage.history import read_run
from peers.tools.lineage.replay import replay
from peers.tools.lineage.verify import Coverage, compare_weights, describe_withdrawals, rounds_up_to
from peers.tools.lineage.withdrawal_evidence import collect_evidence, read_evidence
from swarm.chain.run import Run
from swarm.errors import LineageError, UsageError
from swarm.sync.folder import VerifiedRound, end_of
from swarm.text.escaping import printable


@dataclass(frozen=True)
class ExportVerdict:
    """The result of verifying an export without a statement."""

    run: Run
    position: CardPosition
    coverage: Coverage
    withdrawals: tuple[AssessedWithdrawal, ...]
    has_seen_run: bool
    """Whether the export was compared with a state folder."""

    @property
    def text(self) -> str:
        """The report for the terminal."""
        coverage = self.coverage
        outcome = "affected by withdrawn data" if is_affected(self.withdrawals) else "records verified"
        weights = "the weights are the base, bit for bit"
        if not coverage.weights:
            weights = "weights not compared with the base, so nothing shows that they belong to these records"
        lines = [
            f"{outcome}: Shared Base of round {self.position.round}, run {self.run.id}",
            "not signed: nobody vouches for its files (`tapestry lineage sign`)",
            f"records {coverage.records} of {coverage.rounds} rounds; {weights}",
            *describe_withdrawals(self.withdrawals, self.run if self.has_seen_run else None),
        ]
        return "\n".join(lines)


def verify_export(
    folder: Path, position: CardPosition, state: Path | None, expected_run_id: str | None, initial_weights: Path | None
) -> ExportVerdict:
    """Check the run, round and state that an export's card names. The other arguments are those of `verify.verify`.

    Raises:
        UsageError: the export has no records, and no state folder is given.
        LineageError: a check fails.
    """
    if expected_run_id is not None and position.run_id != expected_run_id:
        raise LineageError(f"{folder} is of run {printable(position.run_id)}, not {expected_run_id}")
    own_evidence = read_evidence(folder, position.run_id)
    withdrawals = assess_model(own_evidence, position.round, position.state_digest)
    records = 0
    has_base = False
    if own_evidence is not None:
        digest = _check_position(own_evidence.run, list(own_evidence.rounds[: position.round]), position, folder)
        records = position.round
        has_base = compare_with_digest(folder, own_evidence.run, digest, own_evidence.optimizer_leaves)
    coverage = Coverage(files=0, records=records, rounds=position.round, means=0, weights=has_base)

    if state is None:
        if own_evidence is None:
            raise UsageError(
                f"{folder} holds no statement and no records: give --state or --invite to check it against its run, "
                "or make a statement with `tapestry lineage sign`"
            )
        return ExportVerdict(own_evidence.run, position, coverage, withdrawals, has_seen_run=False)

    run = read_run(state, position.run_id)
    evidence = collect_evidence(run, state)
    withdrawals = reassess(withdrawals, evidence, position.round, position.state_digest, is_adapted=False)
    is_rolled_back = evidence is not None and evidence.locate(position.round, position.state_digest) is None
    if not (is_rolled_back and is_affected(withdrawals)):
        rounds = rounds_up_to(run, state, position.round)
        _check_position(run, rounds, position, state)
        replayed = replay(run, state, rounds, initial_weights)
        is_safetensors = any(folder.glob("*.safetensors"))
        if is_safetensors and compare_weights(folder, replayed, run, state, position.round):
            has_base = True
        coverage = Coverage(
            files=0, records=len(rounds), rounds=position.round, means=replayed.rounds, weights=has_base
        )
    return ExportVerdict(run, position, coverage, withdrawals, has_seen_run=True)


def _check_position(run: Run, rounds: list[VerifiedRound], position: CardPosition, place: Path) -> bytes:
    """Check that these rounds lead to the state that a card names, and return its digest. Raises LineageError."""
    end = end_of(run, rounds)
    if (end.round, end.state_digest.hex()) != (position.round, position.state_digest):
        raise LineageError(
            f"the model's card does not name the state of round {position.round} in the chain of {place}"
        )
    return end.state_digest
