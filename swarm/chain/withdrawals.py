"""Finds the withdrawals of data in a chain of commit records, and whether the chain's model has seen that data.

A member states the first round that counted its data (`swarm.charter.withdrawal`), and stops using the data before a
record carries that statement. Only the rounds in between can therefore have counted it. After a rollback, the first new
record carries the statement again, so a chain that was retrained from an earlier round has no such rounds.
"""

from dataclasses import dataclass

from swarm.chain.position import walk_stored_chain
from swarm.chain.records import LoadRecord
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
    """The round whose record carries it."""
    first_affected: int
    """The first round whose model has seen the data or may have, or 0 if no model of this chain has."""


def trace_withdrawals(run: Run, load_record: LoadRecord) -> list[TracedWithdrawal]:
    """Verify a stored chain from its first record, and return its withdrawals in the order in which they were made."""
    rounds_by_member: dict[str, list[int]] = {}
    traced: dict[Revocation, TracedWithdrawal] = {}
    for position, decided in walk_stored_chain(run, load_record):
        # This comes first, because the member's update in the round that carries a statement is already clean.
        for revocation in position.rules.revoked.withdrawals:
            withdrawal = revocation.data
            if withdrawal is None or revocation in traced:
                continue
            first_affected = _first_affected(withdrawal, rounds_by_member.get(withdrawal.member, []))
            traced[revocation] = TracedWithdrawal(revocation, withdrawal, position.round, first_affected)

        for member in {decided.roster.participants[index].member for index in decided.counted}:
            rounds_by_member.setdefault(member, []).append(position.round)
    return list(traced.values())


def _first_affected(withdrawal: Withdrawal, counted_rounds: list[int]) -> int:
    """Return the first of the member's counted rounds that its statement does not call clean, or 0."""
    if not withdrawal.first_round:
        return 0
    return next((number for number in counted_rounds if number >= withdrawal.first_round), 0)
