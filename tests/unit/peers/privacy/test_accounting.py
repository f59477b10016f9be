"""A peer's privacy account gives the epsilon of Google's dp-accounting, and never forgets a step, even after a kill.

Under differential privacy, each training step spends some privacy. The *account* is a file of *charges*, each of which
counts the steps made with one noise multiplier and sample rate. A step is charged before it is made.
"""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from peers.privacy.account import ACCOUNT, Account, Charge, epsilon_of
from swarm.errors import StateError
from tests.reference_accountant import reference_epsilon

DELTA = 1e-6
NOISE = 1.0
RATE = 0.1


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The place of an account that does not exist yet."""
    return tmp_path / ACCOUNT


@pytest.mark.parametrize(
    ("noise_multiplier", "sample_rate", "steps"),
    [(1.0, 0.015625, 18), (0.7, 0.02, 3000), (1.1, 0.004, 20_000), (4.0, 1.0, 30), (8.0, 0.001, 5), (2.0, 0.25, 400)],
)
def test_epsilon_is_that_of_dp_accounting_within_one_per_cent(
    noise_multiplier: float, sample_rate: float, steps: int
) -> None:
    charge = Charge(noise_multiplier, sample_rate, steps)

    assert epsilon_of([charge], DELTA) == pytest.approx(reference_epsilon(charge, delta=DELTA), rel=0.01)


def test_charges_of_different_kinds_compose_and_are_not_added_up_as_epsilons() -> None:
    first = Charge(noise_multiplier=1.0, sample_rate=0.01, steps=500)
    second = Charge(noise_multiplier=2.0, sample_rate=0.02, steps=700)
    separate_epsilons = [epsilon_of([first], DELTA), epsilon_of([second], DELTA)]

    epsilon = epsilon_of([first, second], DELTA)

    assert epsilon == pytest.approx(reference_epsilon(first, second, delta=DELTA), rel=0.01)
    assert max(separate_epsilons) < epsilon < sum(separate_epsilons)


def test_nothing_spent_is_zero() -> None:
    assert epsilon_of([], DELTA) == 0


def test_an_account_outlives_its_process_and_only_grows(path: Path) -> None:
    account = Account(path)
    for _ in range(3):
        account.charge(NOISE, RATE)
    account.charge(NOISE, 2 * RATE)
    assert account.charges == (Charge(NOISE, RATE, steps=3), Charge(NOISE, 2 * RATE, steps=1))

    reopened = Account(path)
    assert reopened.charges == account.charges
    assert reopened.steps == 4

    reopened.charge(NOISE, RATE)
    assert Account(path).steps == 5


def test_previewing_the_cost_of_a_step_spends_nothing(path: Path) -> None:
    account = Account(path)

    assert account.with_step(NOISE, RATE) == (Charge(NOISE, RATE, steps=1),)

    assert account.steps == 0
    assert not path.exists()


CHARGE_TWICE_AND_DIE = """
import os, signal, sys
from pathlib import Path
from peers.privacy.account import Account

account = Account(Path(sys.argv[1]))
account.charge(1.0, 0.1)
account.charge(1.0, 0.1)
os.kill(os.getpid(), signal.SIGKILL)  # the second step's noise is never drawn
"""


def test_a_step_that_was_killed_before_its_noise_is_charged(path: Path) -> None:
    process = subprocess.run([sys.executable, "-c", CHARGE_TWICE_AND_DIE, path], check=False)

    assert process.returncode == -signal.SIGKILL
    assert Account(path).steps == 2


def test_a_kill_in_the_middle_of_writing_leaves_the_old_account(path: Path) -> None:
    Account(path).charge(NOISE, RATE)
    half_written_draft = path.with_name(f"{ACCOUNT}.7.new")
    half_written_draft.write_bytes(b'{"version":1,"char')

    reopened = Account(path)

    assert reopened.steps == 1
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize(
    "content",
    [b"", b"{}", b'{"version":2,"charges":[]}', b'{"version":1,"charges":[[1,1,1]]}'],
    ids=["empty", "no fields", "newer version", "malformed charge"],
)
def test_unreadable_account_is_an_error_and_is_left_unchanged(path: Path, content: bytes) -> None:
    path.write_bytes(content)

    with pytest.raises(StateError, match="privacy account"):
        Account(path)

    assert path.read_bytes() == content


def test_a_charge_of_negative_steps_is_refused(path: Path) -> None:
    path.write_text('{"version":1,"charges":[{"noise_multiplier":1.0,"sample_rate":0.1,"steps":-5}]}')

    with pytest.raises(StateError, match="changed"):
        Account(path)


def test_step_is_not_charged_if_the_account_cannot_be_written(tmp_path: Path) -> None:
    account = Account(tmp_path / "missing folder" / ACCOUNT)

    with pytest.raises(StateError):
        account.charge(NOISE, RATE)

    assert account.steps == 0
