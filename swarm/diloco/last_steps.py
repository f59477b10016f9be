"""Plans the last updates of a training loop that ends while its run continues.

The steps since the loop's last update must still reach the Shared Base, or else the user is warned that they are lost.
`SwarmOptimizer.finish` carries the plan out. Each round averages one *fragment* of the model, so these steps leave in
one update for each fragment.

If an update is too late for its round, the node may *carry* it: it keeps the update, and adds it to the trainer's next
one. The loop then has to send another update, even an empty one. With every new Shared Base, the node sends an
`Account`, which says what has been counted and what it carries.
"""

import logging
import sys

from swarm.node.training.messages import Account, Base, UpdateMade
from swarm.vector.grid import Fragments

_log = logging.getLogger("tapestry")
_MIN_SECURE_SHARE = 0.25
"""Under secure aggregation, a last update needs at least this share of the previous one's tokens.

Peers see only the sum of three or more updates. If one of three were tiny, each of the other two members could subtract
its own update from the sum, and would be left with nearly the other's.
"""
_MAX_RETRIES = 3
"""How many updates may be sent in addition to one for each fragment."""
_FIRST_PROGRESS_S = 2.0
_PROGRESS_EVERY_S = 15.0
TOO_SHORT = "they were too few to hide the other members' updates in a secure sum"
_NOT_COUNTED = "the run went on or ended without them"


class LastSteps:
    """The steps that no round has counted yet when a loop ends.

    In each round, call `take_update` if `needs_update` says so, and pass the next base to `on_base`. At the end, call
    `warn_if_lost`.

    Args:
        fragments: The model's fragments.
        tokens: The tokens that the loop has trained on since `previous`.
        previous: The loop's last update that had steps, if any.
        is_secure: Whether the run uses secure aggregation.
    """

    def __init__(self, fragments: Fragments, tokens: int, previous: UpdateMade | None, *, is_secure: bool) -> None:
        self._fragments = fragments
        has_trained = tokens != 0 or previous is not None
        self._to_send: set[int] = set(range(fragments.count)) if has_trained else set()
        """The fragments that need an update, because they have steps that are in none yet."""
        self._too_short: set[int] = set()
        """The fragments whose steps are too few for a secure sum. They leave only together with a carried update."""

        if previous is not None:
            # Only the previous update's fragment can have too few steps, since all others also hold older ones.
            previous_fragment = fragments.of_round(previous.round)
            if tokens == 0:
                self._to_send.discard(previous_fragment)
            elif is_secure and tokens < _MIN_SECURE_SHARE * previous.tokens:
                self._to_send.discard(previous_fragment)
                self._too_short.add(previous_fragment)

        self._tokens_per_update = max(1, tokens // max(1, len(self._to_send)))
        """The tokens are divided among the updates, so that the run counts them only once."""
        self._updates_allowed = len(self._to_send) + _MAX_RETRIES
        self._unconfirmed_round: int | None = None
        """The round of the last update that was sent, until that update is known to be counted or lost."""
        self._failure = ""

    def needs_update(self, round_number: int, account: Account) -> bool:
        """Return whether to send an update for a round, either for steps of its fragment or for a carried update."""
        if self._updates_allowed == 0:
            return False
        return self._fragments.of_round(round_number) in self._to_send or account.carried_tokens > 0

    def take_update(self, round_number: int) -> int:
        """Note that a round's update is being sent, and return its tokens. They are 0 if it has no new steps."""
        fragment = self._fragments.of_round(round_number)
        has_new_steps = fragment in self._to_send or fragment in self._too_short
        self._to_send.discard(fragment)
        self._too_short.discard(fragment)
        self._updates_allowed -= 1
        self.note_sent(round_number)
        return self._tokens_per_update if has_new_steps else 0

    def note_sent(self, round_number: int) -> None:
        """Note that an update was sent for a round, whose fate the next account will reveal."""
        self._unconfirmed_round = round_number

    def on_account(self, account: Account) -> None:
        """Learn from the node's account whether the last update was counted, is carried, or was lost."""
        if self._unconfirmed_round is None:
            return
        was_counted = account.counted_round >= self._unconfirmed_round
        # The account lists only what is carried into the coming round, which with several fragments is another one's.
        is_carried = account.carried_tokens > 0 and self._fragments.count == 1

        if was_counted:
            self._unconfirmed_round = None
        elif is_carried:
            pass  # the next update takes it along, so its fate is still open
        else:
            self._unconfirmed_round = None
            self.note_failure(_NOT_COUNTED)

    def on_base(self, base: Base) -> None:
        """Take note of a new base, which may end the run or discard the steps that are in no update yet."""
        self.on_account(base.account)
        if base.is_final:
            self._updates_allowed = 0
        if self._to_send and not base.keeps_steps:
            self.give_up(_NOT_COUNTED)

    def note_failure(self, cause: str) -> None:
        """Note why steps are missing from the Shared Base. Only the first cause is reported."""
        if not self._failure:
            self._failure = cause

    def give_up(self, cause: str) -> None:
        """Cancel all further updates, for the given reason."""
        self._updates_allowed = 0
        self.note_failure(cause)

    def warn_if_lost(self, final_round: int) -> None:
        """Warn the user if the Shared Base lacks some of the steps."""
        if self._to_send or self._unconfirmed_round is not None:
            self.note_failure(_NOT_COUNTED)
        if self._too_short:
            self.note_failure(TOO_SHORT)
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
