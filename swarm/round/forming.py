"""Forms the group of a leader's attempt, and decides when its roster can be closed.

The leader waits for every expected peer that answers. It finds dead peers by asking them, so they cost no deadline.
"""

import asyncio
from collections import Counter
from collections.abc import Set
from functools import cached_property

from swarm import events
from swarm.charter.passport import CLOCK_SKEW_S
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.due import RENEWED_WITHIN_S, grace_s, return_s
from swarm.round.followers import PAUSE_PER_FOLLOWER_S, FollowerConnection
from swarm.round.handover import is_about_due
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.outcome import AttemptError
from swarm.round.replica import AWAITING_STEPS, FORMING
from swarm.round.witness_client import ask_promise

_PROBE_EVERY_S = 1.0
_PROBES_MISSED = 2
_ABSENCES_FORGIVEN = 1
"""A peer that announced itself more often than this in a row without coming is not waited for until it has come."""
_ALL_AWAITED_EVERY = 4
"""Every so many rounds, a leader calls absent peers too. A peer without a seat gets results late, and stays late."""
_PROBED_AT_ONCE = 64
"""Missing peers asked at once, the least asked first. Of a thousand that still train, hardly any are dead."""
_VOLUNTEER_MARGIN_S = 2 * CLOCK_SKEW_S
"""A volunteer chooses its own expiry, and could choose the moment at which followers read the roster."""


def may_close(*, joined: Set[PeerId], has_quorum: bool, expected: Set[PeerId], waited_s: float, limit_s: float) -> bool:
    """A roster closes once all expected peers have joined, at the latest at the deadline, and never without a quorum.

    `has_quorum`: whether the leader holds promises of this ballot by a quorum.
    """
    return has_quorum and (expected <= joined or waited_s >= limit_s)


class Forming:
    """One attempt's group while it forms. Looks for missing peers until `close`."""

    def __init__(self, ctx: Context, ballot: wire.Ballot, *, has_update: bool) -> None:
        self._ctx = ctx
        self._has_update = has_update
        self._ballot = ballot
        self.promises: dict[PeerId, wire.Promise] = {}
        """Promises of witnesses, which never join. All other peers of the group promise with their join."""
        self._missed: dict[PeerId, int] = dict.fromkeys(ctx.open_round.parted, 1)
        self._probes: Counter[PeerId] = Counter()
        self.began_s = 0.0
        self._helpers: list[asyncio.Task[None]] = []
        self._has_said_who_trains = False

    def close(self) -> None:
        self._ctx.open_round.call = ""
        for task in self._helpers:
            task.cancel()

    async def run(self) -> None:
        """Waits until the roster can be closed. Raises AttemptError if it never can be."""
        ctx, voter_set = self._ctx, self._ctx.voter_set
        self.began_s = monotonic_s()
        self._helpers.append(asyncio.create_task(self._ask_witnesses()))
        self._helpers.append(asyncio.create_task(self._probe()))
        has_said_so = False
        while True:
            self._dismiss_lapsed()
            guests = self.guests
            joined = {ctx.me, *(guest.peer for guest in guests)}
            promised = (joined | self.promises.keys()) & voter_set.voters
            waited_s, limit_s = self._wait(joined, promised)
            expected = self._expected()
            waiting = wire.Waiting(len(joined), len(expected | joined))
            for guest in guests:
                guest.waiting = waiting
            has_quorum = self._are_enough(promised, limit_s)
            if may_close(joined=joined, has_quorum=has_quorum, expected=expected, waited_s=waited_s, limit_s=limit_s):
                spread_s = ctx.followers.join_spread_s(ctx.round, self._ballot, self.began_s, ctx.due.early_s)
                if ctx.open_round.call == AWAITING_STEPS:  # called peers say nothing about the time of steps
                    ctx.deadlines.observe(Phase.JOIN, spread_s)
                self._report_absent(expected - joined, f"did not join within {limit_s:.1f} s")
                self._report_absent(self._dead() - expected - joined, "does not answer")
                return
            if not has_quorum and self._tried_s >= limit_s and not has_said_so and not voter_set.allows_minority:
                has_said_so = True
                self._say_no_quorum(promised)
            if not has_quorum and self._tried_s >= ctx.ceiling_s(Phase.JOIN) + self._called_s:
                came = f"{float(voter_set.vote_weights.count(promised)):.3g} of {voter_set.vote_weights.total} voices"
                raise AttemptError(f"electors with {came} came: no quorum")
            await ctx.followers.changed.wait_within(0.1)
            await asyncio.sleep(PAUSE_PER_FOLLOWER_S * len(guests))

    def _wait(self, joined: Set[PeerId], promised: Set[PeerId]) -> tuple[float, float]:
        """How long this leader has waited for missing peers, and the limit. Calls them when their time has come."""
        ctx, steps = self._ctx, None
        if self._has_update or any(guest.participant.contributes for guest in self.guests):
            steps = ctx.due.wait_for_steps(self._ballot, joined, (self._dead() | ctx.attendance.shunned()) - joined)
        if steps is None:
            self._call(FORMING)
            return self._tried_s, self._called_s
        if steps.training:
            self._say_who_trains(steps.training)
        limit_s = ctx.limit_s(Phase.JOIN, self._ballot.attempt)
        # A voter whose trainer hangs can still vote.
        is_stuck = self._tried_s >= limit_s and not ctx.voter_set.has_quorum(promised)
        self._call(FORMING if is_stuck else AWAITING_STEPS)
        if self._tried_s < return_s(ctx.run) and self._missing() & ctx.attendance.idle_voters():
            return 0.0, limit_s  # they come at once, unless a new job is about to give its first steps
        return self._tried_s if steps.since_s is None else monotonic_s() - steps.since_s, limit_s

    @property
    def _called_s(self) -> float:
        """The time that called peers get. Slow trainers come at the end of their grace time."""
        return grace_s(self._ctx.run) + 2 * _PROBE_EVERY_S

    def _dismiss_lapsed(self) -> None:
        """Dismisses guests whose joins have no valid passport now. All peers would refuse a roster with one of them."""
        now_unix_s = self._ctx.peer.wall_clock()
        for guest in self.guests:
            margin_s = _VOLUNTEER_MARGIN_S * (guest.participant.member == OPEN_MEMBER)
            if not guest.participant.valid_from_s <= now_unix_s < guest.participant.expires_s - margin_s:
                guest.send(wire.Refusal("passport", "the passport in the join is not valid now, or about to expire"))
                guest.dismiss()

    def _are_enough(self, promised: Set[PeerId], limit_s: float) -> bool:
        """Whether a roster may close on these promises.

        It takes a quorum, unless the charter lets fewer go on. Fewer may close it only after the deadline, when no
        other elector that can be dialled answers.
        """
        voter_set = self._ctx.voter_set
        if voter_set.has_quorum(promised):
            return True
        if not voter_set.allows_minority or self._tried_s < limit_s:
            return False
        return not voter_set.peers - promised - voter_set.undialable - self._dead() - self._ctx.attendance.unadmitted

    @property
    def _tried_s(self) -> float:
        """Seconds for which this leader has had a chance of a quorum."""
        return monotonic_s() - max(self.began_s, self._ctx.due.early_s)

    def _dead(self) -> set[PeerId]:
        return {peer for peer, missed in self._missed.items() if missed >= _PROBES_MISSED}

    def _expected(self) -> set[PeerId]:
        """Electors that answer, and newcomers that announce work on this round or the last; at first all genesis peers.

        A peer that announces itself and never comes costs two deadlines, then it is not waited for (`Absences`).
        """
        ctx = self._ctx
        announced = {peer for peer in ctx.attendance.at_work() if ctx.attendance.absences[peer] <= _ABSENCES_FORGIVEN}
        wanted = set(ctx.voter_set.peers) | announced
        wanted |= ctx.attendance.last_participants & ctx.peer.announced().keys()
        if ctx.open_round.call == FORMING and ctx.round % _ALL_AWAITED_EVERY == 0:
            wanted |= ctx.attendance.working()
        if ctx.round > 1 or self._ballot.attempt > 1:
            wanted -= self._dead()
        return wanted - ctx.attendance.shunned() - self._behind | {ctx.me}

    @cached_property
    def _behind(self) -> set[PeerId]:
        """Non-voters that were too slow for the last round by the clock, and are still fetching its results."""
        ctx, last = self._ctx, self._ctx.replica.archive.committed(self._ctx.head.round)
        if last is None or ctx.run.charter.training.round_seconds < 2 * RENEWED_WITHIN_S:
            return set()  # announcements lag behind short rounds
        roster, late = last.roster, {peer for peer, entry in ctx.peer.announced().items() if entry.round < ctx.round}
        counted = [set(roster.contributors(bitmap)) for bitmap in set(last.value.contributors)]
        cut = (
            participant
            for participant in roster.contributors(roster.update_bitmap)
            if not all(participant in each for each in counted)
        )
        return late.intersection(roster.peers[participant] for participant in cut) - ctx.voter_set.peers

    def _call(self, phase: str) -> None:
        if self._ctx.open_round.call not in (phase, FORMING):
            self._ctx.open_round.call = phase
            self._helpers.append(asyncio.create_task(self._call_missing(awaits_steps=phase == AWAITING_STEPS)))

    async def _call_missing(self, *, awaits_steps: bool) -> None:
        """Calls the expected peers. Trainers whose updates are due mostly come by themselves."""
        ctx, call = self._ctx, wire.CallToAttempt(self._ctx.round, self._ballot, awaits_steps)
        first = self._missing()
        if is_about_due(ctx) and self._ballot.attempt == 1:
            first &= ctx.attendance.auxiliary()
        ctx.peer.in_background(ctx.peer.push(sorted(first), call))
        if not awaits_steps:
            await asyncio.sleep(_PROBE_EVERY_S)
            await ctx.peer.push(sorted(self._missing() - first), call)

    def _missing(self) -> set[PeerId]:
        return self._expected() - {self._ctx.me, *(guest.peer for guest in self.guests)}

    async def _probe(self) -> None:
        """Asks missing peers whether they live, so that the leader does not wait for dead ones."""
        ctx = self._ctx
        await asyncio.gather(*(self._probe_one(peer) for peer in self._missed))
        while True:
            ctx.followers.changed.fire()
            await asyncio.sleep(_PROBE_EVERY_S)
            missing = sorted(self._missing(), key=lambda peer: (self._probes[peer], peer))[:_PROBED_AT_ONCE]
            self._probes.update(missing)
            await asyncio.gather(*(self._probe_one(peer) for peer in missing))

    async def _probe_one(self, peer: PeerId) -> None:
        ctx = self._ctx
        entry = ctx.peer.announced().get(peer)
        if peer in ctx.voter_set.undialable or (entry is not None and not entry.dialable):
            return
        try:
            status = await ctx.peer.caller.ask(
                peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, SHORT_CALL_S
            )
        except (StreamLostError, ProtocolError):
            self._missed[peer] = self._missed.get(peer, 0) + 1
            return
        self._missed[peer] = 0
        ctx.receive_status(peer, status)
        if status.head == ctx.round and status.term == ctx.voter_set.term:
            ctx.inbox.note_peer_ahead(status.head)

    async def _ask_witnesses(self) -> None:
        witnesses = sorted(self._ctx.voter_set.witnesses - {self._ctx.me})
        await asyncio.gather(*(self._ask_witness(peer) for peer in witnesses))

    async def _ask_witness(self, peer: PeerId) -> None:
        while True:
            try:
                promise = await ask_promise(self._ctx.peer, self._ctx.replica, peer, self._ballot)
                if promise is not None:
                    self.promises[peer] = promise
                    self._ctx.followers.changed.fire()
                return
            except (StreamLostError, ProtocolError):
                await asyncio.sleep(_PROBE_EVERY_S)

    def _say_who_trains(self, training: Set[PeerId]) -> None:
        """Reports, once, electors that have trained for long: a trainer that hangs looks like a slow one."""
        ctx = self._ctx
        waited_s = monotonic_s() - self.began_s
        if self._has_said_who_trains or waited_s < ctx.ceiling_s(Phase.JOIN):
            return
        self._has_said_who_trains = True
        names = ", ".join(sorted(training))
        text = f"round {ctx.round} waits for {len(training)} peers that are still at their inner steps: {names}"
        ctx.sink(events.Note(text=text, holds_up="peer"))

    def _say_no_quorum(self, promised: Set[PeerId]) -> None:
        if self._ctx.is_leaving:
            return  # nobody follows a member that has left, and the hand-over reports whether rounds pause
        voter_set = self._ctx.voter_set
        self._ctx.sink(
            events.QuorumMissing(
                round=self._ctx.round,
                present=float(voter_set.vote_weights.count(promised)),
                needed=voter_set.vote_weights.total / 2,
                electors=voter_set.vote_weights.total,
                missing=tuple(sorted(voter_set.voters - promised)),
            )
        )

    def _report_absent(self, peers: Set[PeerId], what: str) -> None:
        for peer in sorted(peers):
            reason = f"it was expected and {what}"
            self._ctx.sink(events.PeerLost(round=self._ctx.round, peer=peer, role="expected", reason=reason))

    @property
    def guests(self) -> list[FollowerConnection]:
        return self._ctx.followers.at(self._ctx.round, self._ballot)
