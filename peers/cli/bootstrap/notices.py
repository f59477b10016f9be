"""Decides which notices a bootstrap server sends to the founder's `--hook`, a command or a URL (`hook.py`).

It reports alarms, pauses of the run, the coming decay of the learning rate, the charter's expiry, a server's
move, and the finish. The hook of `tapestry join` gets those that follow from a peer's events.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from peers.running.messages import describe_event
from peers.terminal.figures import format_duration
from swarm import events
from swarm.charter.manifest import DECAY_SHARE, RateDecay
from swarm.clock import monotonic_s
from swarm.net.tasks import first_of
from swarm.node.engine import Engine
from swarm.storage.tokens import TokensOnRecord
from swarm.telemetry import waiting, warnings
from swarm.text.escaping import printable

_POLL_S = 10.0
_REPEAT_ALARM_AFTER_S = 3600.0
# A run counts as paused when its model has not changed for this many rounds' time, and at least this many seconds.
_PAUSED_ROUNDS = 3
_MIN_PAUSE_S = 600.0
# The decay is announced this long in advance, or after this share of the way to it, whichever comes first.
_DECAY_NOTICE_S = 86_400.0
_DECAY_NOTICE_SHARE = 0.9
_MIN_MEASURED_PROGRESS = 0.01
_EXPIRY_NOTICE_SHARES = (0.15, 0.02)
"""The expiry is announced when each of these shares of the charter's lifetime is left."""

Kind = Literal["started", "alarm", "recovered", "paused", "resumed", "decay", "resting", "expiry", "moved", "finished"]


@dataclass(frozen=True)
class Notice:
    """A message for the founder. A URL receives it as JSON."""

    run: str
    kind: Kind
    text: str
    """A whole message with the run's name, since chat services show only this field."""


class Notices:
    """Turns a server's events and progress into notices. Feed `on_event`, and run `watch` beside the rounds."""

    def __init__(self, run_name: str, send: Callable[[Notice], None]) -> None:
        self.run_name = run_name
        self._send = send
        self._last_alarm_s: dict[object, float] = {}
        self._absence: list[str] = []
        """The lines on absent members, which explain a pause."""
        self._is_resting = False

    def on_event(self, event: events.AnyEvent) -> None:
        """Send a notice if the event is an alarm, a recovery, a server's move or the run's end."""
        if isinstance(event, events.MembersAwaited):
            self._absence = waiting.describe_absence(event)
        if isinstance(event, events.RestBegan | events.RestEnded):
            self._is_resting = isinstance(event, events.RestBegan)
            if self._is_resting:
                self._notify("resting", f"{warnings.RUN_RESTS}. {warnings.HOW_TO_END_REST}")
        lines = describe_event(event)
        text = ". ".join(line for line, _ in lines)
        if isinstance(event, events.FinalLoss | events.RunEnded):
            self._notify("finished", text)
            return
        if isinstance(event, events.ServerMoved):
            self._notify("moved", text)
            return
        if isinstance(event, events.LossRecovered | events.HaltEnded):
            self._last_alarm_s.clear()
            self._notify("recovered", text)
            return

        # An alarm is a warning that holds the node up, or any event that a screen would show in red.
        is_held_up = isinstance(event, events.Note) and event.is_warning and event.holds_up
        is_alarm = is_held_up or any("red" in style for _, style in lines)
        # A broken peer may cause the same alarm in every round, so each subject is repeated only rarely.
        subject = _subject_of(event)
        if is_alarm and monotonic_s() - self._last_alarm_s.get(subject, -math.inf) >= _REPEAT_ALARM_AFTER_S:
            self._last_alarm_s[subject] = monotonic_s()
            self._notify("alarm", text)

    async def watch(self, engine: Engine) -> None:
        """Report the server's start, and then pauses, the coming decay and the coming expiry, until cancelled."""
        self._notify("started", f"the server has started at round {engine.head.round}")
        await first_of(self._watch_pauses(engine), self._watch_decay(engine), self._watch_expiry(engine))

    async def _watch_pauses(self, engine: Engine) -> None:
        digest = engine.head.state_digest
        changed_at_s = monotonic_s()
        last_interval_s = 0.0
        is_paused = False
        while True:
            await asyncio.sleep(_POLL_S)
            head = engine.head
            unchanged_s = monotonic_s() - changed_at_s
            if head.state_digest != digest:
                if is_paused:
                    text = f"the run continues at round {head.round}, after {format_duration(unchanged_s)}"
                    self._notify("resumed", text)
                digest = head.state_digest
                changed_at_s = monotonic_s()
                last_interval_s = unchanged_s
                is_paused = False
                continue

            round_s = head.rules.charter.training.longest_round_s or last_interval_s
            is_overdue = unchanged_s >= max(_MIN_PAUSE_S, _PAUSED_ROUNDS * round_s)
            is_under_way = 0 < head.round < (head.rules.last_round or math.inf) and not self._is_resting
            if is_overdue and is_under_way and not is_paused:
                is_paused = True
                self._notify("paused", ". ".join([_describe_pause(engine, unchanged_s), *self._absence[:1]]))

    async def _watch_decay(self, engine: Engine) -> None:
        """Report once when the learning rate's decay is near and once when it has begun, for each plan of the decay."""
        token_count = TokensOnRecord(engine.run_info.genesis.charter, engine.load_record)
        # For each plan, the time at which it was first seen, and the progress towards its decay at that time.
        first_seen: dict[RateDecay, tuple[float, float]] = {}
        reported: set[tuple[RateDecay, bool]] = set()
        while True:
            round_number = engine.head.round
            decay = engine.head.rules.charter.lr_decay
            tokens = await asyncio.to_thread(token_count.at, round_number, engine.head.record_digest)
            progress = _progress_to_decay(decay, round_number, tokens)
            has_begun = progress >= 1

            # The pace since this plan was first seen predicts the rest, once there is enough progress to measure it.
            first_seen_s, first_progress = first_seen.setdefault(decay, (monotonic_s(), progress))
            left_s = math.inf
            if progress > first_progress + _MIN_MEASURED_PROGRESS:
                left_s = (1 - progress) * (monotonic_s() - first_seen_s) / (progress - first_progress)

            is_near = progress >= _DECAY_NOTICE_SHARE or left_s <= _DECAY_NOTICE_S
            if is_near and (decay, has_begun) not in reported and not _is_finishing(engine):
                reported.add((decay, has_begun))
                when = "has begun" if has_begun else _describe_distance(left_s)
                text = f"the learning rate's decay {when}: round {round_number} has {tokens:,} tokens"
                if decay.tokens:
                    text += f" of {decay.tokens:,} planned. `tapestry run set --tokens N` plans more"
                self._notify("decay", text)
            await asyncio.sleep(_POLL_S)

    async def _watch_expiry(self, engine: Engine) -> None:
        """Report the coming expiry, because a swarm that is slower than planned would stop before its decay is over."""
        reported: set[tuple[int, int]] = set()
        while True:
            run = engine.head.rules.charter.run
            lifetime_s = run.expires - run.created
            left_s = run.expires - engine.membership.wall_clock()
            # The number of thresholds that have been passed. Each is reported once for each expiry date.
            stage = len([share for share in _EXPIRY_NOTICE_SHARES if 0 < left_s <= share * lifetime_s])
            if stage and (run.expires, stage) not in reported and not _is_finishing(engine):
                reported.add((run.expires, stage))
                remedy = "`tapestry run set --days N` adds days, and `tapestry run finish` ends the run with a decay"
                text = f"the charter expires in {format_duration(left_s)}, and training stops then. {remedy}"
                self._notify("expiry", text)
            await asyncio.sleep(_POLL_S)

    def _notify(self, kind: Kind, text: str) -> None:
        self._send(Notice(self.run_name, kind, printable(f"run {self.run_name}: {text}")))


def _subject_of(event: events.AnyEvent) -> object:
    match event:
        case events.AuditVerdict():
            return event.peer
        case events.MemberScoreWorsened():
            return event.member
        case _:
            return type(event)


def _is_finishing(engine: Engine) -> bool:
    """Return whether the final rounds that `tapestry run finish` has set are under way."""
    return engine.head.rules.last_round > 0 and not engine.head.position.is_finish_postponed


def _describe_pause(engine: Engine, unchanged_s: float) -> str:
    online = engine.announced()
    trainers = sum(entry.phase in ("training", "ready") for entry in online.values())
    voting_peers = engine.head.voter_set.peers
    voters = f"{len(voting_peers & online.keys())} of {len(voting_peers)}"
    text = f"the model has not changed for {format_duration(unchanged_s)}, at round {engine.head.round}"
    return f"{text}. Trainers online: {trainers}. Voters online: {voters}"


def _describe_distance(left_s: float) -> str:
    return "is near" if math.isinf(left_s) else f"is about {format_duration(left_s)} away"


def _progress_to_decay(decay: RateDecay, round_number: int, tokens: int) -> float:
    """Return the share of the way to the decay's beginning, by tokens or by rounds, whichever is further."""
    by_tokens = tokens / ((1 - DECAY_SHARE) * decay.tokens) if decay.tokens else 0.0
    by_rounds = round_number / decay.from_round if decay.from_round else 0.0
    return max(by_tokens, by_rounds)
