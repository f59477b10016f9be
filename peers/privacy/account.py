"""The account of privacy spent: one file, over all rounds and restarts. Each step is charged before it happens.

The charge is on the disk before the step's batch is drawn. So after a crash the account says at least as much as was
spent. The account is no part of a checkpoint, so a restore cannot lower it, and neither can any code here. A damaged
account is refused, since the privacy spent would be unknown.

If the file is deleted or replaced, the account starts at zero. The node's own high-water mark notices that
(swarm.node.training.spending).
"""

from pathlib import Path
from typing import Literal

import msgspec

from peers.privacy.accounting import Charge
from swarm import growing
from swarm.errors import PolicyError, StateError
from swarm.sovereignty.policy import Unit
from swarm.storage.disk import disk_errors, read_file, remove_half_written, replace_file

ACCOUNT = "privacy-account.json"
"""File in the trainer's scratch folder, the only folder that the trainer can write."""


class _AccountFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    version: Literal[1] = 1
    charges: tuple[Charge, ...]
    unit_of_text: str = ""
    """The unit in which steps have drawn text; empty if none has, or if a release has not noted it."""


def read_charges(path: Path) -> tuple[Charge, ...]:
    """The charges in an account's file; none if the file is missing. The trainer may be at work meanwhile.

    Raises:
        StateError: the file cannot be read, or is damaged.
    """
    return _read(path).charges


def _read(path: Path) -> _AccountFile:
    data = read_file(path)
    if data is None:
        return _AccountFile(charges=())
    try:
        kept = msgspec.json.decode(data, type=_AccountFile)
    except msgspec.DecodeError:
        raise StateError(
            f"the privacy account {path} is damaged: what was spent is unknown, so nothing more may be"
        ) from None
    if not all(charge.steps > 0 for charge in kept.charges):
        raise StateError(f"the privacy account {path} holds a charge of no steps: somebody has changed it")
    return kept


class Account:
    """All steps that were ever charged to this peer."""

    def __init__(self, path: Path) -> None:
        """Opens the account. A missing file means a new account.

        Raises:
            StateError: the file cannot be read, or is damaged.
        """
        self._path = path
        with disk_errors(path):
            remove_half_written(path.parent)
        kept = _read(path)
        self.charges, self._unit_of_text = kept.charges, kept.unit_of_text

    def count_in(self, unit: Unit) -> None:
        """Names the unit of the next steps. Raises PolicyError if earlier steps have cut text in another way."""
        if unit == "conversation":  # a row is one record in every unit that takes it
            return
        if self._unit_of_text not in ("", unit):
            raise PolicyError(
                f"the privacy spent so far holds for a {self._unit_of_text}, and says nothing about a {unit}: write "
                f'unit = "{self._unit_of_text}" in the policy\'s [dp] table again'
            )
        self._unit_of_text = unit

    @property
    def steps(self) -> int:
        return sum(charge.steps for charge in self.charges)

    def with_step(self, noise_multiplier: float, sample_rate: float) -> tuple[Charge, ...]:
        """The charges as they would be after one more step."""
        kinds = {(charge.noise_multiplier, charge.sample_rate): charge.steps for charge in self.charges}
        kinds[noise_multiplier, sample_rate] = kinds.get((noise_multiplier, sample_rate), 0) + 1
        return tuple(Charge(*kind, steps) for kind, steps in kinds.items())

    def charge(self, noise_multiplier: float, sample_rate: float) -> None:
        """Charges one step and writes it to the disk. Raises StateError; the caller must not make the step then."""
        charges = self.with_step(noise_multiplier, sample_rate)
        replace_file(self._path, [growing.to_json(_AccountFile(charges=charges, unit_of_text=self._unit_of_text))])
        self.charges = charges
