"""A node's side of differential privacy: the budget, the published figures, and a mark on disk of what is spent.

The trainer keeps the account itself, in the folder that it can write. The node adds up the steps of the updates it is
given. If the account is put back to an older state, the next receipt states fewer steps. That update and all later ones
then count as updates without a receipt, until the account is back.

The node's mark is on disk before an update may leave, and is never lowered. It may lie below the account (steps of a
trainer that was killed), and never above it. If the whole state folder is an older copy, the mark is taken from this
peer's own joins on record, which other peers hold, so that it cannot take them back.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm import events
from swarm.chain.records import LoadRecord, value_in
from swarm.charter.manifest import Charter
from swarm.errors import PolicyError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.training.messages import UpdateMade
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.privacy import Budget, Receipt, Spent, budget_of
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

WATERMARK_FILE = "privacy-spent.json"
"""In the state folder, which the trainer cannot write."""
_READS_CONVERSATION = "0.9"


class SpentMark(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    steps: int
    epsilon: float


class Spending:
    """One peer's mark: the least steps that a receipt must state."""

    def __init__(self, state: Path, say: Callable[[str], None]) -> None:
        """Reads the mark, if there is one. Raises StateError when it cannot be read."""
        self._path = state / WATERMARK_FILE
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
        await asyncio.to_thread(replace_file, self._path, [serialization.to_json(mark)])
        self._most = mark


@dataclass(frozen=True)
class PrivacySettings:
    """The values that a node needs to withhold private figures of its trainer."""

    spending: Spending
    step_tokens: int
    """Tokens that are reported for every step: the charter's batch, because the size of the drawn one is private."""


class PrivateTraining:
    """One peer's private training, under its policy's `[dp]` table."""

    def __init__(self, rules: DpRules, state: Path, sink: events.Sink) -> None:
        self._rules = rules
        self._state = state
        self._sink = sink
        self._is_spent = False
        self._spending: Spending | None = None

    def budget(self, charter: Charter) -> Budget:
        """The budget that the gate holds every update's receipt to."""
        return budget_of(self._rules, charter.privacy.delta)

    def link_settings(self, charter: Charter) -> PrivacySettings:
        """Settings with which the link withholds figures.

        Raises:
            StateError: the spent privacy cannot be read.
            PolicyError: other peers of this run may be too old to read the policy's unit in a join.
        """
        if self._rules.unit == "conversation" and serialization.is_newer(
            _READS_CONVERSATION, charter.needs or serialization.FIRST_RELEASE
        ):
            raise PolicyError(
                'this run admits releases that do not know unit = "conversation": write unit = "document" in '
                "the policy's [dp] table, which protects each row in the same way"
            )
        step_tokens = charter.training.batch_size * charter.training.sequence_length
        self._spending = Spending(self._state, lambda text: self._sink(events.Note(text=text)))
        return PrivacySettings(self._spending, step_tokens)

    async def recover_from_records(self, load_record: LoadRecord, head: int, me: PeerId) -> None:
        """Counts at least the privacy that this peer has stated on record: this state folder may be an older copy.

        Raises StateError when the mark cannot be written.
        """
        stated = await asyncio.to_thread(newest_spending, load_record, head, me)
        if stated is not None and self._spending is not None:
            await self._spending.heed(stated)

    def tell(self, made: UpdateMade) -> None:
        """Reports the privacy that an update's receipt states, until it has reported that the budget is spent."""
        if made.receipt is None or self._is_spent:
            return
        spent = made.receipt.spent
        self._sink(
            events.PrivacySpent(
                round=made.round,
                unit=spent.unit,
                epsilon=spent.epsilon,
                delta=spent.delta,
                budget=self._rules.epsilon,
                noise_multiplier=spent.noise_multiplier,
                max_grad_norm=spent.max_grad_norm,
                steps=spent.steps,
                accountant=spent.accountant,
            )
        )
        if made.receipt.update_steps == 0:
            self._is_spent = True
            self._sink(events.PrivacyBudgetSpent(round=made.round, epsilon=spent.epsilon, budget=self._rules.epsilon))


def newest_spending(load_record: LoadRecord, head: int, peer: PeerId) -> Spent | None:
    """The privacy spending that `peer` stated last, up to round `head`; None if it never stated any.

    Missing and damaged records are skipped.
    """
    for round_number in range(head, 0, -1):
        with suppress(ProtocolError):
            joins = wire.decode(value_in(load_record(round_number) or b"").roster.payload, wire.Roster).joins
            mine = next((sealed for sealed in joins if sealed.author == peer), None)
            if mine is not None and (stated := wire.decode(mine.payload, wire.Join).privacy) is not None:
                return stated
    return None
