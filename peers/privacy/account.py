"""Computes the privacy cost of DP-SGD steps, and keeps the account of it in one file over all rounds and restarts.

    step       every example is in the batch with probability `sample_rate`, independently; each one's gradient is
               clipped to norm C; Gaussian noise of standard deviation `noise_multiplier` x C is added to their sum
    guarantee  (epsilon, delta) for adding or removing one example, over all steps together (Mironov et al. 2019,
               arXiv 1908.10530; conversion of Balle et al. 2020, arXiv 1905.09982)

Epsilon comes from Opacus's Renyi DP (RDP) analysis of the sampled Gaussian. Opacus is imported only when it is needed.

Each step's charge is on the disk before its batch is drawn, so after a crash the account shows at least as much as was
spent. The account is not part of a checkpoint, so a restore cannot lower it, and neither can any code here. A damaged
account is refused, since the privacy spent would be unknown.

If the file is deleted or replaced, the account starts at zero. The node's own high-water mark notices that
(`swarm.node.training.spending`).
"""

import warnings
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from typing import Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from swarm.errors import PolicyError, StateError, UsageError
from swarm.runtime.install_commands import install_extra
from swarm.sovereignty.policy import Unit
from swarm.storage.disk import disk_errors, read_file, remove_half_written, replace_file
from swarm.versioning import serialization

ORDERS = (*(1 + tenth / 10 for tenth in range(1, 100)), *map(float, range(11, 64)), 128.0, 256.0, 512.0, 1024.0)
"""The Renyi orders that are tried. They are dp-accounting's, so both libraries agree even if a high order is best."""
ACCOUNT = "privacy-account.json"
"""The account's file. It is in the trainer's scratch folder, the only part of the state that it can write to."""


class Charge(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A number of steps with the same noise and sampling rate."""

    noise_multiplier: float
    sample_rate: float
    steps: int


def epsilon_of(charges: Iterable[Charge], delta: float) -> float:
    """Return the epsilon that all charges together have spent, or 0 without charges."""
    # RDP composes by addition, order by order.
    total_rdp = np.zeros(len(ORDERS))
    for charge in charges:
        if charge.steps:
            total_rdp += charge.steps * _rdp_per_step(charge.noise_multiplier, charge.sample_rate)
    if not total_rdp.any():
        return 0.0

    from opacus.accountants.analysis import rdp

    # Opacus warns if the best order is the first or the last one. The bound is then looser, but not wrong.
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        epsilon, _ = rdp.get_privacy_spent(orders=list(ORDERS), rdp=list(total_rdp), delta=delta)
    return max(0.0, float(epsilon))


def accountant_name() -> str:
    """Return the name of the analysis behind the figures, so that others can check them."""
    return f"RDP, opacus {require_opacus()}"


def require_opacus() -> str:
    """Return the installed version of Opacus. Raises UsageError if it is missing."""
    try:
        from opacus import __version__
    except ModuleNotFoundError:
        raise UsageError(f'training with privacy = "dp" needs Opacus: {install_extra("privacy")}') from None
    return __version__


@lru_cache(64)
def _rdp_per_step(noise_multiplier: float, sample_rate: float) -> NDArray[np.float64]:
    from opacus.accountants.analysis import rdp

    by_order = rdp.compute_rdp(q=sample_rate, noise_multiplier=noise_multiplier, steps=1, orders=list(ORDERS))
    return np.asarray(by_order, np.float64)


class _AccountFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of the account's file."""

    version: Literal[1] = 1
    charges: tuple[Charge, ...]
    unit_of_text: str = ""
    """The privacy unit, `sequence` or `document`, for which the charges hold.

    It is empty if no step has drawn plain text, or if an earlier release did not note the unit.
    """


def read_charges(path: Path) -> tuple[Charge, ...]:
    """Return the charges in an account's file, or none if it is missing. The trainer may be running meanwhile.

    Raises:
        StateError: The file cannot be read, or is damaged.
    """
    return _read_account(path).charges


def read_unit_of_text(path: Path) -> Unit | None:
    """Return the unit of plain text for which an account's charges hold, if it has one. Raises as `read_charges`."""
    unit = _read_account(path).unit_of_text
    return unit if unit in ("sequence", "document") else None


def _read_account(path: Path) -> _AccountFile:
    data = read_file(path)
    if data is None:
        return _AccountFile(charges=())
    try:
        stored = msgspec.json.decode(data, type=_AccountFile)
    except msgspec.DecodeError:
        raise StateError(
            f"the privacy account {path} is damaged: what was spent is unknown, so nothing more may be"
        ) from None
    # A negative count of steps would give budget back.
    if not all(charge.steps > 0 for charge in stored.charges):
        raise StateError(f"the privacy account {path} holds a charge of no steps: somebody has changed it")
    return stored


class Account:
    """The durable list of all private steps that were ever charged to this peer."""

    def __init__(self, path: Path) -> None:
        """Open the account. A missing file means a new account.

        Raises:
            StateError: The file cannot be read, or is damaged.
        """
        self._path = path
        with disk_errors(path):
            remove_half_written(path.parent)
        stored = _read_account(path)
        self.charges = stored.charges
        self._unit_of_text = stored.unit_of_text

    def count_in(self, unit: Unit) -> None:
        """Declare the privacy unit of the next steps. Raises PolicyError if earlier steps cut text in another way."""
        if unit == "conversation":  # a conversation is one example in every unit that takes it
            return
        if self._unit_of_text not in ("", unit):
            raise PolicyError(
                f"the privacy spent so far holds for a {self._unit_of_text}, and says nothing about a {unit}: write "
                f'unit = "{self._unit_of_text}" in the policy\'s [dp] table again'
            )
        self._unit_of_text = unit

    @property
    def steps(self) -> int:
        """The total number of steps that were charged."""
        return sum(charge.steps for charge in self.charges)

    def with_step(self, noise_multiplier: float, sample_rate: float, count: int = 1) -> tuple[Charge, ...]:
        """Return the charges as they would be after one more step, or after `count` of them."""
        steps_by_kind = {(charge.noise_multiplier, charge.sample_rate): charge.steps for charge in self.charges}
        new_kind = (noise_multiplier, sample_rate)
        steps_by_kind[new_kind] = steps_by_kind.get(new_kind, 0) + count
        return tuple(Charge(*kind, steps) for kind, steps in steps_by_kind.items())

    def charge(self, noise_multiplier: float, sample_rate: float, count: int = 1) -> None:
        """Charge steps, and write that to the disk. If it raises StateError, the caller must not make them."""
        charges = self.with_step(noise_multiplier, sample_rate, count)
        content = _AccountFile(charges=charges, unit_of_text=self._unit_of_text)
        replace_file(self._path, [serialization.to_json(content)])
        self.charges = charges
