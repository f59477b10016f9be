"""Describes this peer as others meet it: its identity and passport, its connections, and its data-policy gate."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field

from swarm import events
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.clock import WallClock, monotonic_s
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
"""How long a passport lasts that a volunteer signs for itself."""
SHORT_CALL_S = 3.0
"""The time limit for one small request to one peer."""


class OwnPassport:
    """The passport that this peer shows. A volunteer signs itself a new one halfway through the old one's lifetime.

    The passport is renewed when it is read rather than by a timer, so that the first message after a long sleep carries
    a valid one. Renewal disturbs nothing: other peers check a passport only when a stream opens, and the records credit
    a peer's past rounds to its key.
    """

    def __init__(
        self, signed: SignedPassport, identity: Identity, rules: Callable[[], Rules], wall_clock: WallClock
    ) -> None:
        """Start with the passport `signed`. The callable `rules` returns the rules in force."""
        self._signed = signed
        self._encoded = passports.encode(signed)
        self._identity = identity
        self._rules = rules
        self._wall_clock = wall_clock

    @property
    def is_volunteer(self) -> bool:
        """Whether this peer has signed its own passport."""
        return self._signed.signer == self._identity.peer_id

    def signed(self) -> SignedPassport:
        """Return the current passport."""
        self._renew_if_due()
        return self._signed

    def encoded(self) -> bytes:
        """Return the current passport as it is sent."""
        self._renew_if_due()
        return self._encoded

    def replace(self, signed: SignedPassport) -> None:
        """Show another passport from now on."""
        self._signed = signed
        self._encoded = passports.encode(signed)

    def _renew_if_due(self) -> None:
        payload = self._signed.payload
        now_s = self._wall_clock()
        if not self.is_volunteer or now_s < (payload.not_before + payload.expires) / 2:
            return

        # A passport is not renewed if it has been withdrawn, or if the charter has changed its region.
        rules = self._rules()
        if isinstance(rules.admit(self._signed, payload.peer_id, payload.not_before), Admitted):
            renewed = passports.volunteer(
                self._identity, rules.charter, payload.jurisdiction, now_s + VOLUNTEER_S, now_s, run=rules.run_id
            )
            self.replace(renewed)


@dataclass
class LocalPeer:
    """This peer's identity, role and means of communication. It knows nothing about the chain or the open round."""

    identity: Identity
    passport: OwnPassport
    caller: Caller
    link: AuditedTransport
    gate: Gate
    sink: events.Sink
    wall_clock: WallClock
    announced: Callable[[], Mapping[PeerId, wire.Announcement]]
    """Returns the newest verified announcement of each peer, including this one."""
    is_view_sampled: Callable[[], bool]
    """Returns whether `announced` is only a sample of a large swarm."""
    is_dialable: bool
    seeds: tuple[PeerId, ...] = ()
    """The peers through which this one joined. They are also sent new amendments, to pass on to later newcomers."""
    is_part_time: bool = False
    is_auxiliary: bool = False
    is_idle: bool = False
    """Whether rounds must not count on this peer's trainer, as with a gateway between one job's end and the next job's
    first update."""
    is_resting: bool = False
    """Whether the run has trained on its planned tokens, and this peer therefore makes no steps."""
    trainer_returned_s: float | None = None
    """When an idle trainer came back, or None if it has not, or has delivered an update since. Because it began late,
    it contributes whatever steps it has when a leader calls it."""
    _warned: set[str] = field(default_factory=set[str])
    """The warnings shown in this round, which later attempts need not repeat."""
    _background: set[asyncio.Task[None]] = field(default_factory=set[asyncio.Task[None]])

    @property
    def makes_steps(self) -> bool:
        """Whether this peer trains. One that does not joins as soon as it is called, and so never delays a round."""
        return not (self.is_auxiliary or self.is_idle or self.is_resting)

    @property
    def me(self) -> PeerId:
        return self.identity.peer_id

    def set_dialable(self, *, is_dialable: bool) -> None:
        """Note whether other peers can connect to this one."""
        self.is_dialable = is_dialable

    def become_auxiliary(self) -> None:
        """Take part without a trainer from now on."""
        self.is_auxiliary = True

    def set_resting(self, *, is_resting: bool) -> None:
        """Note whether this peer rests."""
        self.is_resting = is_resting

    def note_trainer_idle(self, *, is_idle: bool) -> bool:
        """Note that the trainer has stopped or come back. Return whether this has made the peer idle.

        A peer whose trainer has come back still counts as idle until `end_idleness`.
        """
        was_idle = self.is_idle
        self.trainer_returned_s = monotonic_s() if was_idle and not is_idle else None
        if is_idle:
            self.is_idle = True
        return is_idle and not was_idle

    def end_idleness(self) -> None:
        """Let rounds count on the trainer again, because it has made an update since it came back."""
        self.trainer_returned_s = None
        self.is_idle = False

    def note(self, text: str) -> None:
        """Show a message to the user."""
        self.sink(events.Note(text=text))

    def warn(self, text: str) -> None:
        """Show a warning, at most once per round."""
        if text not in self._warned:
            self._warned.add(text)
            self.sink(events.Note(text=text, is_warning=True))

    def forget_warnings(self) -> None:
        """Allow every warning to be shown again."""
        self._warned.clear()

    def seal(self, statement: wire.Frame) -> wire.Sealed:
        """Sign a statement with this peer's key."""
        return wire.seal(self.identity, statement)

    async def push(self, peers: Iterable[PeerId], request: wire.Frame, permit: Permit | None = None) -> None:
        """Send a request that needs no answer to all `peers` at once, skipping those that cannot be reached."""
        await asyncio.gather(*(self._push_to(peer, request, permit) for peer in peers))

    async def _push_to(self, peer: PeerId, request: wire.Frame, permit: Permit | None) -> None:
        try:
            stream = await self.caller.open(peer, request, SHORT_CALL_S, permit)
        except StreamLostError:
            return

        # No answer comes. This only waits for the other end to close the stream, which it does once it has read.
        with closing(stream), suppress(StreamLostError, ProtocolError, TimeoutError):
            async with asyncio.timeout(SHORT_CALL_S):
                await stream.receive(wire.Missing, wire.MAX_REQUEST_BYTES)

    def in_background(self, work: Coroutine[None, None, None]) -> None:
        """Run work that nobody awaits, until it ends or `close` cancels it."""
        spawn(self._background, work)

    def close(self) -> None:
        """Cancel all background work."""
        for task in self._background:
            task.cancel()
