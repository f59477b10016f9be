"""How the data-policy gate checks differential privacy.

A policy sets a privacy *budget*. With every update, the trainer hands in a *receipt* for the privacy that it has spent.
"""

import numpy as np
import pytest
from msgspec.structs import replace

from swarm.identity.peer_id import PeerId
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.permit import Denied, Permit
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.privacy import MAX_ACCOUNTANT_CHARACTERS, Receipt, Spent, budget_of, find_fault
from swarm.sovereignty.uses import Privacy
from swarm.vector.grid import Grid

DP = DpRules(epsilon=4.0, noise_multiplier=1.0, max_grad_norm=0.5, unit="document")
SPENT = Spent(
    unit="document", epsilon=3.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=0.5, steps=90, accountant="made up"
)
UPDATE_N = np.linspace(-1, 1, 100, dtype=np.float32)


def make_receipt(*, update_steps: int = 3, **spent_changes: object) -> Receipt:
    """Return a receipt that by default is within the budget `DP`."""
    return Receipt(replace(SPENT, **spent_changes), update_steps)


def check_private_update(receipt: Receipt | None, *, has_budget: bool = True) -> str:
    """Ask whether an update from private data may leave with this receipt. Return "permit", or the denial's code."""
    policy = ActivePolicy("ab", Restrictions(label=Label.PRIVATE, privacy=frozenset({Privacy.DP})))
    budget = budget_of(DP, SPENT.delta) if has_budget else None
    gate = Gate(region="eu", label=Label.PRIVATE, min_contributors=1, policy=policy, budget=budget)
    verdict = gate.check_update(
        round_number=3,
        update_N=UPDATE_N,
        grid=Grid(UPDATE_N.size, 30),
        max_rms=10.0,
        recipients={PeerId("near"): "eu"},
        regions={"eu"},
        receipt=receipt,
    )
    assert isinstance(verdict, Denied | Permit)
    return verdict.code if isinstance(verdict, Denied) else "permit"


def test_an_update_within_the_budget_may_leave_even_if_its_data_is_private() -> None:
    assert check_private_update(make_receipt()) == "permit"
    assert check_private_update(make_receipt(epsilon=DP.epsilon)) == "permit"


def test_update_without_a_receipt_or_over_the_budget_is_denied() -> None:
    assert check_private_update(None) == "privacy_receipt_missing"
    assert check_private_update(make_receipt(epsilon=DP.epsilon + 0.001)) == "privacy_budget_exceeded"
    assert check_private_update(make_receipt(update_steps=0)) == "privacy_budget_spent"


def test_a_receipt_counts_only_where_the_trainer_was_started_with_a_budget() -> None:
    assert check_private_update(make_receipt(), has_budget=False) == "privacy_missing"


@pytest.mark.parametrize(
    "changes",
    [
        {"unit": "sequence"},
        {"delta": 1e-5},
        {"noise_multiplier": 0.9},
        {"max_grad_norm": 1.0},
        {"epsilon": float("nan")},
        {"epsilon": -1.0},
        {"epsilon": float("inf")},
        {"steps": -1},
        {"accountant": "\x1b[2J"},
    ],
)
def test_receipt_with_other_privacy_parameters_is_denied(changes: dict[str, object]) -> None:
    assert check_private_update(make_receipt(**changes)) == "privacy_receipt_wrong"


@pytest.mark.parametrize(
    "changes",
    [
        {"delta": 0.0},
        {"delta": 1.0},
        {"noise_multiplier": 0.0},
        {"max_grad_norm": float("nan")},
        {"steps": 2**60},
        {"accountant": "x" * (MAX_ACCOUNTANT_CHARACTERS + 1)},
    ],
)
def test_implausible_privacy_statements_are_detected(changes: dict[str, object]) -> None:
    assert find_fault(SPENT) is None
    assert find_fault(replace(SPENT, **changes)) is not None
