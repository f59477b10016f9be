"""Decides who may make which request on an incoming stream, and answers the requests that need no passport.

Each stream begins with a `Hello` message and one request. What the caller may request depends on the passport in its
hello, which certifies that the run has admitted it:

- A stranger, who has no valid passport, may ask for the charter, its amendments and the time. It may also measure its
  link, answer an invitation, ask for or deliver a passport, and send `Observe`.
- An observer may additionally fetch the scoreboard, and ask a relay for a peer, which then checks its passport itself.
- A member's recovery key may read the records and deliver documents, which is what replacing a key takes.
- All other requests are for admitted peers, and are passed to the node's `dispatch` function.

A stream that breaks these rules is closed. The violation is counted and reported, and has no other effect.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

from swarm import events
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Refused, admit
from swarm.charter.manifest import Charter
from swarm.charter.passport import Passport, SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import WallClock, monotonic_s
from swarm.errors import PassportError, PluginError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.link_trial import LinkTrials
from swarm.net.slots import Priorities, Priority
from swarm.net.transport import Stream, StreamLostError

ASK_EVERY_S = 2.0
"""How often a peer that waits for a passport asks for it."""
FORGET_AFTER_S = 600.0
MAX_WAITING = 1024
"""The most peers that may wait for a passport. Beyond this, the one that has been silent longest is forgotten."""
HELLO_LIMIT_S = 10.0
MAX_STREAMS_PER_PEER = 128
"""The most open streams of one peer, so that a flood from a stranger uses up only that stranger's share."""
_RELAY_REQUESTS = (wire.RelayTo, wire.ForwardTo)
_OBSERVER_REQUESTS = (*_RELAY_REQUESTS, wire.GetScores)
_RECOVERY_REQUESTS = (*_RELAY_REQUESTS, wire.GetStatus, wire.GetRecords, wire.GetRestarts, wire.PushDocuments)

Dispatch = Callable[[AuditedStream, wire.Request, Passport], Awaitable[None]]
"""Serves an admitted peer's request."""
JudgePassport = Callable[[SignedPassport, PeerId], Admitted | Refused]
"""Decides whether a passport admits the peer that shows it."""
Observe = Callable[[AuditedStream, wire.Observe, bool], Awaitable[None]]
"""Serves an observer's request. The last argument is whether the observer has a valid passport."""


class Proposals(Protocol):
    """The part of `swarm.governance.board.Board` that answers requests about proposals and invitations."""

    def answer(self, request: wire.ShareProposals, documents: int, certified: int) -> wire.ProposalsAre: ...
    def answer_invitee(self, request: wire.AnswerInvitation) -> wire.Signing | wire.Refusal: ...


class Documents(Protocol):
    """The part of `swarm.storage.documents.DocumentStore` that other nodes may read."""

    @property
    def held(self) -> tuple[bytes, ...]: ...
    @property
    def heads(self) -> tuple[wire.Sealed, ...]: ...
    @property
    def certified_length(self) -> int: ...


class WaitingRoom:
    """The peers that wait at this node for a member to admit them, and the passports that were left for them.

    A waiting peer polls the node, and a member's command delivers the passport to the same node. A passport is kept
    only if the run admits it and its peer is waiting, so strangers cannot store anything here. Both are forgotten soon
    after the peer stops asking.
    """

    def __init__(self, judge: JudgePassport) -> None:
        self._judge = judge
        self._seen_s: dict[PeerId, float] = {}
        """When each peer last asked, ordered from the oldest request to the newest."""
        self._passports: dict[PeerId, bytes] = {}

    def ask(self, peer: PeerId) -> wire.PassportIs | wire.Missing:
        """Note that a peer is waiting, and return its passport if one has been delivered."""
        self._forget_stale()
        self._seen_s.pop(peer, None)
        self._seen_s[peer] = monotonic_s()

        passport = self._passports.get(peer)
        return wire.Missing() if passport is None else wire.PassportIs(passport)

    def give(self, data: bytes) -> wire.PassportTaken | wire.Refusal:
        """Accept a passport for a waiting peer, from any sender."""
        self._forget_stale()
        try:
            signed = passports.decode(data)
        except PassportError as error:
            return wire.Refusal("not_admitted", str(error))

        peer = signed.payload.peer_id
        verdict = self._judge(signed, peer)
        if isinstance(verdict, Refused):
            return wire.Refusal("not_admitted", verdict.reason.value)

        is_volunteer = signed.signer == peer  # A volunteer signs its own passport, so it never waits for one.
        if is_volunteer or peer not in self._seen_s:
            return wire.PassportTaken(waits=False)
        self._passports[peer] = data
        return wire.PassportTaken(waits=True)

    def _forget_stale(self) -> None:
        """Forget peers that have stopped asking, and the oldest ones if too many are waiting."""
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
    """Answers observers. If it is None, they are refused."""
    judge: JudgePassport | None = None
    """Checks passports against the rules in force. If it is None, they are checked against the founding charter."""
    documents: Documents | None = None
    """The node's governance documents. If it is None, there are none."""
    proposals: Proposals | None = None
    take_passport: Callable[[SignedPassport], bool] | None = None
    """Receives the valid passports that members' peers deliver, and returns whether one will reach its peer."""
    issue_passport: Callable[[PeerId, wire.AskPassport], bytes | None] | None = None
    """Returns a new passport for a caller that proves the secret of the run's invite, and None for any other."""
    on_admitted: Callable[[SignedPassport], None] | None = None
    """Receives the passport of every admitted caller, before anything is sent to it."""
    priorities: Priorities = field(default_factory=Priorities)
    """Learns who is admitted, so that the transport keeps their sessions and tickets during a flood."""

    def __post_init__(self) -> None:
        self._open: Counter[PeerId] = Counter()
        """The number of open streams of each peer."""
        self._trials = LinkTrials()
        self._waiting_room = WaitingRoom(self._judge_passport)
        self.refused = 0
        """The number of streams that were closed for breaking the protocol."""

    async def handle(self, raw: Stream) -> None:
        """Serve one incoming stream until it ends."""
        stream = self.transport.audit(raw)
        self._open[raw.remote] += 1
        try:
            if self._open[raw.remote] > MAX_STREAMS_PER_PEER:
                raise ProtocolError(f"more than {MAX_STREAMS_PER_PEER} open streams")
            await self._serve(stream)
        except ProtocolError as error:
            self.refused += 1
            self.sink(events.FrameRefused(peer=raw.remote, reason=str(error)))
        except PluginError as error:
            # This machine is at fault. Closing the stream lets the sender continue without it.
            self.sink(events.Note(text=str(error), is_warning=True))
        except StreamLostError, TimeoutError:
            return  # The other end has left. Code that depends on that peer notices this by itself.
        finally:
            stream.close()
            self._open[raw.remote] -= 1
            if not self._open[raw.remote]:
                del self._open[raw.remote]

    def documents_answer(self) -> wire.DocumentsAre:
        """Return this node's answer to `GetDocuments`."""
        if self.documents is None:
            return wire.DocumentsAre(())
        return wire.DocumentsAre(self.documents.held, self.documents.heads)

    async def _serve(self, stream: AuditedStream) -> None:
        try:
            async with asyncio.timeout(HELLO_LIMIT_S):
                hello = await stream.receive(wire.Hello, wire.MAX_HELLO_BYTES)
                passport = self._admit(hello, stream.remote)
                is_stranger = isinstance(passport, str)
                limit_bytes = wire.MAX_REQUEST_BYTES if is_stranger else wire.MAX_CONTROL_BYTES
                request: wire.Request = await stream.receive(wire.Request, limit_bytes)
        except TimeoutError:
            raise ProtocolError(f"no hello and request within {HELLO_LIMIT_S:.0f} s") from None

        # These requests are open to everyone.
        match request:
            case wire.GetCharter():
                await stream.send(wire.CharterIs(self.charter_bytes))
            case wire.GetTime():
                await stream.send(wire.TimeIs(self.wall_clock()))
            case wire.GetDocuments():
                await stream.send(self.documents_answer())
            case wire.TryLink():
                await self._trials.serve(stream)
            case wire.AskPassport():
                await stream.send(self._find_passport(stream.remote, request))
            case wire.GivePassport():
                await stream.send(self._receive_passport(request.passport, passport))
            case wire.AnswerInvitation():
                answer = self.proposals.answer_invitee(request) if self.proposals else wire.Signing(())
                await stream.send(answer)
            case wire.Observe() if self.observe is not None:
                await self.observe(stream, request, not is_stranger)
            case _:
                await self._serve_restricted(stream, request, passport)

    def _find_passport(self, peer: PeerId, request: wire.AskPassport) -> wire.PassportIs | wire.Missing:
        """Return a new passport if the peer holds the invite's secret, or else the one that a member has left."""
        issued = None if self.issue_passport is None else self.issue_passport(peer, request)
        return self._waiting_room.ask(peer) if issued is None else wire.PassportIs(issued)

    def _receive_passport(self, data: bytes, senders_passport: Passport | str) -> wire.PassportTaken | wire.Refusal:
        """Accept a passport for a waiting peer from anybody, and one for a volunteer only from a member's peer."""
        answer = self._waiting_room.give(data)
        if isinstance(answer, wire.Refusal) or self.take_passport is None or isinstance(senders_passport, str):
            return answer
        if senders_passport.member == OPEN_MEMBER or senders_passport.role != "peer":
            return answer
        is_taken = self.take_passport(passports.decode(data))
        return wire.PassportTaken(waits=answer.waits or is_taken)

    async def _serve_restricted(self, stream: AuditedStream, request: wire.Request, passport: Passport | str) -> None:
        """Serve a request that needs a passport. If the caller has no valid one, `passport` is the reason."""
        if isinstance(passport, str):
            await _refuse(stream, passport)
            raise ProtocolError(f"not admitted: {passport}")
        if passport.role == "observer" and not isinstance(request, _OBSERVER_REQUESTS):
            await _refuse(stream, "an observer takes no part")
            raise ProtocolError(f"an observer asked for {type(request).__name__}")
        if passport.role == "recovery" and not isinstance(request, _RECOVERY_REQUESTS):
            await _refuse(stream, "a recovery key only replaces keys")
            raise ProtocolError(f"a recovery key asked for {type(request).__name__}")

        if not isinstance(request, wire.ShareProposals):
            await self.dispatch(stream, request, passport)
        elif self.proposals is None or passport.member == OPEN_MEMBER:
            await _refuse(stream, "open proposals are for members")
        else:
            certified = 0 if self.documents is None else self.documents.certified_length
            await stream.send(self.proposals.answer(request, len(self.documents_answer().documents), certified))

    def _admit(self, hello: wire.Hello, remote: PeerId) -> Passport | str:
        """Return the passport in a hello if it is valid, or else the reason why it is refused."""
        if hello.run_id != self.run_id:
            return "another run"
        try:
            signed = passports.decode(hello.passport)
        except PassportError as error:
            return str(error)
        verdict = self._judge_passport(signed, remote)
        if isinstance(verdict, Refused):
            return verdict.reason.value
        is_volunteer = verdict.passport.member == OPEN_MEMBER
        self.priorities.note_admitted(remote, Priority.VOLUNTEER if is_volunteer else Priority.MEMBER)
        if self.on_admitted is not None:
            self.on_admitted(signed)
        return verdict.passport

    def _judge_passport(self, signed: SignedPassport, remote: PeerId) -> Admitted | Refused:
        if self.judge is not None:
            return self.judge(signed, remote)
        return admit(signed, remote, self.charter, self.run_id, self.wall_clock())


async def _refuse(stream: AuditedStream, reason: str) -> None:
    """Tell the caller why it is not admitted, unless it has left already."""
    with suppress(StreamLostError):
        await stream.send(wire.Refusal("not_admitted", reason))
