"""Decides how a run's withdrawals of data affect one model. Whatever the records do not prove clean is affected.

`swarm.chain.withdrawals` finds the affected rounds of a chain. A model is clean if it lies on that chain before all of
them. A model that is not on the chain, because its round was rolled back, is covered by no member's statement.
"""

from collections.abc import Sequence

from peers.provenance.statement import Lineage
from peers.provenance.withdrawn import AssessedWithdrawal, Effect
from peers.tools.lineage.withdrawal_evidence import Evidence
from swarm.chain.withdrawals import TracedWithdrawal


def assess_model(
    evidence: Evidence | None, round_number: int, state: str, *, is_adapted: bool = False
) -> tuple[AssessedWithdrawal, ...]:
    """Return the effect of each withdrawal on the Shared Base with this round and hex state digest, or on its build.

    Args:
        is_adapted: whether the model is a build with stages that were trained on a base which was rolled back since.
    """
    if evidence is None:
        return ()
    round_on_chain = evidence.locate(round_number, state)
    entries: list[AssessedWithdrawal] = []
    for traced in evidence.withdrawals:
        first_affected = 0
        effect: Effect
        if round_on_chain is None:
            effect = "rolled-back" if 0 < traced.withdrawal.first_round <= round_number else "unknown"
        elif 0 < traced.first_affected <= round_on_chain:
            first_affected = traced.first_affected
            effect = "counted" if first_affected >= traced.withdrawal.first_round else "unknown"
        elif is_adapted:
            effect = "adapted"
        else:
            effect = "retrained" if _is_retrained(evidence, traced, round_on_chain) else "absent"
        entries.append(
            AssessedWithdrawal(
                withdrawal=traced.withdrawal, stated_in=traced.stated_in, effect=effect, first_affected=first_affected
            )
        )
    return tuple(entries)


def _is_retrained(evidence: Evidence, traced: TracedWithdrawal, round_number: int) -> bool:
    """Return whether the rounds up to this one include the first after a rollback, which carried the withdrawal."""
    if not traced.withdrawal.first_round or not 0 < traced.stated_in <= round_number:
        return False
    voters = evidence.rounds[traced.stated_in - 1].decided.voters
    return voters is not None and bool(voters.restarts)


def assess_lineage(evidence: Evidence | None, lineage: Lineage) -> tuple[AssessedWithdrawal, ...]:
    """Return the effect of each withdrawal on the model that a lineage describes, whatever it claims about them."""
    is_adapted = any(parent.relation == "withdrawn" for parent in lineage.parents)
    return assess_model(evidence, lineage.base.round, lineage.base.state, is_adapted=is_adapted)


def combine(
    preferred: Sequence[AssessedWithdrawal], others: Sequence[AssessedWithdrawal]
) -> tuple[AssessedWithdrawal, ...]:
    """Return two assessments of one model as one. A withdrawal that both have keeps its preferred entry."""
    known = {entry.withdrawal for entry in preferred}
    return (*preferred, *(entry for entry in others if entry.withdrawal not in known))


def reassess(
    earlier: Sequence[AssessedWithdrawal], evidence: Evidence | None, round_number: int, state: str, *, is_adapted: bool
) -> tuple[AssessedWithdrawal, ...]:
    """Bring an earlier assessment of a model up to date with other evidence. The arguments are those of `assess_model`.

    Evidence that does not lead to the model may merely be behind, so it only adds the withdrawals that were not known.
    """
    current = assess_model(evidence, round_number, state, is_adapted=is_adapted)
    if evidence is not None and evidence.locate(round_number, state) is not None:
        return combine(current, earlier)
    return combine(earlier, current)
