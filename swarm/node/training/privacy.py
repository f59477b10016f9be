"""A node's side of training under differential privacy: the budget, the withheld figures, and the published ones."""

import asyncio
from pathlib import Path

from swarm import events, growing
from swarm.chain.own_statements import newest_spending
from swarm.chain.records import LoadRecord
from swarm.charter.manifest import Charter
from swarm.errors import PolicyError
from swarm.identity.peer_id import PeerId
from swarm.node.training.messages import UpdateMade
from swarm.node.training.spending import Private, Spending
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.privacy import Budget, budget_of

_READS_CONVERSATION = "0.9"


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

    def of_trainer(self, charter: Charter) -> Private:
        """Settings with which the link withholds figures.

        Raises:
            StateError: the spent privacy cannot be read.
            PolicyError: other peers of this run may be too old to read the policy's unit in a join.
        """
        if self._rules.unit == "conversation" and growing.is_newer(_READS_CONVERSATION, charter.needs or growing.FIRST):
            raise PolicyError(
                'this run admits releases that do not know unit = "conversation": write unit = "document" in '
                "the policy's [dp] table, which protects each row in the same way"
            )
        step_tokens = charter.training.batch_size * charter.training.sequence_length
        self._spending = Spending(self._state, self._say)
        return Private(self._spending, step_tokens)

    async def heed_records(self, load_record: LoadRecord, head: int, me: PeerId) -> None:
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

    def _say(self, text: str) -> None:
        self._sink(events.Note(text=text))
