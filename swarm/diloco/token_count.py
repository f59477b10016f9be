"""Estimates the tokens that a run has trained on, between two commit records. Pure.

A round by the clock may hold a large part of a short run's tokens. A rate that changed only with the records would then
stay high past the end of the schedule.
"""

from dataclasses import dataclass


@dataclass
class TokenCount:
    """One trainer's count."""

    on_record: int = 0
    """Tokens of all peers in the newest base."""
    handed_over: int = 0
    """This trainer's tokens in the update that it has made since."""
    _round: int = 0
    _own: int = 0
    _others: int = 0
    """This trainer's and all other peers' tokens in the last round."""

    def follow(self, round_number: int, on_record: int) -> None:
        """Takes the count that comes with a base."""
        if self.handed_over and round_number > self._round and on_record > self.on_record:
            gain = (on_record - self.on_record) // (round_number - self._round)
            self._own, self._others = self.handed_over, max(0, gain - self.handed_over)
        self._round, self.on_record, self.handed_over = round_number, on_record, 0

    def estimate(self, since_update: int) -> int:
        """The tokens of all peers, when this trainer has trained on so many since its last update."""
        own = self.handed_over + since_update
        # Other peers are taken to keep step for two rounds at most: this peer may be cut off.
        return self.on_record + own + round(self._others * min(2.0, own / max(1, self._own)))
