"""Follows a member's steps from its gateway's updates into the committed rounds.

A round averages one *fragment* of the model, so a step counts in parts: by one fragment's share for each committed
update that holds it. A job that ends has steps that are in the updates of some fragments, but not yet in all.
"""

from swarm import events
from swarm.chain.records import Decided
from swarm.identity.peer_id import PeerId
from swarm.node.training import messages
from swarm.node.training.update_states import TOO_OLD
from swarm.vector.grid import Fragments


class StepAccount:
    """The steps that one member's gateway has handed over. Those that its node may have dropped count as lost."""

    def __init__(self, peer: PeerId, fragments: Fragments) -> None:
        self._peer = peer
        self._fragments = fragments
        self.counted_steps = 0.0
        self.counted_round = 0
        self._offered: dict[int, int] = {}
        """For each fragment, the steps that the node has and that no round has counted yet."""

    @property
    def offered_steps(self) -> float:
        """The steps that the node still has to offer, in whole steps."""
        return sum(self._offered.values()) / self._fragments.count

    def add_message(self, message: messages.FromNode | messages.FromTrainer) -> None:
        if isinstance(message, messages.UpdateMade):
            fragment = self._fragments.of_round(message.round)
            self._offered[fragment] = self._offered.get(fragment, 0) + (message.fragment_steps or 0)
        elif isinstance(message, messages.Base) and not message.keeps_steps:
            self.drop_all()

    def add_event(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.UpdateLate) and not event.kept:
            self._offered.pop(self._fragments.of_round(event.round), None)
            if event.reason == TOO_OLD:
                self.drop_all()

    def add_record(self, decided: Decided) -> None:
        """Count the member's update in a round, by the share of the chunks whose means include it."""
        value = decided.value
        index = decided.roster.index.get(self._peer)
        if value.round <= self.counted_round or index not in decided.counted:
            return
        self.counted_round = value.round
        chunks = sum(index in decided.roster.contributors(bitmap) for bitmap in value.contributors)
        steps = self._offered.pop(self._fragments.of_round(value.round), 0)
        self.counted_steps += steps * chunks / len(value.contributors) / self._fragments.count

    def drop_all(self) -> None:
        self._offered.clear()
