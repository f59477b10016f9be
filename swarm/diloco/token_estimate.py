"""Estimates how many tokens all peers of a run have trained on, for a learning rate schedule that follows them.

The exact count arrives only once a round, with the new Shared Base (*base*). One round may hold a large share of a
short run's tokens. A learning rate that changed only once a round would then stay high past the end of its schedule.
"""

from dataclasses import dataclass

_MAX_EXTRAPOLATED_ROUNDS = 2.0
"""Other peers are assumed to keep pace with this one for at most this many rounds, because it may be cut off."""


@dataclass
class RunTokenEstimate:
    """The last exact count, and what is needed to extrapolate it from this trainer's own progress."""

    on_record: int = 0
    """The exact number of tokens, of all peers, on which the newest Shared Base has been trained."""
    handed_over: int = 0
    """The tokens in the update that this trainer has given to its node since that base arrived, or 0 if none."""
    _round: int = 0
    _own_per_round: int = 0
    """This trainer's tokens in the last round."""
    _others_per_round: int = 0
    """All other peers' tokens in the last round."""

    def on_base(self, round_number: int, on_record: int) -> None:
        """Adopt the exact count that arrives with a new base, and learn from it how much the other peers train."""
        if self.handed_over and round_number > self._round and on_record > self.on_record:
            all_per_round = (on_record - self.on_record) // (round_number - self._round)
            self._own_per_round = self.handed_over
            self._others_per_round = max(0, all_per_round - self.handed_over)
        self._round = round_number
        self.on_record = on_record
        self.handed_over = 0

    def estimate(self, since_update: int) -> int:
        """Return the estimate for all peers, given the tokens that this trainer has seen since its last update."""
        own_tokens = self.handed_over + since_update
        # If this trainer has done half of its usual round, assume that the others have done half of theirs.
        rounds = min(_MAX_EXTRAPOLATED_ROUNDS, own_tokens / max(1, self._own_per_round))
        return self.on_record + own_tokens + round(self._others_per_round * rounds)
