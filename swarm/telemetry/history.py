"""Keeps peers' figures for rounds that are spread over a whole run, in a bounded space.

A history has round 1 and every `stride`-th round. When it is full, the stride doubles. Strides are powers of two, so
the histories of different peers share their rounds, and the result does not depend on the order of the additions.
"""

import msgspec

from swarm.telemetry.seen import RoundFigures

MAX_ROUNDS = 128


class History(msgspec.Struct, frozen=True):
    """Each peer's figures for evenly spaced rounds."""

    stride: int = 1
    rounds: dict[int, dict[str, RoundFigures]] = {}

    def keeps(self, number: int) -> bool:
        """Return whether a round belongs into this history."""
        return number == 1 or number % self.stride == 0

    def with_figures(self, number: int, peer: str, figures: RoundFigures) -> History:
        """Return the history with a peer's figures for a round, if that is one of its rounds."""
        if not self.keeps(number):
            return self
        reports = self.rounds.get(number, {}) | {peer: figures}
        return History(self.stride, self.rounds | {number: reports}).thinned(MAX_ROUNDS)

    def thinned(self, max_rounds: int) -> History:
        """Return a history of at most `max_rounds` rounds, which must be 2 or more."""
        history = self
        while len(history.rounds) > max_rounds:
            wider = History(2 * history.stride)
            kept = {number: reports for number, reports in history.rounds.items() if wider.keeps(number)}
            history = History(wider.stride, kept)
        return history

    def until(self, last_round: int) -> History:
        """Return the history without the rounds after `last_round`."""
        kept = {number: reports for number, reports in self.rounds.items() if number <= last_round}
        return History(self.stride, kept)
