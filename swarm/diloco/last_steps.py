"""Decides what a loop that has ended by itself still hands over, how long it waits, and what its user is told.

The loop's steps leave in one update for each fragment of the model. An update that comes too late for its round stays
in the node's residual, and needs another hand-over to go into the next round. Apart from that, a loop that has
ended makes no update, so no round waits for one.
"""

import logging
import sys

from swarm.node.training.messages import Account, Base, UpdateMade
from swarm.vector.grid import Fragments

_log = logging.getLogger("tapestry")
_MIN_SECURE_SHARE = 0.25
"""Of the previous update's tokens. A shorter update would hardly hide the other two of a secure sum from each other."""
_MAX_RETRIES = 3
_FIRST_PROGRESS_S = 2.0
_PROGRESS_EVERY_S = 15.0
_TOO_SHORT = "they were too few to hide the other members' updates in a secure sum"
_NOT_COUNTED = "the run went on or ended without them"


class LastSteps:
    """The steps that no round has counted yet when a loop ends."""

    def __init__(self, fragments: Fragments, tokens: int, previous: UpdateMade | None, *, is_secure: bool) -> None:
        """`tokens` were trained on since `previous`, which is the loop's last update with steps."""
        self._fragments = fragments
        self._owed = set(range(fragments.count)) if tokens or previous else set[int]()
        """Fragments with steps that are in no update yet."""
        self._withheld: int | None = None
        if previous is not None:
            # All other fragments also hold steps from before that update.
            newest = fragments.of_round(previous.round)
            is_too_short = is_secure and tokens < _MIN_SECURE_SHARE * previous.tokens
            if not tokens or is_too_short:
                self._owed.discard(newest)
                self._withheld = newest if tokens else None
        self._tokens_each = max(1, tokens // max(1, len(self._owed)))
        """The tokens are divided, so that the run counts them once."""
        self._updates_left = len(self._owed) + _MAX_RETRIES
        self._unsettled_round: int | None = None
        self._failure = ""

    def sent(self, round_number: int) -> None:
        """Notes an update whose fate the next base will tell."""
        self._unsettled_round = round_number

    def settle(self, account: Account) -> None:
        """Learns from the node whether the last update was counted, or is kept for the coming round."""
        if self._unsettled_round is None or account.counted_round >= self._unsettled_round:
            self._unsettled_round = None
        elif not account.carried_tokens or self._fragments.count > 1:
            self._unsettled_round = None
            self.fail(_NOT_COUNTED)

    def follow(self, base: Base) -> None:
        """Takes note of a new base, which may have replaced the steps."""
        self.settle(base.account)
        if base.is_final:
            self._updates_left = 0
        if self._owed and not base.keeps:
            self.give_up(_NOT_COUNTED)

    def next_update(self, round_number: int, account: Account) -> int | None:
        """Returns the new tokens of the update to make for a round, or None if there is nothing more to hand over."""
        fragment = self._fragments.of_round(round_number)
        if not self._updates_left or not (fragment in self._owed or account.carried_tokens):
            return None
        has_steps = fragment in self._owed or fragment == self._withheld
        self._owed.discard(fragment)
        if fragment == self._withheld:
            self._withheld = None  # the carried update makes it long enough
        self._updates_left -= 1
        self.sent(round_number)
        return self._tokens_each if has_steps else 0

    def fail(self, cause: str) -> None:
        """Notes why steps are missing from the Shared Base. The first cause is reported."""
        self._failure = self._failure or cause

    def give_up(self, cause: str) -> None:
        """Ends all hand-overs."""
        self._updates_left = 0
        self.fail(cause)

    def warn(self, final_round: int) -> None:
        """Tells the user if the Shared Base lacks some of the steps."""
        if self._owed or self._unsettled_round is not None:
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
    """The wait for one round to commit: its limit, and its progress on the terminal."""

    def __init__(self, round_number: int, now_s: float, limit_s: float) -> None:
        self._round, self._began_s, self._limit_s = round_number, now_s, limit_s
        self._next_progress_s = now_s + _FIRST_PROGRESS_S

    @property
    def timeout_cause(self) -> str:
        return (
            f"round {self._round} was not committed within {self._limit_s:.0f} s, and may still count them. A round "
            "needs enough voters online, and under secure aggregation three members that train"
        )

    def is_over(self, now_s: float) -> bool:
        return now_s - self._began_s > self._limit_s

    def show_progress(self, now_s: float) -> None:
        """Prints a line now and then. It is no warning, and loggers hide everything else by default."""
        if now_s < self._next_progress_s:
            return
        self._next_progress_s = now_s + _PROGRESS_EVERY_S
        sys.stderr.write(
            f"waiting for round {self._round} to take this loop's last steps: {now_s - self._began_s:.0f} s of at most "
            f"{self._limit_s:.0f} s. Ctrl+C stops waiting\n"
        )
