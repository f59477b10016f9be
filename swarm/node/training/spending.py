"""Remembers on disk how much privacy a node's trainer has spent: the least steps that a receipt must state.

The trainer keeps the account itself, in the folder that it can write. The node adds up the steps of the updates it is
given. If the account is put back to an older state, the next receipt states fewer steps. That update and all later ones
then count as updates without a receipt, until the account is back.

The node's mark is on disk before an update may leave, and is never lowered. It may lie below the account (steps of a
trainer that was killed), and never above it. If the whole state folder is an older copy, the mark is taken from this
peer's own joins on record, which other peers hold.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm import growing
from swarm.errors import StateError
from swarm.sovereignty.privacy import Receipt, Spent
from swarm.storage.disk import read_file, replace_file

MARK = "privacy-spent.json"
"""In the state folder, which the trainer cannot write."""


class SpentMark(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    steps: int
    epsilon: float


class Spending:
    """One peer's mark."""

    def __init__(self, state: Path, say: Callable[[str], None]) -> None:
        """Reads the mark, if there is one. Raises StateError when it cannot be read."""
        self._path = state / MARK
        self._say = say
        self._is_said = False
        self._most = SpentMark(0, 0.0)
        data = read_file(self._path)
        if data is not None:
            try:
                self._most = msgspec.json.decode(data, type=SpentMark)
            except msgspec.DecodeError:
                raise StateError(f"{self._path} is damaged: what privacy was spent is unknown") from None
        self._before_round = self._most.steps

    def begin(self) -> None:
        """Notes that the trainer is given a base: the steps of its next update are new ones."""
        self._before_round = self._most.steps

    async def heed(self, stated: Spent) -> None:
        """Lifts the mark to the privacy that this peer has stated on record. Raises StateError."""
        if stated.steps > self._most.steps:
            await self._keep(SpentMark(stated.steps, max(self._most.epsilon, stated.epsilon)))
            self.begin()

    async def confirm(self, receipt: Receipt | None) -> Receipt | None:
        """Returns the receipt, once the mark is on disk; None if it states less than was spent. Raises StateError."""
        if receipt is None:
            return None
        spent = receipt.spent
        least = max(self._most.steps, self._before_round + receipt.update_steps)
        if max(least, spent.steps) > self._most.steps:
            await self._keep(SpentMark(max(least, spent.steps), max(self._most.epsilon, spent.epsilon)))
        if spent.steps >= least:
            return receipt
        if not self._is_said:
            self._is_said = True
            self._say(
                f"the privacy account in the trainer's folder is an older copy: it states {spent.steps} steps, and at "
                f"least {least} were made; nothing leaves until the newest one is back"
            )
        return None

    async def _keep(self, mark: SpentMark) -> None:
        await asyncio.to_thread(replace_file, self._path, [growing.to_json(mark)])
        self._most = mark


@dataclass(frozen=True)
class Private:
    """The values that a node needs to withhold private figures of its trainer."""

    spending: Spending
    step_tokens: int
    """Tokens that are reported for every step: the charter's batch, because the size of the drawn one is private."""
