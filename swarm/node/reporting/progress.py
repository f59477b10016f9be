"""Reports how far a run has got and how long the rest will take, for the peer's screen, `status` and `pause`.

The report only reads the node's state, in a task of its own, so that no round ever waits for it.
"""

import asyncio
import math
from collections import deque
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Literal, NamedTuple

from msgspec.structs import replace

from swarm import events
from swarm.chain.token_weights import min_training_members
from swarm.charter import passport as passports
from swarm.charter.rules import SECURE_MEMBERS
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.node.engine import Engine
from swarm.round.timing.attendance import TRAINING_PHASES
from swarm.round.timing.handover import keeps_vote
from swarm.storage.tokens import TokensOnRecord

_CHECK_EVERY_S = 1.0
_REPEAT_EVERY_S = 600.0
"""An unchanged report is repeated, because `tapestry status` reads only the end of the event log."""
_ROUNDS_REMEMBERED = 5


class _Pace(NamedTuple):
    """The length and the tokens of one round."""

    seconds: float
    tokens: float


class ProgressReporter:
    """Emits `RunProgress` whenever it changes, for an engine that has started.

    Args:
        tokens_cache: The file with the cached totals of `TokensOnRecord`, if there is one.
    """

    def __init__(self, engine: Engine, tokens_cache: Path | None = None) -> None:
        assert engine.ctx is not None, "the engine has started"
        self._engine = engine
        self._ctx = engine.ctx
        self._counter = TokensOnRecord(self._ctx.run.genesis.charter, engine.load_record, tokens_cache)
        self._round = self._ctx.head.round
        self._tokens = 0
        self._last_round_tokens = 0
        self._paces: deque[_Pace] = deque(maxlen=_ROUNDS_REMEMBERED)

        # A record without updates does not interrupt the steps, so these describe the wait for one with updates.
        self._began_s = monotonic_s()
        self._began_after_round: int | None = None
        """The round whose commit began the wait, or None if it began otherwise, and so is no whole round."""
        self._due_after_s = 0

    async def keep_reporting(self) -> None:
        """Report until cancelled."""
        ctx = self._ctx
        counted_digest: bytes | None = None
        reported: events.RunProgress | None = None
        reported_s = 0.0
        while True:
            # Count in a thread, because a newcomer's first count reads all records. The head may move meanwhile.
            while counted_digest != ctx.head.record_digest:
                round_number = ctx.head.round
                is_first_count = counted_digest is None
                counted_digest = ctx.head.record_digest
                tokens = await asyncio.to_thread(self._counter.at, round_number, counted_digest)
                if is_first_count:
                    self._tokens = tokens
                    self._last_round_tokens = await asyncio.to_thread(self._counter.of_round, round_number)
                self._follow_head(round_number, tokens)
            if ctx.peer.is_resting:
                self._begin_wait(after_round=None)

            progress = self._measure()
            if progress != reported or monotonic_s() - reported_s >= _REPEAT_EVERY_S:
                reported = progress
                reported_s = monotonic_s()
                ctx.sink(replace(progress, waited_s=round(reported_s - self._began_s, 1)))
            await self._until_next_check(counted_digest)

    async def _until_next_check(self, counted_digest: bytes | None) -> None:
        """Wait for a moment, but less if the head moves, so that even short rounds are timed well."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_CHECK_EVERY_S):
                while self._ctx.head.record_digest == counted_digest:
                    await self._ctx.inbox.changed.wait()

    def _follow_head(self, round_number: int, tokens: int) -> None:
        """Note a new head, and measure the pace if a whole round has led to it."""
        new_rounds = round_number - self._round
        new_tokens = tokens - self._tokens
        self._round = round_number
        self._tokens = tokens
        if new_rounds < 0 or new_tokens < 0:  # The run was rolled back.
            self._begin_wait(after_round=None)
            return
        if not new_rounds:
            return

        last = self._ctx.replica.archive.committed(round_number)
        is_empty = last is not None and last.value.is_empty and not new_tokens
        if is_empty and not self._ctx.head.rules.last_round:  # In a finishing run, every record counts down.
            return
        if new_tokens:
            self._last_round_tokens = new_tokens // new_rounds
        if self._began_after_round is not None:
            self._paces.append(_Pace((monotonic_s() - self._began_s) / new_rounds, new_tokens / new_rounds))
        self._begin_wait(after_round=round_number)

    def _begin_wait(self, after_round: int | None) -> None:
        self._began_s = monotonic_s()
        self._began_after_round = after_round
        self._due_after_s = 0

    def _measure(self) -> events.RunProgress:
        ctx = self._ctx
        rules = ctx.head.rules
        charter = rules.charter
        decay = charter.lr_decay
        trainers = self._trainers()
        round_s = self._expected_round_s()
        progress = events.RunProgress(
            round=self._round,
            tokens=self._tokens,
            planned_tokens=decay.tokens,
            planned_rounds=decay.from_round - 1 + decay.rounds if decay.from_round else 0,
            last_round=rules.last_round,
            rests_after_plan=charter.run.rests_after_plan,
            is_resting=ctx.peer.is_resting,
            trainers=None if self._engine.is_sampled else len(trainers),
            round_s=round_s,
            unextended_round_s=charter.training.round_seconds,
            needed_for=self._needed_for(trainers),
        )
        return replace(progress, remaining_s=self._remaining_s(progress))

    def _expected_round_s(self) -> float:
        """Return how long the open round should take, or 0 if that is unknown."""
        ctx = self._ctx
        if ctx.peer.is_resting or ctx.round == ctx.head.rules.scoring_round:
            return 0.0
        if ctx.run.charter.training.due != "seconds":
            return self._usual_round_s

        left_s = ctx.due.left_s
        due_after_s = round(monotonic_s() - self._began_s + left_s)
        if left_s and abs(due_after_s - self._due_after_s) > 1:  # Rounding alone must not cause a new report.
            self._due_after_s = due_after_s
        return max(self._due_after_s, self._usual_round_s)

    @property
    def _usual_round_s(self) -> float:
        return round(median(pace.seconds for pace in self._paces), 1) if self._paces else 0.0

    def _remaining_s(self, progress: events.RunProgress) -> float | None:
        """Return the time from the beginning of the open round to the end of the plan, if it can be estimated."""
        rounds_left = self._rounds_left(progress)
        round_s = self._usual_round_s or progress.round_s
        if rounds_left is None or not round_s:
            return None
        return round(rounds_left * round_s, 1)

    def _rounds_left(self, progress: events.RunProgress) -> int | None:
        """Return the number of rounds to the earliest planned end, or None if there is none or the pace is unknown."""
        if progress.last_round:
            return max(0, progress.last_round - progress.round)

        estimates: list[int] = []
        if progress.planned_rounds:
            estimates.append(progress.planned_rounds - progress.round)
        round_tokens = median(pace.tokens for pace in self._paces) if self._paces else self._last_round_tokens
        if progress.planned_tokens and round_tokens:
            rounds = math.ceil((progress.planned_tokens - progress.tokens) / round_tokens)
            if progress.rests_after_plan:  # The other fragments still get their turn.
                rounds += self._ctx.run.fragments.count - 1
            estimates.append(rounds)
        return max(0, min(estimates)) if estimates else None

    def _trainers(self) -> set[PeerId]:
        """Return the peers that train now."""
        ctx = self._ctx
        trainers = {peer for peer, entry in ctx.peer.announced().items() if entry.phase in TRAINING_PHASES}
        trainers.discard(ctx.me)  # This peer knows better than its own announcement.
        if ctx.peer.makes_steps:
            trainers.add(ctx.me)
        return trainers

    def _needed_for(self, trainers: set[PeerId]) -> Literal["", "quorum", "secure sums", "training"]:
        """Return what the run would lack if this peer left now, or "" if it would go on."""
        ctx = self._ctx
        if self._engine.is_sampled:  # Such a swarm is too large to depend on one peer.
            return ""
        if ctx.is_voter and not self._can_give_up_vote():
            return "quorum"
        if ctx.me not in trainers:
            return ""

        # A killed peer's announcement lives on for half a minute, but the last roster already lacks that peer.
        others = trainers - {ctx.me}
        if ctx.attendance.last_participants:
            others &= ctx.attendance.last_participants
        announced = ctx.peer.announced()
        members = {passports.decode(announced[peer].passport).payload.member for peer in others}
        if ctx.run.secure is not None and len(members) < SECURE_MEMBERS:
            return "secure sums"
        return "training" if len(members) < min_training_members(ctx.run.charter) else ""

    def _can_give_up_vote(self) -> bool:
        """Return whether the others are a quorum without this peer, or one of them could take its vote over."""
        ctx = self._ctx
        present = ctx.attendance.working() | ctx.voter_set.witnesses
        if ctx.voter_set.has_quorum((present & ctx.voter_set.voters) - {ctx.me}):
            return True
        return ctx.attendance.have_dialable() and not keeps_vote(ctx)
