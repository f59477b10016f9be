"""Decides what a server tells the founder's hook: alarms, pauses, the coming decay or expiry, and the finish."""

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
from swarm.text.escaping import printable

_LOOK_EVERY_S = 10.0
_PAUSED_ROUNDS, _MIN_PAUSE_S = 3, 600.0
_REPEAT_AFTER_S = 3600.0
_DECAY_NOTICE_S, _DECAY_NOTICE_SHARE = 86_400.0, 0.9
_EXPIRY_NOTICE_SHARES = (0.15, 0.02)
"""Of the charter's lifetime."""
Kind = Literal["started", "alarm", "recovered", "paused", "resumed", "decay", "expiry", "finished"]


@dataclass(frozen=True)
class Notice:
    run: str
    kind: Kind
    text: str
    """A whole message with the run's name, since chat services show only this field."""


class Notices:
    """Give `see` every event of the node, and run `watch` beside its rounds."""

    def __init__(self, run_name: str, tell: Callable[[Notice], None]) -> None:
        self._name, self._send = run_name, tell
        self._told_s: dict[object, float] = {}

    def see(self, event: events.AnyEvent) -> None:
        lines = describe_event(event)
        text = ". ".join(line for line, _ in lines)
        is_held_up = isinstance(event, events.Note) and event.is_warning and event.holds_up
        # A broken peer may cause the same alarm in every round.
        subject = event.peer if isinstance(event, events.AuditVerdict) else type(event)
        is_new = monotonic_s() - self._told_s.get(subject, -math.inf) >= _REPEAT_AFTER_S
        if isinstance(event, events.FinalLoss | events.RunEnded):
            self._tell("finished", text)
        elif isinstance(event, events.LossRecovered):
            self._told_s.clear()
            self._tell("recovered", text)
        elif is_new and (is_held_up or any("red" in style for _, style in lines)):
            self._told_s[subject] = monotonic_s()
            self._tell("alarm", text)

    async def watch(self, engine: Engine) -> None:
        self._tell("started", f"the server has started at round {engine.head.round}")
        await first_of(self._watch_pauses(engine), self._watch_decay(engine), self._watch_expiry(engine))

    async def _watch_pauses(self, engine: Engine) -> None:
        digest, changed_s, last_s, is_paused = engine.head.state_digest, monotonic_s(), 0.0, False
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            head, still_s = engine.head, monotonic_s() - changed_s
            limit_s = max(_MIN_PAUSE_S, _PAUSED_ROUNDS * (head.rules.charter.training.round_seconds or last_s))
            if head.state_digest != digest:
                if is_paused:
                    self._tell("resumed", f"the run goes on at round {head.round}, after {format_duration(still_s)}")
                digest, changed_s, last_s, is_paused = head.state_digest, monotonic_s(), still_s, False
            elif still_s >= limit_s and not is_paused and 0 < head.round < (head.rules.last_round or math.inf):
                is_paused, online = True, engine.announced()
                trainers = sum(entry.phase in ("training", "ready") for entry in online.values())
                voters = f"{len(head.voter_set.peers & online.keys())} of {len(head.voter_set.peers)}"
                text = f"the model has not changed for {format_duration(still_s)}, at round {head.round}"
                self._tell("paused", f"{text}. Trainers online: {trainers}. Voters online: {voters}")

    async def _watch_decay(self, engine: Engine) -> None:
        count = TokensOnRecord(engine.run_info.genesis.charter, engine.load_record)
        began: dict[RateDecay, tuple[float, float]] = {}
        told: set[tuple[RateDecay, bool]] = set()
        while True:
            number, decay = engine.head.round, engine.head.rules.charter.lr_decay
            tokens = await asyncio.to_thread(count.at, number, engine.head.record_digest)
            # The share of the way to the decay. The pace since this plan was first seen predicts the rest.
            way = max(tokens / ((1 - DECAY_SHARE) * decay.tokens or math.inf), number / (decay.from_round or math.inf))
            began_s, first = began.setdefault(decay, (monotonic_s(), way))
            left_s = (1 - way) * (monotonic_s() - began_s) / (way - first) if way > first + 0.01 else math.inf
            is_near = way >= _DECAY_NOTICE_SHARE or left_s <= _DECAY_NOTICE_S
            if is_near and (decay, way >= 1) not in told and not engine.head.rules.last_round:
                told.add((decay, way >= 1))
                when = (
                    "has begun"
                    if way >= 1
                    else "is near"
                    if math.isinf(left_s)
                    else f"is about {format_duration(left_s)} away"
                )
                more = f" of {decay.tokens:,} planned. `tapestry run set --tokens N` plans more" if decay.tokens else ""
                self._tell("decay", f"the learning rate's decay {when}: round {number} has {tokens:,} tokens{more}")
            await asyncio.sleep(_LOOK_EVERY_S)

    async def _watch_expiry(self, engine: Engine) -> None:
        """A swarm that is slower than planned would otherwise stop before its decay is over."""
        told: set[tuple[int, int]] = set()
        while True:
            run = engine.head.rules.charter.run
            left_s = run.expires - engine.membership.wall_clock()
            stage = sum(0 < left_s <= share * (run.expires - run.created) for share in _EXPIRY_NOTICE_SHARES)
            if stage and (run.expires, stage) not in told and not engine.head.rules.last_round:
                told.add((run.expires, stage))
                remedy = "`tapestry run set --days N` adds days, and `tapestry run finish` ends the run with a decay"
                self._tell(
                    "expiry", f"the charter expires in {format_duration(left_s)}, and training stops then. {remedy}"
                )
            await asyncio.sleep(_LOOK_EVERY_S)

    def _tell(self, kind: Kind, text: str) -> None:
        self._send(Notice(self._name, kind, printable(f"run {self._name}: {text}")))
