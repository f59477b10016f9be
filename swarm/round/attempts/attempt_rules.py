"""Settles which governance documents each attempt at the open round runs under.

The leader chooses, and its followers take that choice (`swarm.storage.rulebook`). A join names the rules that its
author expects. If those are not the leader's, the leader answers with its documents, and the follower joins again.

A leader revises its choice when a request arrives before the roster is closed, so that a ban need not wait for another
round. Because its followers then have to join again, it does that only a few times in a round.
"""

from dataclasses import dataclass, field

from swarm.errors import CharterError
from swarm.net import wire
from swarm.storage.rulebook import Choice

MAX_REVISIONS = 3
"""How often in one round new requests may interrupt peers that have joined. Later ones wait for the next attempt."""
_MAX_LEADERS_CHOICES = MAX_REVISIONS + 3
"""A leader also chooses anew when it opens the round, and when it enters the attempt."""


@dataclass
class AttemptRules:
    """One peer's choices of documents in the open round."""

    offered: Choice
    """What this peer proposes if it leads, and expects of a leader that has not answered."""
    current: Choice | None = None
    """The choice of the attempt that is running, if one is."""
    _revisions: int = 0
    _leaders_choices: dict[wire.Ballot, list[Choice]] = field(default_factory=dict[wire.Ballot, list[Choice]])
    """What the leader of this peer's latest attempt has answered so far."""

    def for_ballot(self, ballot: wire.Ballot) -> Choice:
        """Return the choice under which this peer leads or joins an attempt."""
        answers = self._leaders_choices.get(ballot)
        return answers[-1] if answers else self.offered

    def may_interrupt(self) -> bool:
        """Count a revision that makes peers join again, and return whether the round has room for it."""
        self._revisions += 1
        return self._revisions <= MAX_REVISIONS

    def follow(self, ballot: wire.Ballot, choice: Choice) -> None:
        """Take a leader's verified choice for its attempt. Raises `CharterError` if it has changed that too often."""
        answers = self._leaders_choices.get(ballot, [])
        if len(answers) >= _MAX_LEADERS_CHOICES:
            raise CharterError("it keeps choosing other ones")
        self._leaders_choices = {ballot: [*answers, choice]}
