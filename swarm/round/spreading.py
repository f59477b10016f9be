"""Gets a leader's long frames to many peers, where rounds go by the clock.

Roster, value and record grow with the peers, so a copy for each would cost the leader their square. It sends a few
copies. All other peers get the frame's digest, and the names of peers that pass it on (`tree.py`, `passing.py`).
"""

from collections import Counter
from collections.abc import Collection, Sequence

from swarm import events
from swarm.chain.committee import VOTERS
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import all_of
from swarm.round import tree
from swarm.round.context import Context
from swarm.round.passing import Held
from swarm.round.seats import Guest

FEW = 16
"""So many peers get a copy each from the leader. It also has so many for peers whose forwarders have all failed."""
SHORT_BYTES = 2048
"""A shorter frame costs little more than its `FetchFrom`."""
_SLOWEST_BPS = 10_000_000
"""For charters that name no slowest link."""
_LONGEST_WAIT_S = 60.0
_PASSED = wire.RosterClosed | wire.AskQuality | wire.Propose | wire.Committed


def are_many(run: Run, peers: int) -> bool:
    return run.charter.is_clocked and peers > FEW


def is_long(data: bytes) -> bool:
    return len(data) > SHORT_BYTES


def tell_all(ctx: Context, guests: Sequence[Guest], frame: wire.Frame) -> None:
    """Sends a frame to the guests, along a tree if they are many and the frame is long."""
    notices: dict[PeerId, wire.FetchFrom] = {}
    if are_many(ctx.run, len(guests)) and is_long(data := wire.encode(frame)):
        held = ctx.passing.hold(data)
        held.most_copies = FEW
        voters = _few_voters(ctx)
        leaves = [guest.peer for guest in guests if not guest.seat.dialable and guest.peer not in voters]
        turn = ctx.round % max(1, len(leaves))  # a bad forwarder delays other peers in each round
        holders = tree.holders(ctx.me, _forwarders(ctx, guests, voters), leaves[turn:] + leaves[:turn])
        children = max(Counter(asked[0] for asked in holders.values()).values(), default=0)
        wait_s = _wait_s(ctx.run, children * len(data))
        notices = {peer: _notice(ctx.round, held, holders[peer], wait_s) for peer in holders.keys() - voters}
    for guest in guests:
        guest.tell(notices.get(guest.peer, frame))


def _few_voters(ctx: Context) -> frozenset[PeerId]:
    """A committee, which gets every frame from the leader: its votes must not hang on strangers."""
    return ctx.electorate.peers if len(ctx.electorate.peers) <= VOTERS else frozenset()


def _forwarders(ctx: Context, guests: Sequence[Guest], voters: frozenset[PeerId]) -> list[PeerId]:
    """The dialable guests, those first that have earned the most trust. Identities are free, and service is not."""
    served = dict(ctx.electorate.origin.service)
    seats = [guest.seat for guest in guests if guest.seat.dialable]
    seats.sort(key=lambda seat: (seat.peer not in voters, seat.member == OPEN_MEMBER, -served.get(seat.peer, 0)))
    return [seat.peer for seat in seats]


def pass_on(ctx: Context, frame: wire.Frame) -> None:
    """Holds a leader's frame for the peers that ask this one."""
    if ctx.run.charter.is_clocked and ctx.is_dialable and isinstance(frame, _PASSED):
        ctx.passing.hold(wire.encode(frame))


async def give(ctx: Context, stream: AuditedStream, request: wire.GetPassed) -> None:
    await ctx.passing.give(stream, request.digest, _LONGEST_WAIT_S + ctx.run.pass_s)


async def fetched(ctx: Context, notice: wire.FetchFrom) -> wire.LeaderFrame | None:
    """The frame that a notice names; None if no holder gives it.

    Raises:
        ProtocolError: the notice is beyond the limits, or names bytes that are no such frame.
    """
    is_in_range = 0 < notice.size <= wire.MAX_CONTROL_BYTES and notice.wait_s > 0
    if not (is_in_range and ctx.run.charter.is_clocked and len(notice.holders) <= tree.MOST_HOLDERS):
        raise ProtocolError("a notice of a frame beyond the limits, or in a run whose rounds do not go by the clock")
    holders = [peer for peer in notice.holders if peer != ctx.me]
    data = await ctx.passing.fetch(notice.digest, notice.size, holders, min(notice.wait_s, _LONGEST_WAIT_S))
    return None if data is None else wire.decode(data, _PASSED)


# --- records for peers that had no part in the vote -------------------------------------------------------------------


def tell_record(ctx: Context, record: bytes, roster: Roster, guests: Sequence[Guest], others: Sequence[PeerId]) -> None:
    """Sends a leader's new record to guests that lack its value, and pushes it to peers that are no guests."""
    whole, pushed = wire.Committed(record), wire.PushRecord(record)
    notices: dict[PeerId, wire.FetchFrom] = {}
    if are_many(ctx.run, len(guests) + len(others)):
        peers = {*(guest.peer for guest in guests), *others} - _few_voters(ctx) - ctx.electorate.witnesses
        held = ctx.passing.hold(wire.encode(whole))
        notices = _to_seats(ctx, held, roster, peers)
        held.most_copies = FEW
    for guest in guests:
        guest.tell(notices.get(guest.peer, whole))

    async def push() -> None:
        await all_of(*(ctx.push([peer], notices.get(peer, pushed)) for peer in others))

    ctx.in_background(push())


def last_record_for(ctx: Context, peer: PeerId) -> wire.Committed | wire.FetchFrom | None:
    """The head's record for the first few peers that ask, and other holders for later ones; None if it is missing."""
    record = ctx.store.load_record(ctx.head.round)
    if record is None:
        return None
    whole = wire.Committed(record)
    if not ctx.run.charter.is_clocked:
        return whole
    held = ctx.passing.hold(wire.encode(whole))
    if len(held.given | {peer}) <= FEW:
        held.given.add(peer)
        return whole
    last = ctx.archive.committed(ctx.head.round)
    return whole if last is None else _to_seats(ctx, held, last.roster, [peer]).get(peer, whole)


async def take_record(ctx: Context, teller: PeerId, notice: wire.FetchFrom) -> None:
    """Fetches the open round's record. If no holder gives it, this peer catches up from donors."""
    if notice.round != ctx.round:
        return
    try:
        frame = await fetched(ctx, notice)
        if isinstance(frame, wire.Committed):
            ctx.told_record(frame.record)
        elif notice.round == ctx.round:
            ctx.news.told_ahead(notice.round)
    except ProtocolError as error:
        ctx.sink(events.FrameRefused(peer=teller, reason=str(error)))


def is_drawn(ctx: Context) -> bool:
    """Whether this peer should do something now that all peers could do, and that a few suffice for."""
    peers = sorted({ctx.me, *ctx.announced(), *dict(ctx.electorate.origin.service)})
    return (
        ctx.me in _few_voters(ctx) or len(peers) <= FEW or ctx.me in tree.drawn(peers, FEW, f"{ctx.me}/{monotonic_s()}")
    )


def _to_seats(ctx: Context, held: Held, roster: Roster, peers: Collection[PeerId]) -> dict[PeerId, wire.FetchFrom]:
    """Refers peers to dialable seats of a record's roster. These hold it once they have computed its state."""
    seats = [seat.peer for seat in roster.seats if seat.dialable and seat.peer != ctx.me]
    if not seats:
        return {}
    wait_s = _wait_s(ctx.run, len(held.data) * (1 + len(peers) // len(seats))) + ctx.run.pass_s
    asked = {peer: tree.drawn(seats, tree.MOST_HOLDERS - 1, f"{peer}/{monotonic_s()}") for peer in peers}
    return {peer: _notice(roster.round, held, [*holders, ctx.me], wait_s) for peer, holders in asked.items()}


def _notice(round_number: int, held: Held, holders: Sequence[PeerId], wait_s: float) -> wire.FetchFrom:
    return wire.FetchFrom(round_number, held.digest, len(held.data), tuple(holders), wait_s)


def _wait_s(run: Run, sent_bytes: int) -> float:
    """The time in which a holder on the slowest link has sent so many bytes. One such wait misses no deadline."""
    deadlines = run.charter.deadlines
    return deadlines.floor_s / 2 + 8 * sent_bytes / (deadlines.slowest_bps or _SLOWEST_BPS)
