"""Finds the withdrawals of data in a chain of commit records, and whether the chain's model has seen that data.

A member states the first round that counted its data (`swarm.charter.withdrawal`), and stops using the data before a
record carries that statement. Only the rounds in between can therefore have counted it. After a rollback, the first new
record carries the statement again, so a chain that was retrained from an earlier round has no such rounds.

A statement also names the last clean record. If a chain does not have that record, the member was looking at another
history, and its word does not cover the rounds between this chain's newest restart and the statement.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from swarm.chain.position import walk_stored_chain
from swarm.chain.records import Decided, LoadRecord
from swarm.chain.run import Run
from swarm.charter.revocation import Revocation
from swarm.charter.withdrawal import Withdrawal


@dataclass(frozen=True)
class TracedWithdrawal:
    """A withdrawal that one chain carries, and its effect on that chain."""

    revocation: Revocation
    """The document that the member has signed."""
    withdrawal: Withdrawal
    stated_in: int
    """The round whose record carries it, or 0 if none does yet."""
    first_affected: int
    """The first round whose model has seen the data or may have, or 0 if no model of this chain has."""


def trace_withdrawals(run: Run, load_record: LoadRecord) -> list[TracedWithdrawal]:
    """Verify a stored chain from its first record, and return its withdrawals in the order in which they were made."""
    return trace_records(decided for _, decided in walk_stored_chain(run, load_record))


def trace_records(records: Iterable[Decided], held: Iterable[Revocation] = ()) -> list[TracedWithdrawal]:
    """Return the withdrawals in verified records from round 1 on, followed by the `held` ones that none carries."""
    past = _PastRounds()
    traced: dict[Revocation, TracedWithdrawal] = {}

    def trace(revocations: Iterable[Revocation], stated_in: int) -> None:
        for revocation in revocations:
            withdrawal = revocation.data
            if withdrawal is not None and revocation not in traced:
                traced[revocation] = TracedWithdrawal(
                    revocation, withdrawal, stated_in, past.first_affected(withdrawal)
                )

    for decided in records:
        assert decided.voters is not None and decided.rules is not None, "a record was not verified"
        number = decided.value.round
        if decided.voters.restarts:
            past.term_start = number
        # This comes first, because the member's update in the round that carries a statement is already clean.
        trace(decided.rules.revoked.withdrawals, stated_in=number)

        past.digests[number] = decided.digest
        for member in {decided.roster.participants[index].member for index in decided.counted}:
            past.counted.setdefault(member, []).append(number)
    trace(held, stated_in=0)
    return list(traced.values())


@dataclass
class _PastRounds:
    """What the records before a statement show."""

    digests: dict[int, bytes] = field(default_factory=dict[int, bytes])
    counted: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """For each member, the rounds that counted one of its updates."""
    term_start: int = 1
    """The first round after the newest restart."""

    def first_affected(self, withdrawal: Withdrawal) -> int:
        """Return the first of the member's counted rounds that its statement does not call clean, or 0."""
        if not withdrawal.first_round:
            return 0
        first_suspect = withdrawal.first_round
        clean_record = self.digests.get(withdrawal.first_round - 1, b"").hex()
        if withdrawal.clean_record and withdrawal.clean_record != clean_record:
            first_suspect = min(first_suspect, self.term_start)
        return next((number for number in self.counted.get(withdrawal.member, ()) if number >= first_suspect), 0)
