"""Words those changes to a run that bear on a member's data: stated withdrawals, restarts, and replaced keys.

They come from the signed records and documents beside the ledger, which bear no time. A change is therefore dated by
the ledger's first decision about an update for its round or a later one, or else by the ledger's last entry.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from peers.terminal.figures import format_count
from peers.tools.audit.withdrawals import describe_effect
from swarm.chain.position import walk_stored_chain
from swarm.chain.restarts import read_restart
from swarm.chain.run import Run
from swarm.chain.withdrawals import trace_records
from swarm.charter.epochs import Rules
from swarm.charter.key_change import KeyChange
from swarm.charter.restart import Restart
from swarm.charter.revocation import Revocation
from swarm.charter.withdrawal import describe_withdrawal
from swarm.sovereignty.entry import Entry
from swarm.sovereignty.permit import Kind, read_decision, term_of
from swarm.storage.past_rounds import record_reader
from swarm.text.names import format_names


@dataclass(frozen=True, kw_only=True)
class RunChange:
    """One change to the run."""

    kind: str
    """One of "withdrawal", "key" and "restart", which includes rollbacks."""
    by_s: float
    """A time by which it had happened."""
    text: str


class RoundTimes:
    """The times at which a peer had its updates for the rounds, according to the entries that are passed to `add`."""

    def __init__(self) -> None:
        self._times_s: dict[tuple[int, int], float] = {}
        """The keys are a term and a round, because rounds are counted again after a rollback."""
        self.last_s = 0.0
        """The time of the last entry."""

    def add(self, entry: Entry) -> None:
        self.last_s = entry.at
        decision = read_decision(entry.permit) if entry.kind is Kind.DECISION else None
        if decision is not None and decision.subject == "update":
            self._times_s.setdefault((term_of(decision.basis), decision.round), entry.at)

    def reached_by(self, term: int, round_number: int) -> float:
        """Return a time by which the run had reached this round."""
        later_times_s = (at for position, at in self._times_s.items() if position >= (term, round_number))
        return min(later_times_s, default=self.last_s)


def read_run_changes(
    state: Path, run: Run, newest_rules: Rules, times: RoundTimes, lost_withdrawals: Sequence[Revocation] = ()
) -> tuple[RunChange, ...]:
    """Verify a state folder's records, and return the changes in their order. Raises StateError."""
    records = (decided for _, decided in walk_stored_chain(run, record_reader(state)))
    withdrawals = trace_records(records, lost_withdrawals)
    changes: list[RunChange] = []
    key_changes_on_record: set[KeyChange] = set()
    for position, decided in walk_stored_chain(run, record_reader(state)):
        assert decided.voters is not None, "the record was verified"
        # The record after a rollback carries the documents of the undone rounds again, so these come first.
        found: list[tuple[str, str]] = []
        for signed in position.rules.revoked.key_changes:
            if signed.change not in key_changes_on_record:
                key_changes_on_record.add(signed.change)
                found.append(("key", _describe_key_change(signed.change)))
        for traced in withdrawals:
            if traced.stated_in == position.round:
                text = f"The member {describe_withdrawal(traced.withdrawal)}. {describe_effect(traced)}"
                found.append(("withdrawal", text))
        for document in decided.voters.restarts:
            found.append(("restart", describe_restart(read_restart(document, run), position.rules)))

        for kind, text in found:
            changes.append(RunChange(kind=kind, by_s=times.reached_by(decided.voters.term, position.round), text=text))

    for signed in newest_rules.revoked.key_changes:
        if signed.change not in key_changes_on_record:
            changes.append(RunChange(kind="key", by_s=times.last_s, text=_describe_key_change(signed.change)))
    for traced in withdrawals:
        if not traced.stated_in:
            text = (
                f"The member {describe_withdrawal(traced.withdrawal)}. A restart of the run has lost this statement "
                f"from its records. {describe_effect(traced)}"
            )
            changes.append(RunChange(kind="withdrawal", by_s=times.last_s, text=text))
    return tuple(changes)


def _describe_key_change(change: KeyChange) -> str:
    signer = "its recovery key, as after a loss or a theft" if change.is_recovery else "whoever had its previous key"
    return (
        f"The key with which {change.member} admits its machines was replaced. The change is signed by {signer}, and "
        f"keeps {format_count(len(change.peers), 'machine')} that an earlier key had admitted."
    )


def describe_restart(restart: Restart, rules: Rules) -> str:
    """Say from which model the run has continued. A purpose counts only if a member's own statement supports it."""
    model = f"the model of round {restart.round:,}" if restart.round else "its initial model"
    if not restart.undoes:
        return f"The run's founders restarted it from {model}, and appointed the machines that vote on its rounds."
    rounds = format_count(restart.undoes, "later round")
    text = f"The run went back to {model}, and gave up the training of at least {rounds}."

    claimed_ids = () if restart.retraining is None else restart.retraining.withdrawals
    withdrawals = [revocation.data for revocation in rules.revoked.withdrawals if revocation.data is not None]
    owners = sorted({withdrawal.member for withdrawal in withdrawals if withdrawal.id in claimed_ids})
    if owners:
        text += f" Its purpose was to retrain without data that was withdrawn by {format_names(owners)}."
    return f"{text} Copies of the abandoned models cannot be recalled."
