"""Counts a training loop's steps and tokens, and decides from their pace when its update is due."""

import math
from dataclasses import dataclass
from typing import SupportsFloat

from swarm.charter.manifest import Training
from swarm.clock import process_s
from swarm.diloco.ranks import Ranks
from swarm.node.training.messages import Progress, UpdateMade
from swarm.node.training.round_length import another_fits
from swarm.sovereignty.privacy import Receipt

_REPORT_EVERY_S = 0.5
_LATEST = 0.3
"""Weight of the latest step in the average pace."""


class StepPace:
    """The steps since the last update. The first rank's clock decides for all ranks, so that they step alike."""

    def __init__(self, training: Training, ranks: Ranks) -> None:
        self._training = training
        self._ranks = ranks
        self.steps = 0
        self.counted = 0
        """Tokens of all ranks in these steps."""
        self._coming = 0
        """Tokens that this rank has reported for its next step."""
        self._loss: SupportsFloat | None = None
        self._began_s = self._based_s = self._reported_s = self._stepped_s = process_s()
        self._planned_s: float | None = None
        """Seconds from the base until this round's update is due; None if the round is counted in steps."""
        self._full_step_tokens = 0
        self._token_s: float | None = None
        """Seconds per token, lately."""

    def begin_round(self, planned_s: float | None, since_s: float | None) -> None:
        self._planned_s = planned_s
        self._based_s = process_s() if since_s is None else min(since_s, process_s())

    def restart(self) -> None:
        """Begins to count for the next update."""
        self._began_s = self._stepped_s = process_s()
        self.steps = self.counted = self._coming = 0

    def report(self, tokens: int, loss: SupportsFloat) -> None:
        self._coming += tokens
        self._loss = loss

    def count_step(self) -> None:
        """Counts a step and updates the pace; a step without `report` counts as one token."""
        tokens, self._coming = self._ranks.total(self._coming or 1), 0
        self.steps += 1
        self.counted += tokens
        self._full_step_tokens = max(self._full_step_tokens, tokens)
        now_s = process_s()
        token_s, self._stepped_s = (now_s - self._stepped_s) / tokens, now_s
        before_s = token_s if self._token_s is None else self._token_s
        self._token_s = (1 - _LATEST) * before_s + _LATEST * token_s

    def skip_wait(self) -> None:
        """Keeps the time since the last step out of the pace."""
        self._stepped_s = process_s()

    def left_s(self) -> float:
        """Seconds until the update is due. A round that is counted in steps lasts as long as they usually take."""
        usual_s = self._training.round_steps * self._full_step_tokens * (self._token_s or 0.0)
        return max(0.0, (usual_s if self._planned_s is None else self._planned_s) - (process_s() - self._based_s))

    def tokens_left(self) -> int | None:
        if self._planned_s is None or not self._token_s or self._training.round_seconds:
            return None
        return self._ranks.broadcast(int(self.left_s() / self._token_s))

    def is_due(self, least_tokens: int | None) -> bool:
        """`least_tokens` are those of the smallest step that the loop can make, if it can shorten its last one."""
        if self._planned_s is None:
            return self.steps >= self._training.round_steps
        elapsed_s, step_s = process_s() - self._based_s, self._shortest_step_s(least_tokens)
        return not self._ranks.broadcast(another_fits(elapsed_s=elapsed_s, step_s=step_s, planned_s=self._planned_s))

    def progress(self, round_number: int) -> Progress | None:
        """A report for the node, if it is time for one."""
        if not self._ranks.is_first or process_s() - self._reported_s < _REPORT_EVERY_S:
            return None
        self._reported_s = process_s()
        tokens, per_s = self._throughput()
        return Progress(round_number, self.steps, self._shown_loss(), tokens, per_s)

    def update_made(self, round_number: int, least_tokens: int | None, receipt: Receipt | None) -> UpdateMade:
        (tokens, per_s), step_s = self._throughput(), self._shortest_step_s(least_tokens)
        return UpdateMade(round_number, tokens, self._shown_loss(), self.steps, per_s, step_s=step_s, receipt=receipt)

    def _throughput(self) -> tuple[int, float]:
        tokens = self.counted + self._coming
        return tokens, tokens / max(process_s() - self._began_s, 1e-6)

    def _shortest_step_s(self, least_tokens: int | None) -> float:
        # Rounds of fixed seconds cut no batch: a step that does not fit counts in the next round.
        least = None if self._training.round_seconds else least_tokens
        return (least or self._full_step_tokens) * (self._token_s or 0.0)

    def _shown_loss(self) -> float | None:
        """The last loss that was reported; None if there is none, or it is no finite number."""
        loss = None if self._loss is None else float(self._loss)
        return None if loss is None or not math.isfinite(loss) else loss


@dataclass
class RunTokenEstimate:
    """Estimates the tokens that all peers have trained on, between two commit records.

    One round may hold a large part of a short run's tokens. A learning rate that changed only with the records would
    then stay high past the end of the schedule.
    """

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
