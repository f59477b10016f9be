"""Checks a trainer's differential privacy receipts against the budget in the data policy.

A trainer with `privacy = "dp"` attaches a receipt to every update, which states how much of the budget it has spent so
far. The gate lets no update leave without a valid one. A receipt is only the trainer's claim, because no other code can
check that the noise was really added. `peers/privacy` computes the figures.
"""

import math

import msgspec

from swarm.sovereignty.policy import DpRules, Unit
from swarm.sovereignty.reasons import Reason

MAX_ACCOUNTANT_CHARACTERS = 64
MAX_STEPS = 2**48


class Spent(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The privacy guarantee that a peer publishes, which covers all its training in this run."""

    unit: Unit
    """What counts as one example, whose presence in the data the guarantee hides."""
    epsilon: float
    """The cumulative epsilon of all `steps`."""
    delta: float
    noise_multiplier: float
    max_grad_norm: float
    steps: int
    """The number of steps so far, including those of dropped updates. Their batches are drawn by Poisson sampling."""
    accountant: str
    """The name of the analysis that computed `epsilon`."""


class Receipt(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A trainer's statement of the privacy that it has spent, up to and including one update."""

    spent: Spent
    update_steps: int
    """The number of steps in this update, which is 0 once the budget is used up."""


class Budget(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The values that the policy's `[dp]` table and the charter's delta demand of every receipt."""

    unit: Unit
    epsilon: float
    delta: float
    noise_multiplier: float
    max_grad_norm: float


def budget_of(rules: DpRules, delta: float) -> Budget:
    """Return the budget for a policy's `[dp]` table in a run with this delta."""
    return Budget(
        unit=rules.unit,
        epsilon=rules.epsilon,
        delta=delta,
        noise_multiplier=rules.noise_multiplier,
        max_grad_norm=rules.max_grad_norm,
    )


def check_receipt(receipt: Receipt | None, budget: Budget) -> tuple[Reason, str] | None:
    """Return the reason code and message if an update with this receipt may not leave, or None if it may."""
    if receipt is None:
        return Reason.PRIVACY_RECEIPT_MISSING, "the update came without a receipt for the privacy it has cost"

    spent = receipt.spent
    # This comes before the comparison with the budget, which an epsilon of NaN would pass.
    fault = find_fault(spent)
    if fault is not None:
        return Reason.PRIVACY_RECEIPT_WRONG, f"the update's privacy receipt is invalid: {fault}"

    claimed = (spent.unit, spent.delta, spent.noise_multiplier, spent.max_grad_norm)
    required = (budget.unit, budget.delta, budget.noise_multiplier, budget.max_grad_norm)
    if claimed != required:
        return (
            Reason.PRIVACY_RECEIPT_WRONG,
            f"the update's receipt is for {claimed}, policy and charter ask for {required}",
        )
    if spent.epsilon > budget.epsilon:
        return (
            Reason.PRIVACY_BUDGET_EXCEEDED,
            f"the update would bring epsilon to {spent.epsilon:.4g}, the policy's budget is {budget.epsilon:g}",
        )
    if receipt.update_steps == 0:
        return (
            Reason.PRIVACY_BUDGET_SPENT,
            f"the privacy budget is spent (epsilon {spent.epsilon:.4g} of {budget.epsilon:g}): this peer only receives",
        )
    return None


def find_fault(spent: Spent) -> str | None:
    """Describe a value that no honest trainer would report, such as a number out of range, or return None."""
    if not (math.isfinite(spent.epsilon) and spent.epsilon >= 0):
        return "epsilon is negative or not finite"
    if not 0 < spent.delta < 1:
        return "delta is not between 0 and 1"
    if not all(math.isfinite(value) and value > 0 for value in (spent.noise_multiplier, spent.max_grad_norm)):
        return "noise and clipping norm are not above 0"
    if not 0 <= spent.steps <= MAX_STEPS:
        return "an impossible number of steps"
    if not spent.accountant.isprintable() or len(spent.accountant) > MAX_ACCOUNTANT_CHARACTERS:
        return "the accountant's name is too long or not printable"
    return None
