"""Collects the joins to a leader's attempt, and decides when its roster can be closed.

This is phase 1 of Paxos. A *join* is a peer's signed request to take part. A voter's join carries its promise, and
witnesses, which never join, are asked for theirs. Beyond that quorum, the leader waits for every peer that it expects,
up to a deadline. It probes the missing ones in the meantime, so that a dead peer does not cost the whole deadline.

The leader also *calls* the missing peers to join (`Call`). If rounds last for a number of inner steps, it lets trainers
finish those, and at first calls only the peers that do not train. Otherwise it calls everybody.
"""

import asyncio
from collections import Counter
from collections.abc import Set
from dataclasses import dataclass
from functools import cached_property

from swarm import events
from swarm.charter.passport import CLOCK_SKEW_S
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.attempts.followers import PAUSE_PER_FOLLOWER_S, FollowerConnection
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.open_round import Call
from swarm.round.outcome import AttemptError
from swarm.round.timing.deadlines import Phase
from swarm.round.timing.due import RENEWED_WITHIN_S, update_grace_s
from swarm.round.timing.waiting import is_about_due
from swarm.round.votes.witness_client import ask_promise

_CHECK_EVERY_S = 0.1
_PROBE_EVERY_S = 1.0
_PROBES_MISSED = 2
"""A peer counts as dead after this many unanswered probes in a row."""
_ABSENCES_FORGIVEN = 1
"""A peer that announces itself but misses more rosters in a row than this is not waited for until it has joined one."""
_AWAIT_ALL_EVERY = 4
"""In every fourth round, the leader also calls the peers that it has stopped waiting for. A peer outside the roster
gets its results late, and would otherwise stay late."""
_PROBED_AT_ONCE = 64
"""How many missing peers are probed at once. Of a thousand that are still training, hardly any are dead."""
_UNTRUSTED_MARGIN_S = 2 * CLOCK_SKEW_S
"""How much longer the passport of a volunteer, or of a member that may be faulty, must last. It chooses its own expiry,
and could otherwise pick the moment at which the followers read the roster."""


def may_close(*, joined: Set[PeerId], has_quorum: bool, expected: Set[PeerId], waited_s: float, limit_s: float) -> bool:
    """Return whether a roster may close: once all expected peers have joined, or at the deadline.

    It never closes without `has_quorum`, which says that a quorum has promised this ballot. Any quorum overlaps the one
    that may have decided a value earlier, so only then is the leader sure to have heard of that value.
    """
    return has_quorum and (expected <= joined or waited_s >= limit_s)


@dataclass(frozen=True)
class _Wait:
    """How long a leader has waited for the missing peers, and how long it will."""

    waited_s: float
    limit_s: float


class Forming:
    """The group of one attempt, as its leader gathers it. It keeps probing for missing peers until `close`."""

    def __init__(self, ctx: Context, ballot: wire.Ballot, *, has_update: bool) -> None:
        self._ctx = ctx
        self._has_update = has_update
        self._ballot = ballot
        self.promises: dict[PeerId, wire.Promise] = {}
        """The promises of witnesses. All other voters promise with their joins."""
        self._missed_probes: dict[PeerId, int] = dict.fromkeys(ctx.open_round.lost_leaders, 1)
        """For each peer, how many probes in a row it has missed. Earlier leaders whose streams broke start with one."""
        self._probes_sent: Counter[PeerId] = Counter()
        self.began_s = 0.0
        self._tasks: list[asyncio.Task[None]] = []
        self._has_reported_trainers = False
        self._has_reported_no_quorum = False

    @property
    def followers(self) -> list[FollowerConnection]:
        """The peers that have joined this attempt and are still connected."""
        return self._ctx.followers.connected(self._ctx.round, self._ballot)

    def close(self) -> None:
        """Stop calling and probing other peers."""
        self._ctx.open_round.set_call(Call.NOBODY)
        for task in self._tasks:
            task.cancel()

    async def run(self) -> None:
        """Wait until the roster can be closed.

        Raises:
            AttemptError: No quorum has promised within the longest deadline.
        """
        ctx = self._ctx
        voter_set = ctx.voter_set
        self.began_s = monotonic_s()
        self._tasks.append(asyncio.create_task(self._ask_witnesses()))
        self._tasks.append(asyncio.create_task(self._keep_probing()))

        while True:
            self._dismiss_expired()
            followers = self.followers
            joined = {ctx.me, *(follower.peer for follower in followers)}
            promised = (joined | self.promises.keys()) & voter_set.voters
            wait = self._call_missing_peers(joined, promised)
            expected = self._expected()

            heartbeat = wire.Waiting(len(joined), len(expected | joined))
            for follower in followers:
                follower.heartbeat = heartbeat

            has_quorum = self._has_enough_promises(promised, wait.limit_s)
            if may_close(
                joined=joined, has_quorum=has_quorum, expected=expected, waited_s=wait.waited_s, limit_s=wait.limit_s
            ):
                self._finish(joined, expected, wait.limit_s)
                return
            if not has_quorum:
                self._handle_missing_quorum(promised, wait.limit_s)

            await ctx.followers.changed.wait_within(_CHECK_EVERY_S)
            await asyncio.sleep(PAUSE_PER_FOLLOWER_S * len(followers))

    def _handle_missing_quorum(self, promised: Set[PeerId], limit_s: float) -> None:
        """Report the lack of a quorum once `limit_s` has passed, and end the attempt after the longest deadline."""
        voter_set = self._ctx.voter_set
        if self._trying_s >= limit_s and not self._has_reported_no_quorum and not voter_set.rule.may_continue(promised):
            self._has_reported_no_quorum = True
            self._report_no_quorum(promised)
        if self._trying_s >= self._ctx.ceiling_s(Phase.JOIN) + self._call_limit_s:
            weights = voter_set.vote_weights
            share = f"{float(weights.count(promised)):.3g} of {weights.total} votes"
            raise AttemptError(f"only voters with {share} joined: no quorum")

    def _finish(self, joined: Set[PeerId], expected: Set[PeerId], limit_s: float) -> None:
        """Observe how long the joins took, and report the peers that did not come."""
        ctx = self._ctx
        spread_s = ctx.followers.join_spread_s(ctx.round, self._ballot, self.began_s, ctx.due.steps_needed_until_s)
        # Peers that were called come at once, which says nothing about how long inner steps take.
        if ctx.open_round.call is Call.NON_TRAINERS:
            ctx.deadlines.observe(Phase.JOIN, spread_s)
        self._report_absent(expected - joined, f"did not join within {limit_s:.1f} s")
        self._report_absent(self._dead() - expected - joined, "does not answer")

    # --- how long to wait ---------------------------------------------------------------------------------------------

    def _call_missing_peers(self, joined: Set[PeerId], promised: Set[PeerId]) -> _Wait:
        """Send whichever call is due, and return how far the wait for the missing peers has got."""
        ctx = self._ctx
        steps_wait = None
        has_updates = self._has_update or any(follower.participant.contributes for follower in self.followers)
        # A leader that sits out has come without its update, which is no reason to cut the others' steps short.
        if has_updates or ctx.me in ctx.open_round.sitting_out:
            absent = (self._dead() | ctx.attendance.unadmitted) - joined
            steps_wait = ctx.due.wait_for_steps(self._ballot, joined, absent)
        if steps_wait is None:  # there are no inner steps to wait for
            self._call_peers(Call.EVERYBODY)
            return _Wait(self._trying_s, self._call_limit_s)

        if steps_wait.training:
            self._report_trainers(steps_wait.training)
        limit_s = ctx.limit_s(Phase.JOIN, self._ballot.attempt)
        # A voter whose trainer hangs can still vote, so call everybody at once if the deadline brings no quorum.
        is_stuck = self._trying_s >= limit_s and not ctx.voter_set.has_quorum(promised)
        self._call_peers(Call.EVERYBODY if is_stuck else Call.NON_TRAINERS)

        # A voter whose trainer was idle may be about to deliver its first steps, so do not start the deadline yet.
        if self._trying_s < ctx.due.returning_voter_wait_s(ctx.run) and self._missing() & ctx.attendance.idle_voters():
            return _Wait(0.0, limit_s)
        if steps_wait.since_s is None:  # fewer than half of the trainers have joined
            return _Wait(self._trying_s, limit_s)
        return _Wait(monotonic_s() - steps_wait.since_s, limit_s)

    @property
    def _call_limit_s(self) -> float:
        """How long peers get to join once they are called. Slow trainers come at the end of their grace time."""
        return update_grace_s(self._ctx.run) + 2 * _PROBE_EVERY_S

    @property
    def _trying_s(self) -> float:
        """How long this attempt has been forming, not counting the time in which it needed peers that still trained."""
        return monotonic_s() - max(self.began_s, self._ctx.due.steps_needed_until_s)

    def _has_enough_promises(self, promised: Set[PeerId], limit_s: float) -> bool:
        """Return whether a roster may close on these promises. Before the deadline, every voter is awaited."""
        voter_set = self._ctx.voter_set
        awaited = voter_set.voters
        if self._trying_s >= limit_s:
            awaited = voter_set.peers - voter_set.undialable - self._dead() - self._ctx.attendance.unadmitted
        return voter_set.rule.has_enough_promises(promised, awaited)

    # --- whom to wait for ---------------------------------------------------------------------------------------------

    def _dismiss_expired(self) -> None:
        """Dismiss followers whose passports are not valid now, because every peer would refuse a roster with them."""
        now_unix_s = self._ctx.peer.wall_clock()
        for follower in self.followers:
            participant = follower.participant
            margin_s = 0 if self._ctx.voter_set.rule.trusts(participant.member) else _UNTRUSTED_MARGIN_S
            if not participant.valid_from_s <= now_unix_s < participant.expires_s - margin_s:
                follower.send(wire.Refusal("passport", "the passport in the join is not valid now, or about to expire"))
                follower.dismiss()

    def _dead(self) -> set[PeerId]:
        return {peer for peer, missed in self._missed_probes.items() if missed >= _PROBES_MISSED}

    def _expected(self) -> set[PeerId]:
        """Return the peers to wait for: the voters, the last roster, and newcomers that announce work on this round.

        A newcomer that announces itself and never comes costs two deadlines, after which it is not waited for.
        """
        ctx = self._ctx
        attendance = ctx.attendance
        expected = set(ctx.voter_set.peers)
        if self._ballot.attempt == 1:
            # A member may be offline for weeks. Later attempts try it anyway, because it may have a vote to report.
            expected -= ctx.voter_set.absent - ctx.peer.announced().keys()
        expected |= {peer for peer in attendance.expected_in_round() if attendance.absences[peer] <= _ABSENCES_FORGIVEN}
        expected |= attendance.last_participants & ctx.peer.announced().keys()
        if ctx.open_round.call is Call.EVERYBODY and ctx.round % _AWAIT_ALL_EVERY == 0:
            expected |= attendance.working()

        # The very first attempt of a run waits for all its genesis peers, even those that do not answer yet.
        if ctx.round > 1 or self._ballot.attempt > 1:
            expected -= self._dead()
        return (expected - attendance.unadmitted - self._stragglers) | {ctx.me}

    def _missing(self) -> set[PeerId]:
        """Return the expected peers that have not joined."""
        return self._expected() - {self._ctx.me, *(follower.peer for follower in self.followers)}

    @cached_property
    def _stragglers(self) -> set[PeerId]:
        """The non-voters that were too slow for the last round, and are still fetching its results.

        There are none unless the charter sets a `round_seconds` that is long enough for announcements to be current.
        """
        ctx = self._ctx
        last = ctx.replica.archive.committed(ctx.head.round)
        if last is None or ctx.run.charter.training.round_seconds < 2 * RENEWED_WITHIN_S:
            return set()  # announcements lag behind short rounds

        roster = last.roster
        lagging = {peer for peer, announcement in ctx.peer.announced().items() if announcement.round < ctx.round}
        missed_a_chunk: set[int] = set()
        with_update = set(roster.contributors(roster.update_bitmap))
        for bitmap in set(last.value.contributors):
            missed_a_chunk |= with_update.difference(roster.contributors(bitmap))
        return lagging.intersection(roster.peers[index] for index in missed_a_chunk) - ctx.voter_set.peers

    # --- contacting other peers ---------------------------------------------------------------------------------------

    def _call_peers(self, call: Call) -> None:
        """Call the missing peers, once for each kind of call. A call to everybody is never taken back."""
        open_round = self._ctx.open_round
        if open_round.call not in (call, Call.EVERYBODY):
            open_round.set_call(call)
            self._tasks.append(asyncio.create_task(self._send_calls(awaits_steps=call is Call.NON_TRAINERS)))

    async def _send_calls(self, *, awaits_steps: bool) -> None:
        ctx = self._ctx
        call = wire.CallToAttempt(ctx.round, self._ballot, awaits_steps)
        called_first = self._missing()
        # Trainers whose updates are due mostly come by themselves, so at first only auxiliary peers need a call.
        if is_about_due(ctx) and self._ballot.attempt == 1:
            called_first &= ctx.attendance.auxiliary()
        ctx.peer.in_background(ctx.peer.push(sorted(called_first), call))

        if not awaits_steps:
            await asyncio.sleep(_PROBE_EVERY_S)
            await ctx.peer.push(sorted(self._missing() - called_first), call)

    async def _keep_probing(self) -> None:
        """Keep asking missing peers for their status."""
        batch = list(self._missed_probes)
        # An attempt that had its roster has probably failed because a peer died, so the next one looks for it at once.
        if self._ctx.open_round.roster is not None:
            batch += [peer for peer in self._choose_probed() if peer not in self._missed_probes]
        while True:
            await asyncio.gather(*(self._probe(peer) for peer in batch))
            self._ctx.followers.changed.fire()
            await asyncio.sleep(_PROBE_EVERY_S)
            batch = self._choose_probed()

    def _choose_probed(self) -> list[PeerId]:
        """Return the missing peers that were asked least often, and count another probe for each."""
        missing = sorted(self._missing(), key=lambda peer: (self._probes_sent[peer], peer))
        batch = missing[:_PROBED_AT_ONCE]
        self._probes_sent.update(batch)
        return batch

    async def _probe(self, peer: PeerId) -> None:
        ctx = self._ctx
        announcement = ctx.peer.announced().get(peer)
        if peer in ctx.voter_set.undialable or (announcement is not None and not announcement.dialable):
            return
        try:
            status = await ctx.peer.caller.ask(
                peer, ctx.status_request(), wire.Status, wire.MAX_REQUEST_BYTES, SHORT_CALL_S
            )
        except StreamLostError, ProtocolError:
            self._missed_probes[peer] = self._missed_probes.get(peer, 0) + 1
            return

        self._missed_probes[peer] = 0
        ctx.receive_status(peer, status)
        if status.head == ctx.round and status.term == ctx.voter_set.term:
            ctx.replica.note_claimed_head(peer, status.head)

    async def _ask_witnesses(self) -> None:
        witnesses = sorted(self._ctx.voter_set.witnesses - {self._ctx.me})
        await asyncio.gather(*(self._ask_witness(witness) for witness in witnesses))

    async def _ask_witness(self, witness: PeerId) -> None:
        """Ask a witness for its promise until it gives one, or until it shows that the round is over."""
        while True:
            try:
                promise = await ask_promise(self._ctx.peer, self._ctx.replica, witness, self._ballot)
                if promise is not None:
                    self.promises[witness] = promise
                    self._ctx.followers.changed.fire()
                return
            except StreamLostError, ProtocolError:
                await asyncio.sleep(_PROBE_EVERY_S)

    # --- reports ------------------------------------------------------------------------------------------------------

    def _report_trainers(self, training: Set[PeerId]) -> None:
        """Name, once, the peers that have kept the round waiting for long. A hung trainer looks like a slow one."""
        ctx = self._ctx
        waited_s = monotonic_s() - self.began_s
        if self._has_reported_trainers or waited_s < ctx.ceiling_s(Phase.JOIN):
            return
        self._has_reported_trainers = True
        names = ", ".join(sorted(training))
        text = f"round {ctx.round} waits for {len(training)} peers that are still at their inner steps: {names}"
        ctx.sink(events.Note(text=text, holds_up="peer"))

    def _report_no_quorum(self, promised: Set[PeerId]) -> None:
        if self._ctx.is_leaving:
            return  # nobody follows a member that has left, and the handover reports whether rounds pause
        voter_set = self._ctx.voter_set
        self._ctx.sink(
            events.QuorumMissing(
                round=self._ctx.round,
                present=float(voter_set.vote_weights.count(promised)),
                needed=voter_set.quorum_threshold,
                electors=voter_set.vote_weights.total,
                missing=tuple(sorted(voter_set.voters - promised)),
            )
        )

    def _report_absent(self, peers: Set[PeerId], symptom: str) -> None:
        for peer in sorted(peers):
            reason = f"it was expected and {symptom}"
            self._ctx.sink(events.PeerLost(round=self._ctx.round, peer=peer, role="expected", reason=reason))
