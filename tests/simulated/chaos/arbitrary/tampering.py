"""The layer between the faulty peers' nodes and the network, which treats each frame as the current mood says.

It also signs every proposal that passes through it if the mood says so, and counts what it really does.
"""

import asyncio
import random
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from benchmarks.memory_network import StreamEnd
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.attempts.followers import HEARTBEAT_S
from tests.simulated.chaos.arbitrary.moods import Action, Lie, Mood, Rule
from tests.simulated.chaos.arbitrary.mutations import Mutator, decode_any
from tests.simulated.swarm_helpers import frame_kind

_DELAYS_S = (0.05, 0.3, 0.9, 2.5, 6.0)
_REMEMBERED = 16
_LEARNT_SHARE = 0.25
"""The share of the frames whose fields are remembered. Walking all of them would take as long as the protocol."""
_CERTIFICATES = {"Committed", "PushRecord", "RecordIs"}
_SIGNATURES = {"CastEndorsement", "CastVote"}


@dataclass
class Tamperer:
    """What all streams of the faulty peers share."""

    mood: Mood
    mutator: Mutator
    keys: Mapping[PeerId, Identity]
    rng: random.Random
    notify: Callable[[str], None]
    errors: list[BaseException]
    """Receives the errors of the layer itself, which would otherwise pass for a faulty node's crash."""
    deeds: Counter[str] = field(default_factory=Counter[str])
    old_frames: defaultdict[str, deque[bytes]] = field(
        default_factory=lambda: defaultdict(lambda: deque(maxlen=_REMEMBERED))
    )
    """The last frames of each kind that any faulty peer has sent or received."""
    _tasks: set[asyncio.Task[None]] = field(default_factory=set[asyncio.Task[None]])

    def count(self, deed: str, details: str) -> None:
        self.deeds[deed] += 1
        self.notify(f"{deed}: {details}")

    def remember(self, kind: str, data: bytes) -> None:
        is_first = not self.old_frames[kind]
        self.old_frames[kind].append(data)
        if is_first or self.rng.random() < _LEARNT_SHARE:
            frame = decode_any(data)
            if frame is not None:
                self.mutator.learn(frame)

    def altered(self, original: Any, seed: float | None) -> Any:
        """Return a frame or statement with one or two alterations, which may happen to change nothing."""
        rng = self.mood.generator(seed)
        try:
            altered = self.mutator.alter(original, rng)
            return self.mutator.alter(altered, rng) if rng.random() < 0.2 else altered
        except ProtocolError:
            return original  # a value with a broken roster cannot even be built
        except Exception as error:
            self.errors.append(error)
            raise

    def in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, StreamLostError):
            self.errors.append(error)

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()


class TamperedStream:
    """A faulty peer's end of a stream, as its node sees it."""

    def __init__(self, raw: StreamEnd, tamperer: Tamperer, *, is_opener: bool) -> None:
        self._raw = raw
        self._tamperer = tamperer
        self._is_opener = is_opener
        self.remote = raw.remote
        self.find_host = raw.find_host
        self.limit_rate = raw.limit_rate
        self._request = ""
        """The kind of the request that has begun this stream."""
        self._received = deque[bytes]()
        self._is_stalled = False
        self._has_signed = False
        """Whether this layer has answered a proposal in the node's place."""

    async def send(self, frame: bytes) -> None:
        if self._is_stalled:
            return
        kind = frame_kind(frame)
        if self._has_signed and kind in _SIGNATURES:
            return
        if kind in _CERTIFICATES and Lie.WITHHOLD_CERTIFICATES in self._tamperer.mood.lies:
            self._tamperer.count("certificates withheld", f"{kind} to {self.remote[-4:]}")
            return
        for data in await self._treat(frame, kind, "sent"):
            await self._raw.send(data)

    async def receive(self, max_bytes: int) -> bytes:
        while not self._received:
            data = await self._raw.receive(max_bytes)
            kind = frame_kind(data)
            if kind == "Propose" and Lie.SIGN_EVERYTHING in self._tamperer.mood.lies:
                await self._sign_blindly(data)
            self._received += await self._treat(data, kind, "received")
        return self._received.popleft()

    def close(self) -> None:
        if not self._is_stalled:
            self._raw.close()

    async def linger(self) -> None:
        """Wait until the other end gives up on this stream, if it is stalled."""
        with suppress(StreamLostError):
            while self._is_stalled:
                await self._raw.receive(wire.MAX_CONTROL_BYTES)

    async def _treat(self, data: bytes, kind: str, direction: str) -> list[bytes]:
        """Return the frames that take the place of one frame."""
        tamperer = self._tamperer
        if not self._request and kind != "Hello":
            self._request = kind
        tamperer.remember(kind, data)
        if self._is_stalled:
            return [data]
        rule = tamperer.mood.rule_for((direction, self._request, kind), self.remote)
        if rule is None:
            return [data]

        frames = await self._apply(rule, data, kind)
        if frames != [data] or rule.action is Action.DELAY:
            details = describe_change(data, frames[0]) if rule.action is Action.ALTER else kind
            tamperer.count(f"{direction} frames {rule.action}", f"{self._raw.local[-4:]}|{self.remote[-4:]} {details}")
        return frames

    async def _apply(self, rule: Rule, data: bytes, kind: str) -> list[bytes]:
        tamperer = self._tamperer
        match rule.action:
            case Action.DELAY:
                await asyncio.sleep(tamperer.mood.generator(rule.seed).choice(_DELAYS_S))
                return [data]
            case Action.DUPLICATE:
                return [data, data]
            case Action.REPLAY:
                return [tamperer.rng.choice(tamperer.old_frames[kind])]
            case Action.ALTER:
                frame = decode_any(data)
                altered = tamperer.altered(frame, rule.seed) if frame is not None else None
                return [data] if altered == frame else [wire.encode(altered)]
            case Action.CUT:
                self._raw.close()
            case Action.STALL:
                self._is_stalled = True
                if self._request == "JoinRound" and not self._is_opener:
                    tamperer.in_background(self._keep_follower_waiting())
            case Action.DROP:
                pass
        return []

    async def _keep_follower_waiting(self) -> None:
        while True:
            await self._raw.send(wire.encode(wire.Waiting(1, 1)))
            await asyncio.sleep(HEARTBEAT_S)

    async def _sign_blindly(self, data: bytes) -> None:
        """Endorse a proposal and vote for it at once, whatever it is and whatever this peer has signed before."""
        propose = decode_any(data)
        proposal = decode_any(propose.proposal.payload) if isinstance(propose, wire.Propose) else None
        if not isinstance(proposal, wire.Proposal):
            return
        key = self._tamperer.keys[self._raw.local]
        subject = (proposal.run_id, proposal.round, proposal.ballot, proposal.value_digest)
        self._has_signed = True
        self._tamperer.count("proposals signed unchecked", f"round {proposal.round}, attempt {proposal.ballot.attempt}")
        endorsement = wire.CastEndorsement(wire.seal(key, wire.Endorsement(*subject)))
        vote = wire.CastVote(wire.seal(key, wire.Vote(*subject)))
        for frame in (endorsement, vote):
            for treated in await self._treat(wire.encode(frame), type(frame).__name__, "sent"):
                await self._raw.send(treated)


def describe_change(old: Any, new: Any) -> str:
    """Describe the first difference between two frames, or between any of their parts, for the log."""
    if isinstance(old, bytes) and isinstance(new, bytes):
        old = decode_any(old) or old.hex()
        new = decode_any(new) or new.hex()
    if isinstance(old, tuple) and isinstance(new, tuple):
        if len(old) != len(new):
            return f": {len(old)} -> {len(new)} items"
        pairs = [("[]", *pair) for pair in zip(old, new, strict=True)]
    elif type(old) is type(new) and hasattr(old, "__struct_fields__"):
        pairs = [
            (f" {type(old).__name__}.{key}", getattr(old, key), getattr(new, key)) for key in old.__struct_fields__
        ]
    elif isinstance(old, memoryview):
        return ": other bytes"
    else:
        return f": {old!s:.40} -> {new!s:.40}"
    return next((name + describe_change(before, after) for name, before, after in pairs if before != after), "")
