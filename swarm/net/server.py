"""Admits incoming streams, and keeps the peers that wait for a member's passport.

Each stream begins with a hello and one request, and one that breaks the rules is closed. A stranger without a passport
may ask for the charter, its amendments and the time, try its link, answer an invitation, and ask for a passport.
Strangers and observers may send `Observe`. An observer may also ask a relay for a peer, which then admits the observer
itself. Neither gets anything else. Refused frames are counted and reported; they change nothing.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from swarm import events
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Refused, admit
from swarm.charter.manifest import Charter
from swarm.charter.passport import Passport, SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import WallClock, monotonic_s
from swarm.errors import PassportError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.link_trial import LinkTrials
from swarm.net.transport import Stream, StreamLostError

ASK_EVERY_S = 2.0
FORGET_AFTER_S = 600.0
MAX_WAITING = 1024
"""Beyond this the longest silent peer is forgotten."""
HELLO_LIMIT_S = 10.0
MAX_STREAMS_PER_PEER = 128
"""Open streams that one peer may hold, so that a stranger's flood fills only its own share."""
_TO_A_RELAY = (wire.RelayTo, wire.ForwardTo)

Dispatch = Callable[[AuditedStream, wire.Request, Passport], Awaitable[None]]
JudgePassport = Callable[[SignedPassport, PeerId], Admitted | Refused]
Observe = Callable[[AuditedStream, wire.Observe, bool], Awaitable[None]]
"""Its last argument says whether the observer is admitted."""


class Proposals(Protocol):
    """As `swarm.governance.board.Board`."""

    def answer(self, request: wire.ShareProposals, documents: int) -> wire.ProposalsAre: ...
    def answer_invitee(self, request: wire.AnswerInvitation) -> wire.Signing | wire.Refusal: ...


class WaitingRoom:
    """The waiting peers at one node.

    A waiting peer asks again and again; a member's command leaves the passport where the peer asks. Only a passport
    that the run admits is kept, and only for a peer that is waiting: strangers can store nothing here. A peer and its
    passport are forgotten soon after the peer has stopped asking.
    """

    def __init__(self, judge: JudgePassport) -> None:
        self._judge = judge
        self._seen_s: dict[PeerId, float] = {}
        """When each peer asked last, the latest one at the end."""
        self._passports: dict[PeerId, bytes] = {}

    def ask(self, peer: PeerId) -> wire.PassportIs | wire.Missing:
        """Gives a waiting peer its passport, if that is here."""
        self._forget()
        self._seen_s.pop(peer, None)
        self._seen_s[peer] = monotonic_s()
        found = self._passports.get(peer)
        return wire.Missing() if found is None else wire.PassportIs(found)

    def give(self, data: bytes) -> wire.PassportTaken | wire.Refusal:
        """Takes a passport for a waiting peer, from any sender."""
        self._forget()
        try:
            signed = passports.decode(data)
        except PassportError as error:
            return wire.Refusal("not_admitted", str(error))
        peer = signed.payload.peer_id
        verdict = self._judge(signed, peer)
        if isinstance(verdict, Refused):
            return wire.Refusal("not_admitted", verdict.reason.value)
        if signed.signer == peer or peer not in self._seen_s:  # a volunteer signs its own passport
            return wire.PassportTaken(waits=False)
        self._passports[peer] = data
        return wire.PassportTaken(waits=True)

    def _forget(self) -> None:
        oldest_s = monotonic_s() - FORGET_AFTER_S
        for peer in list(self._seen_s):
            if self._seen_s[peer] > oldest_s and len(self._seen_s) < MAX_WAITING:
                break
            del self._seen_s[peer]
            self._passports.pop(peer, None)


@dataclass(kw_only=True, eq=False)
class Server:
    """Admits streams and hands their requests to `dispatch`, which may raise ProtocolError to refuse."""

    transport: AuditedTransport
    charter: Charter
    run_id: str
    charter_bytes: bytes
    dispatch: Dispatch
    sink: events.Sink
    wall_clock: WallClock
    observe: Observe | None = None
    """Answers observers; without it they are refused."""
    judge: JudgePassport | None = None
    """Admits by the rules in force; without it the founding charter decides."""
    documents: Callable[[], tuple[bytes, ...]] = tuple
    """Gives the known amendments and revocations."""
    proposals: Proposals | None = None

    def __post_init__(self) -> None:
        self._open: Counter[PeerId] = Counter()
        self._trials = LinkTrials()
        self._waiting_room = WaitingRoom(self._verdict)
        self.refused = 0

    async def handle(self, raw: Stream) -> None:
        """Serves one incoming stream to its end."""
        stream = self.transport.audit(raw)
        self._open[raw.remote] += 1
        try:
            if self._open[raw.remote] > MAX_STREAMS_PER_PEER:
                raise ProtocolError(f"more than {MAX_STREAMS_PER_PEER} open streams")
            await self._serve(stream)
        except ProtocolError as error:
            self.refused += 1
            self.sink(events.FrameRefused(peer=raw.remote, reason=str(error)))
        except (StreamLostError, TimeoutError):
            return  # the other end left; code that depends on it notices by itself
        finally:
            stream.close()
            self._open[raw.remote] -= 1
            if not self._open[raw.remote]:
                del self._open[raw.remote]

    async def _serve(self, stream: AuditedStream) -> None:
        try:
            async with asyncio.timeout(HELLO_LIMIT_S):
                hello = await stream.receive(wire.Hello, wire.MAX_HELLO_BYTES)
                passport = self._admit(hello, stream.remote)
                # A stranger's request must be small.
                limit_bytes = wire.MAX_REQUEST_BYTES if isinstance(passport, str) else wire.MAX_CONTROL_BYTES
                request: wire.Request = await stream.receive(wire.Request, limit_bytes)
        except TimeoutError:
            raise ProtocolError(f"no hello and request within {HELLO_LIMIT_S:.0f} s") from None
        if isinstance(request, wire.GetCharter):
            await stream.send(wire.CharterIs(self.charter_bytes))
        elif isinstance(request, wire.GetTime):
            await stream.send(wire.TimeIs(self.wall_clock()))
        elif isinstance(request, wire.GetDocuments):
            await stream.send(wire.DocumentsAre(self.documents()))
        elif isinstance(request, wire.TryLink):
            await self._trials.serve(stream)
        elif isinstance(request, wire.AskPassport):
            await stream.send(self._waiting_room.ask(stream.remote))
        elif isinstance(request, wire.GivePassport):
            await stream.send(self._waiting_room.give(request.passport))
        elif isinstance(request, wire.AnswerInvitation):
            await stream.send(self.proposals.answer_invitee(request) if self.proposals else wire.Signing(()))
        elif isinstance(request, wire.Observe) and self.observe is not None:
            await self.observe(stream, request, isinstance(passport, Passport))
        elif isinstance(passport, Passport) and passport.role == "observer" and not isinstance(request, _TO_A_RELAY):
            await _refuse(stream, "an observer takes no part")
            raise ProtocolError(f"an observer asked for {type(request).__name__}")
        elif isinstance(passport, str):
            await _refuse(stream, passport)
            raise ProtocolError(f"not admitted: {passport}")
        elif isinstance(request, wire.ShareProposals):
            if self.proposals is None or passport.member == OPEN_MEMBER:
                await _refuse(stream, "open proposals are for members")
            else:
                await stream.send(self.proposals.answer(request, len(self.documents())))
        else:
            await self.dispatch(stream, request, passport)

    def _admit(self, hello: wire.Hello, remote: PeerId) -> Passport | str:
        """The passport, or the reason why it is refused."""
        if hello.run_id != self.run_id:
            return "another run"
        try:
            signed = passports.decode(hello.passport)
        except PassportError as error:
            return str(error)
        verdict = self._verdict(signed, remote)
        return verdict.passport if isinstance(verdict, Admitted) else verdict.reason.value

    def _verdict(self, signed: SignedPassport, remote: PeerId) -> Admitted | Refused:
        if self.judge is not None:
            return self.judge(signed, remote)
        return admit(signed, remote, self.charter, self.run_id, self.wall_clock())


async def _refuse(stream: AuditedStream, reason: str) -> None:
    """Sends the reason, unless the stranger is gone already."""
    with suppress(StreamLostError):
        await stream.send(wire.Refusal("not_admitted", reason))
