"""This peer as other peers meet it: its identity, its connections, and the gate that its frames pass."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field

from swarm import events
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.tasks import spawn
from swarm.net.transport import StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Permit

VOLUNTEER_S = 30 * 86_400
SHORT_CALL_S = 3.0
"""Limit for one small question to one peer."""


class OwnPassport:
    """The passport that a peer shows. A volunteer signs a new one when half of the old one's time has passed.

    It is renewed when it is read, not by a timer. So the first frame after a long sleep carries a valid one. Other
    peers check a passport when a stream opens, and open streams go on. Service on record belongs to the key.
    """

    def __init__(
        self, signed: SignedPassport, identity: Identity, rules: Callable[[], Rules], wall_clock: WallClock
    ) -> None:
        """`rules` returns the rules in force."""
        self._signed = signed
        self._encoded = passports.encode(signed)
        self._identity = identity
        self._rules = rules
        self._wall_clock = wall_clock

    @property
    def is_volunteer(self) -> bool:
        return self._signed.signer == self._identity.peer_id

    def signed(self) -> SignedPassport:
        self._renew()
        return self._signed

    def encoded(self) -> bytes:
        self._renew()
        return self._encoded

    def _renew(self) -> None:
        payload, now_s = self._signed.payload, self._wall_clock()
        if not self.is_volunteer or now_s < (payload.not_before + payload.expires) / 2:
            return
        rules = self._rules()
        # A withdrawn passport has no successor, and neither has one whose region the charter has changed.
        if isinstance(rules.admit(self._signed, payload.peer_id, payload.not_before), Admitted):
            self._signed = passports.volunteer(
                self._identity, rules.charter, payload.jurisdiction, now_s + VOLUNTEER_S, now_s, run=rules.run_id
            )
            self._encoded = passports.encode(self._signed)


@dataclass
class LocalPeer:
    """It knows nothing about the chain or the open round."""

    identity: Identity
    passport: OwnPassport
    caller: Caller
    link: AuditedTransport
    gate: Gate
    sink: events.Sink
    wall_clock: WallClock
    announced: Callable[[], Mapping[PeerId, wire.Announcement]]
    """The freshest verified announcement of each peer, including this one."""
    is_dialable: bool
    seeds: tuple[PeerId, ...] = ()
    """Peers through which this one joined. It sends new rules to them as well, for newcomers that join there later."""
    is_part_time: bool = False
    is_auxiliary: bool = False
    is_idle: bool = False
    """Whether no round may count on its trainer, like a gateway from its job's end to the next job's first update."""
    back_s: float | None = None
    """Since when an idle trainer is back. It began late, so it gives the steps that it has when it is called."""
    warned: set[str] = field(default_factory=set[str])
    """Warnings that later attempts of a round need not repeat."""
    _background: set[asyncio.Task[None]] = field(default_factory=set[asyncio.Task[None]])

    @property
    def makes_steps(self) -> bool:
        """If not, it joins as soon as it is called, and so keeps its seat without holding a round up."""
        return not (self.is_auxiliary or self.is_idle)

    @property
    def me(self) -> PeerId:
        return self.identity.peer_id

    def note(self, text: str) -> None:
        self.sink(events.Note(text=text))

    def warn(self, text: str) -> None:
        """Shows a warning, once in a round."""
        if text not in self.warned:
            self.warned.add(text)
            self.sink(events.Note(text=text, is_warning=True))

    def seal(self, statement: wire.Frame) -> wire.Sealed:
        return wire.seal(self.identity, statement)

    async def push(self, peers: Iterable[PeerId], request: wire.Frame, permit: Permit | None = None) -> None:
        """Sends a request that needs no answer to all `peers` at once. Peers that cannot be reached are passed over."""
        await asyncio.gather(*(self._push_to(peer, request, permit) for peer in peers))

    async def _push_to(self, peer: PeerId, request: wire.Frame, permit: Permit | None) -> None:
        try:
            stream = await self.caller.open(peer, request, SHORT_CALL_S, permit)
        except StreamLostError:
            return
        with closing(stream), suppress(StreamLostError, ProtocolError, TimeoutError):
            async with asyncio.timeout(SHORT_CALL_S):
                await stream.receive(wire.Missing, wire.MAX_REQUEST_BYTES)  # the other end just closes once it has read

    def in_background(self, work: Coroutine[None, None, None]) -> None:
        """Runs work that no caller waits for; `close` ends it."""
        spawn(self._background, work)

    def close(self) -> None:
        for task in self._background:
            task.cancel()
