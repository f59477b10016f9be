"""A privacy account holds for one privacy unit, and a peer's first report is valid although nothing is spent yet.

The *account* is the file in which a peer counts its steps under differential privacy. The *unit* is what those steps
protect: one sequence of tokens, one document or one conversation.
"""

from pathlib import Path

import pytest

from peers.privacy.account import Account
from swarm.errors import PolicyError
from swarm.sovereignty.policy import Unit
from swarm.sovereignty.privacy import Spent, find_fault


def reopened_after_one_step(path: Path, unit: Unit) -> Account:
    account = Account(path)
    account.count_in(unit)
    account.charge(noise_multiplier=1.0, sample_rate=0.01)
    return Account(path)


def test_account_refuses_another_unit_after_a_restart(tmp_path: Path) -> None:
    account = reopened_after_one_step(tmp_path / "account.json", "sequence")

    with pytest.raises(PolicyError, match="holds for a sequence, and says nothing about a document"):
        account.count_in("document")


@pytest.mark.parametrize(
    ("first_unit", "next_unit"), [("sequence", "sequence"), ("sequence", "conversation"), ("conversation", "document")]
)
def test_account_continues_with_the_same_unit_or_with_conversations(
    first_unit: Unit, next_unit: Unit, tmp_path: Path
) -> None:
    account = reopened_after_one_step(tmp_path / "account.json", first_unit)

    account.count_in(next_unit)
    account.charge(noise_multiplier=1.0, sample_rate=0.01)

    assert account.steps == 2


def test_report_that_nothing_is_spent_is_valid() -> None:
    nothing = Spent(
        unit="sequence", epsilon=0.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0, steps=0, accountant="RDP"
    )

    assert find_fault(nothing) is None
