"""Plans how a loop that ends before its run hands over its last steps, and warns its user if they are lost.

`SwarmOptimizer.finish` carries the plan out. To *hand over* steps is to give the node an update that contains them.
Each round averages one *fragment* of the model, so the last steps leave in one update for each fragment.

An update that is too late for its round is *carried* forward: it stays in the node's residual (its error feedback
buffer), and needs another handover to enter the next round. With every new Shared Base, the node sends an `Account`,
which says what has been counted and what is carried. Apart from these updates, a loop that has ended makes none, so no
round waits for it.
"""

import logging
import sys

from swarm.node.training.messages import Account, Base, UpdateMade
from swarm.vector.grid import Fragments

_log = logging.getLogger("tapestry")
_MIN_SECURE_SHARE = 0.25
"""Under secure aggregation, the minimum size of a last update, as a share of the previous one's tokens. A shorter
update would hardly hide the other two updates in a sum of three from each other."""
_MAX_RETRIES = 3
_FIRST_PROGRESS_S = 2.0
_PROGRESS_EVERY_S = 15.0
_TOO_SHORT = "they were too few to hide the other members' updates in a secure sum"
_NOT_COUNTED = "the run went on or ended without them"


class LastSteps:
    """The steps that no round has counted yet when a loop ends.

    Args:
        fragments: The model's fragments.
        tokens: The tokens that the loop has trained on since `previous`.
        previous: The loop's last update that had steps, if any.
        is_secure: Whether the run uses secure aggregation.
    """

    def __init__(self, fragments: Fragments, tokens: int, previous: UpdateMade | None, *, is_secure: bool) -> None:
        self._fragments = fragments
        self._unsent: set[int] = set()
        """The fragments with steps that are in no update yet."""
        self._withheld: int | None = None
        """A fragment whose steps are too few for a secure sum."""
        if tokens or previous is not None:
            self._unsent = set(range(fragments.count))

        if previous is not None:
            # Only the previous update's fragment can have too few steps, since all others also hold older ones.
            last_fragment = fragments.of_round(previous.round)
            if not tokens:
                self._unsent.discard(last_fragment)
            elif is_secure and tokens < _MIN_SECURE_SHARE * previous.tokens:
                self._unsent.discard(last_fragment)
                self._withheld = last_fragment

        self._tokens_per_update = max(1, tokens // max(1, len(self._unsent)))
        """The tokens are divided among the updates, so that the run counts them only once."""
        self._updates_left = len(self._unsent) + _MAX_RETRIES
        self._unsettled_round: int | None = None
        """The round of the last update, until it is known whether that update counted."""
        self._failure = ""

    def note_sent(self, round_number: int) -> None:
        """Note that an update was sent for a round, whose fate the next base will reveal."""
        self._unsettled_round = round_number

    def settle(self, account: Account) -> None:
        """Learn from the node's account whether the last update was counted, was lost, or is carried forward."""
        if self._unsettled_round is None or account.counted_round >= self._unsettled_round:
            self._unsettled_round = None
        elif not account.carried_tokens or self._fragments.count > 1:
            self._unsettled_round = None
            self.fail(_NOT_COUNTED)

    def on_base(self, base: Base) -> None:
        """Take note of a new base, which may end the run or replace the unsent steps."""
        self.settle(base.account)
        if base.is_final:
            self._updates_left = 0
        if self._unsent and not base.keeps_steps:  # this base discards the steps that are in no update yet
            self.give_up(_NOT_COUNTED)

    def next_update(self, round_number: int, account: Account) -> int | None:
        """Plan the update for a round, and return its new tokens, or None if there is nothing more to hand over."""
        fragment = self._fragments.of_round(round_number)
        is_needed = fragment in self._unsent or account.carried_tokens
        if not self._updates_left or not is_needed:
            return None

        has_steps = fragment in self._unsent or fragment == self._withheld
        self._unsent.discard(fragment)
        if fragment == self._withheld:
            self._withheld = None  # together with the carried update, these steps are enough
        self._updates_left -= 1
        self.note_sent(round_number)
        return self._tokens_per_update if has_steps else 0

    def fail(self, cause: str) -> None:
        """Note why steps are missing from the Shared Base. Only the first cause is reported."""
        if not self._failure:
            self._failure = cause

    def give_up(self, cause: str) -> None:
        """Cancel all further handovers, for the given reason."""
        self._updates_left = 0
        self.fail(cause)

    def warn(self, final_round: int) -> None:
        """Warn the user if the Shared Base lacks some of the steps."""
        if self._unsent or self._unsettled_round is not None:
            self.fail(_NOT_COUNTED)
        if self._withheld is not None:
            self.fail(_TOO_SHORT)
        if self._failure:
            _log.warning(
                "the model holds the Shared Base of round %d, which lacks this loop's last steps: %s",
                final_round,
                self._failure,
            )


class RoundWait:
    """A time limit on the wait for one round to commit, which also shows its progress on the terminal."""

    def __init__(self, round_number: int, now_s: float, limit_s: float) -> None:
        self._round = round_number
        self._began_s = now_s
        self._limit_s = limit_s
        self._next_progress_s = now_s + _FIRST_PROGRESS_S

    @property
    def timeout_cause(self) -> str:
        """The explanation for the user if the limit is reached."""
        return (
            f"round {self._round} was not committed within {self._limit_s:.0f} s, and may still count them. A round "
            "needs enough voters online, and under secure aggregation three members that train"
        )

    def is_over(self, now_s: float) -> bool:
        """Return whether the limit has been reached."""
        return now_s - self._began_s > self._limit_s

    def show_progress(self, now_s: float) -> None:
        """Print a line now and then. It bypasses the logger, which by default shows only warnings."""
        if now_s < self._next_progress_s:
            return
        self._next_progress_s = now_s + _PROGRESS_EVERY_S
        sys.stderr.write(
            f"waiting for round {self._round} to take this loop's last steps: {now_s - self._began_s:.0f} s of at most "
            f"{self._limit_s:.0f} s. Ctrl+C stops waiting\n"
        )
