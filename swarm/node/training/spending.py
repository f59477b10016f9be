"""Implements the node's side of differential privacy, so that spent privacy can never be spent again.

The trainer keeps the privacy account itself, in the folder that it can write, and attaches a *receipt* to each update.
The node independently adds up the steps of all updates in a *watermark* on disk. If the account is reset to an older
copy, the next receipt states fewer steps than the watermark. That update and all later ones then count as having no
receipt, until the newest account is restored.

The watermark is on disk before an update may leave, and is never lowered. It may be below the account, for example by
the steps of a trainer that was killed, but never above it. If the whole state folder is an older copy, the watermark is
recovered from this peer's own joins in the records, which other peers hold too, so that it cannot take them back. The
trainer then charges the lost steps again (`swarm.node.restore_recovery`).
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm import events
from swarm.chain.records import LoadRecord, value_in
from swarm.charter.manifest import Charter
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.training.messages import UpdateMade
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.privacy import Budget, Receipt, Spent, budget_of
from swarm.storage.disk import read_file, replace_file
from swarm.storage.restores import LostPrivacy
from swarm.versioning import serialization

WATERMARK_FILE = "privacy-spent.json"
"""The watermark's file in the state folder, which the trainer cannot write."""


class SpentMark(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The watermark as it is stored."""

    steps: int
    epsilon: float


class Spending:
    """One peer's watermark, which is the smallest number of steps that a receipt may state."""

    def __init__(self, state: Path, warn: Callable[[str], None]) -> None:
        """Read the watermark from the state folder, if there is one.

        Raises:
            StateError: The file is damaged or unreadable.
        """
        self._path = state / WATERMARK_FILE
        self._warn = warn
        self._has_warned = False
        self._watermark = SpentMark(0, 0.0)
        data = read_file(self._path)
        if data is not None:
            try:
                self._watermark = msgspec.json.decode(data, type=SpentMark)
            except msgspec.DecodeError:
                raise StateError(f"{self._path} is damaged: what privacy was spent is unknown") from None
        self._steps_before_update = self._watermark.steps

    def begin(self) -> None:
        """Note that another update begins, whose steps all come on top of the present watermark."""
        self._steps_before_update = self._watermark.steps

    async def raise_to_recorded(self, stated: Spent) -> None:
        """Raise the watermark to the spending that this peer has stated in a record.

        Raises:
            StateError: The watermark cannot be written.
        """
        if stated.steps > self._watermark.steps:
            await self._raise_watermark(stated.steps, stated.epsilon)
            self.begin()

    async def confirm(self, receipt: Receipt | None) -> Receipt | None:
        """Save the steps of an update in the watermark. Return its receipt, or None if that understates the spending.

        Raises:
            StateError: The watermark cannot be written.
        """
        if receipt is None:
            return None
        spent = receipt.spent
        min_steps = max(self._watermark.steps, self._steps_before_update + receipt.update_steps)

        # The watermark rises even if the receipt is refused, and before the update can leave.
        steps = max(min_steps, spent.steps)
        if steps > self._watermark.steps:
            await self._raise_watermark(steps, spent.epsilon)
        if spent.steps >= min_steps:
            return receipt

        if not self._has_warned:
            self._has_warned = True
            self._warn(
                f"the privacy account in the trainer's folder is an older copy: it states {spent.steps} steps, and at "
                f"least {min_steps} were made; nothing leaves until the newest one is back"
            )
        return None

    async def _raise_watermark(self, steps: int, epsilon: float) -> None:
        watermark = SpentMark(steps, max(self._watermark.epsilon, epsilon))
        await asyncio.to_thread(replace_file, self._path, [serialization.to_json(watermark)])
        self._watermark = watermark


@dataclass(frozen=True)
class PrivacySettings:
    """What the link to the trainer needs in order to check receipts and to withhold private figures."""

    spending: Spending
    step_tokens: int
    """The tokens to report for every step. This is the charter's batch, because a sampled batch's size is private."""


class PrivateTraining:
    """The node's view of one peer's training under the `[dp]` table of its policy."""

    def __init__(self, rules: DpRules, state: Path, sink: events.Sink) -> None:
        self._rules = rules
        self._state = state
        self._sink = sink
        self._is_spent = False
        self._spending: Spending | None = None

    def budget(self, charter: Charter) -> Budget:
        """Return the budget against which the gate checks every update's receipt."""
        return budget_of(self._rules, charter.privacy.delta)

    def link_settings(self, charter: Charter) -> PrivacySettings:
        """Read the watermark, and return the settings for the link to the trainer.

        Raises:
            StateError: The watermark cannot be read.
        """
        step_tokens = charter.training.batch_size * charter.training.sequence_length
        self._spending = Spending(self._state, lambda text: self._sink(events.Note(text=text)))
        return PrivacySettings(self._spending, step_tokens)

    async def recover_from_records(self, load_record: LoadRecord, head: int, me: PeerId) -> None:
        """Raise the watermark to what this peer has stated in the records, in case the state folder is an older copy.

        Raises:
            StateError: The watermark cannot be written.
        """
        stated = await asyncio.to_thread(newest_spending, load_record, head, me)
        if stated is not None and self._spending is not None:
            await self._spending.raise_to_recorded(stated)

    def report_spending(self, update: UpdateMade) -> None:
        """Report the privacy that an update's receipt states, up to the first report that the budget is spent."""
        if update.receipt is None or self._is_spent:
            return
        spent = update.receipt.spent
        self._sink(
            events.PrivacySpent(
                round=update.round,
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
        if update.receipt.update_steps == 0:
            self._is_spent = True
            self._sink(events.PrivacyBudgetSpent(round=update.round, epsilon=spent.epsilon, budget=self._rules.epsilon))


def newest_spending(load_record: LoadRecord, head: int, peer: PeerId) -> Spent | None:
    """Return the privacy spending that `peer` last stated in a record up to round `head`, or None if it never did."""
    return next((spent for _, spent in _stated_spendings(load_record, head, peer)), None)


def find_lost_privacy(
    load_record: LoadRecord, head: int, peer: PeerId, last_sending_round: int, round_steps: int
) -> LostPrivacy:
    """Return what a peer had spent before its state folder was replaced by an older copy.

    Args:
        last_sending_round: The peer is assumed to have sent one more update for each round up to this one.
        round_steps: The steps of such an update, unless the last recorded one had more.
    """
    statements = list(_stated_spendings(load_record, head, peer))
    if not statements:
        return LostPrivacy(unrecorded_steps=round_steps)

    # The newest statement is not the highest if the older copy has sent updates before it noticed the restore.
    later_updates = max(range(len(statements)), key=lambda index: statements[index][1].steps)
    (stated_round, highest), *earlier = statements[later_updates:]
    steps_before = max((spent.steps for _, spent in earlier), default=0)
    update_steps = max(round_steps, highest.steps - steps_before)
    unrecorded_updates = max(1, last_sending_round - stated_round) + later_updates
    return LostPrivacy(steps=highest.steps, epsilon=highest.epsilon, unrecorded_steps=unrecorded_updates * update_steps)


def _stated_spendings(load_record: LoadRecord, head: int, peer: PeerId) -> Iterator[tuple[int, Spent]]:
    """Yield each round up to `head` whose record has a statement of the peer's spending, newest first."""
    for round_number in range(head, 0, -1):
        join = _join_in(load_record(round_number), peer)
        if join is not None and join.privacy is not None:
            yield round_number, join.privacy


def _join_in(record: bytes | None, peer: PeerId) -> wire.Join | None:
    """Return a peer's join in a stored record, or None if it has none, or the record is missing or damaged."""
    with suppress(ProtocolError):
        roster = wire.decode(value_in(record or b"").roster.payload, wire.Roster)
        for join in roster.joins:
            if join.author == peer:
                return wire.decode(join.payload, wire.Join)
    return None
