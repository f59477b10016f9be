"""Decides when the updates of the open round are due, by the rule that the charter names.

    seconds          `round_seconds` after the last roster with updates; trainers then contribute their steps so far
    steps, tokens    when every trainer has made its update, or at a deadline that adapts to earlier rounds

`AfterSeconds` and `AfterSteps` implement the two rules behind the interface `DueRule`. Rounds under the first are
called *timed*, and the others *untimed*. With a token target, trainers plan their steps so that they finish together
(`swarm.node.training.round_length`). A timed round is *extended* if the peers are too slow for `min_round_tokens`, or
ask for more time under `min_round_steps`.

While it waits, a peer *polls* the leader for its status, which shows whether the round has begun or is over.
"""

from collections import deque
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field
from statistics import median, median_high, median_low
from typing import Protocol

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.rules import SECURE_MEMBERS
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.attempts.followers import Followers
from swarm.round.timing.attendance import TRAINING_PHASES
from swarm.round.timing.deadlines import HEADROOM, Phase, scaled_deadlines

RENEWED_WITHIN_S = 30.0
"""How long the DHT keeps an announcement. Peers renew theirs every few seconds."""
_QUIET_SHARE = 0.2
"""At least this share of `round_seconds` passes after a commit, so that late peers can catch up after a long round."""
_POLLS_PER_ROUND = 20
_SHORTEST_POLL_S = 0.5
_LONGEST_POLL_S = 15.0
_UNTIMED_POLL_S = 2.0
"""The shortest pause in untimed rounds, where a poll only serves to find a dead leader or a missed record."""
_OVERLONG_CEILINGS = 10
_OVERLONG_ROUNDS = 3
"""A leader waits for peers at their inner steps for ten times the longest join deadline, or for three usual rounds,
whichever is longer."""
_ROUNDS_REMEMBERED = 5
_MIN_START_DELAY_S = 2.0
"""Announcements take about this long to spread, so a smaller difference between two peers' starts means nothing."""

Announced = Callable[[], Mapping[PeerId, wire.Announcement]]
"""Returns the newest announcement of each peer."""


def poll_interval_s(run: Run) -> float:
    """Return the shortest pause between two polls of the leader."""
    return min(max(run.charter.training.round_seconds / _POLLS_PER_ROUND, _SHORTEST_POLL_S), _LONGEST_POLL_S)


def untimed_pause_s(round_s: float) -> float:
    """Return the usual pause between two polls of the leader, in untimed rounds that take about `round_s`."""
    return min(max(round_s / _POLLS_PER_ROUND, _UNTIMED_POLL_S), _LONGEST_POLL_S)


def update_grace_s(run: Run) -> float:
    """Return how long a round waits for an update that is due. A slower machine contributes to a later round."""
    return max(poll_interval_s(run), run.charter.deadlines.floor_s + run.state_pass_s)


@dataclass(frozen=True)
class StepsWait:
    """A leader's wait for the trainers that have not joined yet."""

    since_s: float | None
    """When the deadline began to run, or None until half of the trainers have joined."""
    training: frozenset[PeerId]
    """The peers at their inner steps that the round cannot do without. The deadline starts when they are done."""


class DueRule(Protocol):
    """One peer's view of when the open round is due."""

    @property
    def left_s(self) -> float:
        """The time until leaders accept updates."""
        ...

    @property
    def reported_left_s(self) -> float | None:
        """`left_s` as this peer reports it to others, or None if it does not know the time or rounds are untimed."""
        ...

    @property
    def pause_s(self) -> float:
        """The pause between two polls of the leader."""
        ...

    @property
    def ends_steps(self) -> bool:
        """Whether the trainer should deliver its update now, with the steps that it has made."""
        ...

    @property
    def is_busy(self) -> bool:
        """Whether a round of fixed work is under way, which a record without updates would only disturb."""
        ...

    @property
    def steps_needed_until_s(self) -> float:
        """The last time at which the open round still needed peers that were at their inner steps, or 0."""
        ...

    def begin(
        self, run: Run, voter_set: VoterSet, round_number: int, last_roster: Roster | None, roster_s: float | None
    ) -> None:
        """Open a new round.

        Args:
            last_roster: The roster of the previous record.
            roster_s: When this peer received that roster, or None if it was not in it.
        """
        ...

    def returning_voter_wait_s(self, run: Run) -> float:
        """Return how long a round waits for a voter whose trainer was idle, and may be about to return."""
        ...

    def receive_time_left(self, left_s: float) -> None:
        """Learn another peer's `reported_left_s`."""
        ...

    def note_announcements(self) -> None:
        """Learn from the announcements, which have just been read from the DHT."""
        ...

    def cancel_extension(self) -> None:
        """Let the open round be due without an extension."""
        ...

    def wait_for_steps(self, ballot: wire.Ballot, joined: Set[PeerId], dead: Set[PeerId]) -> StepsWait | None:
        """Return a leader's wait for the remaining trainers, or None if rounds never wait for inner steps."""
        ...

    def needs_training(self, dead: Set[PeerId]) -> bool:
        """Return whether any leader would still have to wait for peers at their inner steps."""
        ...


def due_rule(run: Run, announced: Announced, followers: Followers) -> DueRule:
    """Return the rule that a run's charter names. No amendment changes its kind."""
    if run.charter.training.due == "seconds":
        return AfterSeconds(run)
    return AfterSteps(run, announced, followers)


class AfterSeconds:
    """The `DueRule` under which a round is due `round_seconds` after the previous roster.

    All peers of a roster receive it within moments, so they agree on the time without comparing wall clocks. A peer
    that was not in the roster learns the time from the leader.
    """

    # Timed rounds never wait for inner steps, so these and the last three methods have nothing to report.
    is_busy = False
    steps_needed_until_s = 0.0

    def __init__(self, run: Run) -> None:
        self._run = run
        self._knows_time = False
        self._due_s = monotonic_s() + run.charter.training.round_seconds
        self._unextended_due_s = self._due_s

    @property
    def left_s(self) -> float:
        return max(0.0, self._due_s - monotonic_s())

    @property
    def reported_left_s(self) -> float | None:
        return self.left_s if self._knows_time else None

    @property
    def pause_s(self) -> float:
        return poll_interval_s(self._run)

    @property
    def ends_steps(self) -> bool:
        return self.left_s == 0

    def returning_voter_wait_s(self, run: Run) -> float:
        return update_grace_s(run)

    def begin(
        self, run: Run, voter_set: VoterSet, round_number: int, last_roster: Roster | None, roster_s: float | None
    ) -> None:
        self._run = run
        was_in_roster = roster_s is not None
        if was_in_roster and last_roster is not None and not last_roster.has_updates:
            return  # a record without updates does not restart the timer

        now_s = monotonic_s()
        round_s = run.charter.training.round_seconds
        self._knows_time = was_in_roster
        began_s = now_s if roster_s is None else roster_s
        self._unextended_due_s = max(began_s + round_s, now_s + _QUIET_SHARE * round_s)
        self._due_s = max(self._unextended_due_s, began_s + _extended_round_s(run, last_roster))

    def cancel_extension(self) -> None:
        self._due_s = min(self._due_s, self._unextended_due_s)

    def receive_time_left(self, left_s: float) -> None:
        self._knows_time = True
        # The due time only ever becomes earlier, so that no peer can postpone rounds.
        if 0 <= left_s < self.left_s:
            self._due_s = monotonic_s() + left_s

    def note_announcements(self) -> None:
        return None

    def wait_for_steps(self, ballot: wire.Ballot, joined: Set[PeerId], dead: Set[PeerId]) -> None:
        return None

    def needs_training(self, dead: Set[PeerId]) -> bool:
        return False


def _extended_round_s(run: Run, last_roster: Roster | None) -> float:
    """Return the length of a timed round according to the last roster, which is the same for every peer.

    Its speeds and requests are mere claims, but no claim takes the length out of the charter's range.
    """
    training = run.charter.training
    if last_roster is None:
        return training.round_seconds
    if not last_roster.has_updates:
        return training.longest_round_s  # the leader can correct this guess only towards an earlier time
    contributors = [participant for participant in last_roster.participants if participant.contributes]
    tokens_per_s = sum(participant.tokens_per_s for participant in contributors)
    wanted_s = median_high(participant.wanted_round_s for participant in contributors)
    return training.round_s_at(tokens_per_s, wanted_s)


@dataclass
class StillTraining:
    """Finds the peers that are at their inner steps, according to their own announcements.

    No round may wait for a dead peer, so an announcement counts only for a short while unless it is renewed.
    """

    _newest_at: dict[PeerId, float] = field(default_factory=dict[PeerId, float])
    """The timestamp in each peer's newest announcement, by that peer's clock."""
    _renewed_s: dict[PeerId, float] = field(default_factory=dict[PeerId, float])
    """When that announcement was first seen, by this peer's clock."""
    doubted: set[PeerId] = field(default_factory=set[PeerId])
    """The peers whose announcements are no longer believed, because a hung trainer looks like a slow one."""

    def of_round(
        self, peers: Set[PeerId], announced: Mapping[PeerId, wire.Announcement], round_number: int, now_s: float
    ) -> frozenset[PeerId]:
        """Return those of `peers` that have recently announced that they train for this round."""
        training: list[PeerId] = []
        for peer in peers & announced.keys():
            announcement = announced[peer]
            if peer not in self._newest_at or announcement.at > self._newest_at[peer]:
                self._newest_at[peer] = announcement.at
                self._renewed_s[peer] = now_s

            claims_training = announcement.round == round_number and announcement.phase == "training"
            is_fresh = now_s - self._renewed_s[peer] <= RENEWED_WITHIN_S
            if claims_training and is_fresh and peer not in self.doubted:
                training.append(peer)
        return frozenset(training)


class RoundStarts:
    """Remembers when each trainer was first seen in the round that it announces."""

    def __init__(self) -> None:
        self._starts: dict[PeerId, tuple[int, float]] = {}
        """For each trainer, its round and the time at which it began, by this peer's clock."""

    def note(self, announced: Mapping[PeerId, wire.Announcement], now_s: float) -> None:
        """Note the trainers that have moved to another round, and forget the peers that announce no training."""
        starts: dict[PeerId, tuple[int, float]] = {}
        for peer, announcement in announced.items():
            if announcement.phase not in TRAINING_PHASES:
                continue
            known = self._starts.get(peer)
            is_same_round = known is not None and known[0] == announcement.round
            starts[peer] = self._starts[peer] if is_same_round else (announcement.round, now_s)
        self._starts = starts

    def delays_s(self, peers: Set[PeerId], round_number: int, now_s: float) -> dict[PeerId, float]:
        """Return how much later than their median these peers began a round, which is negative for the early ones.

        A peer that is still in the round before counts as beginning now. Peers in any other round are left out.
        """
        began_s: dict[PeerId, float] = {}
        behind: list[PeerId] = []
        for peer in peers & self._starts.keys():
            announced_round, start_s = self._starts[peer]
            if announced_round == round_number:
                began_s[peer] = start_s
            elif announced_round == round_number - 1:
                behind.append(peer)
        if not began_s:
            return {}

        usual_s = median_low(began_s.values())
        began_s |= dict.fromkeys(behind, now_s)
        return {peer: start_s - usual_s for peer, start_s in began_s.items()}


class AfterSteps:
    """The `DueRule` under which a round is due when the trainers have made their steps or tokens.

    Peers are unequal, and a round may take hours. So the leader's deadline starts only when half of the trainers have
    joined, and does not run while the round cannot do without those that are still training. Nor does it run while a
    trainer makes up for a late start, since a slow link takes longer to receive and verify the last round's results.
    """

    # There is no timer: an update is due as soon as it exists, and trainers are never cut short.
    left_s = 0.0
    reported_left_s = None
    ends_steps = False

    def __init__(self, run: Run, announced: Announced, followers: Followers) -> None:
        self._run = run
        self._announced = announced
        self._followers = followers
        self._voter_set = VoterSet.genesis(run)
        self._round = 0
        self._member_of: dict[PeerId, str] = {}
        """The member of each peer that is known to take part in the open round."""
        self._began_s = monotonic_s()
        self.steps_needed_until_s = 0.0
        self._round_durations_s = deque[float](maxlen=_ROUNDS_REMEMBERED)
        self._still_training = StillTraining()
        self._starts = RoundStarts()
        self._enough_done_s: float | None = None
        """Since when enough trainers have been done for the open round to go ahead."""

    @property
    def pause_s(self) -> float:
        return untimed_pause_s(max(self._median_round_s, monotonic_s() - self._began_s))

    @property
    def is_busy(self) -> bool:
        phases = (announcement.phase for announcement in self._announced().values())
        return not self._is_overlong and any(phase in TRAINING_PHASES for phase in phases)

    def begin(
        self, run: Run, voter_set: VoterSet, round_number: int, last_roster: Roster | None, roster_s: float | None
    ) -> None:
        now_s = monotonic_s()
        has_timed_last_round = self._round != 0
        if has_timed_last_round and last_roster is not None and last_roster.has_updates:
            self._round_durations_s.append(now_s - self._began_s)
            contributors = {participant.peer for participant in last_roster.participants if participant.contributes}
            self._still_training.doubted -= contributors

        self._run = run
        self._voter_set = voter_set
        self._round = round_number
        self._began_s = now_s
        self.steps_needed_until_s = 0.0
        self._enough_done_s = None

        members = dict(voter_set.members)
        self._member_of = {peer: members.get(peer, peer) for peer in voter_set.peers}
        # The voters may be only a few of the trainers, so add the last roster, unless the founders have replaced it.
        if last_roster is not None and not voter_set.restarts:
            for participant in last_roster.participants:
                if not participant.leaves:
                    self._member_of[participant.peer] = participant.member

    def returning_voter_wait_s(self, run: Run) -> float:
        return update_grace_s(run) + run.charter.deadlines.ceiling_s / 2  # a new job's first step may outlast a round

    def receive_time_left(self, left_s: float) -> None:
        return None

    def cancel_extension(self) -> None:
        """Do nothing, because only timed rounds are extended."""

    def note_announcements(self) -> None:
        self._starts.note(self._announced(), monotonic_s())

    def wait_for_steps(self, ballot: wire.Ballot, joined: Set[PeerId], dead: Set[PeerId]) -> StepsWait:
        needed = self._needed_trainers(joined, dead)
        if needed and self._is_overlong:
            self._still_training.doubted |= needed
            needed = frozenset[PeerId]()

        # The deadline runs from the median join, not the first. On average that matches what followers measure to adapt
        # the deadline, which is the time from their own join to the last one.
        trainers = self._trainers()
        half_joined_s = self._followers.waiting_since_s(self._round, ballot, trainers, max(1, len(trainers) // 2))
        if half_joined_s is None:
            return StepsWait(None, needed)
        return StepsWait(max(half_joined_s, self.steps_needed_until_s), needed)

    def needs_training(self, dead: Set[PeerId]) -> bool:
        if self._voter_set.faults and self._is_overlong:
            return False  # a faulty leader would never stop waiting by itself
        return bool(self._needed_trainers(frozenset(), dead))

    def _needed_trainers(self, joined: Set[PeerId], dead: Set[PeerId]) -> frozenset[PeerId]:
        """Return the trainers for which the round waits before its deadline starts.

        Whenever there are such peers, `steps_needed_until_s` moves to the present.
        """
        now_s = monotonic_s()
        needed = self._essential_trainers(joined, dead, now_s)
        if needed:
            self._enough_done_s = None
        else:
            if self._enough_done_s is None:
                self._enough_done_s = now_s
            needed = self._late_starters(dead, now_s - self._enough_done_s, now_s) - joined

        if needed:
            self.steps_needed_until_s = now_s
        return needed

    def _late_starters(self, dead: Set[PeerId], waited_s: float, now_s: float) -> frozenset[PeerId]:
        """Return the trainers without an update whose start was delayed by more than the round has waited for them.

        A delay counts only as far as the charter's slowest link explains it, because any peer can pretend to be late.
        """
        announced = self._announced()
        max_delay_s = HEADROOM * self._run.vector_transfer_s
        late: list[PeerId] = []
        for peer, delay_s in self._starts.delays_s(self._trainers() - dead, self._round, now_s).items():
            entry = announced.get(peer)
            owes_update = entry is not None and (entry.round < self._round or entry.phase == "training")
            if owes_update and min(delay_s, max_delay_s) > max(waited_s, _MIN_START_DELAY_S):
                late.append(peer)
        return frozenset(late) - self._still_training.doubted

    def _essential_trainers(self, joined: Set[PeerId], dead: Set[PeerId], now_s: float) -> frozenset[PeerId]:
        """Return the peers at their inner steps if they are most trainers, or a quorum or a secure sum needs them."""
        announced = self._announced()
        live_voters = self._voter_set.voters - dead
        all_training = self._still_training.of_round(announced.keys() - dead, announced, self._round, now_s) - joined
        trainers = self._trainers() - dead
        training = all_training & trainers
        finished = trainers - all_training

        # The round can go ahead if half of the trainers are done, and neither a quorum nor a secure sum needs the rest.
        is_half_done = self._count_parties(training) <= self._count_parties(finished)
        if self._are_too_few_for_secure_sum(finished):
            training = all_training  # including a member that has just returned, and is in no record yet
        elif self._voter_set.has_quorum(live_voters - training) and is_half_done:
            return frozenset()

        # Waiting is pointless if even all the live voters together are no quorum.
        if not training or not self._voter_set.has_quorum(live_voters):
            return frozenset()
        return training

    def _count_parties(self, peers: Set[PeerId]) -> int:
        if self._run.charter.peers_per_member:
            return len({self._member_of[peer] for peer in peers})
        return len(peers)

    def _are_too_few_for_secure_sum(self, peers: Set[PeerId]) -> bool:
        return self._run.secure is not None and len({self._member_of[peer] for peer in peers}) < SECURE_MEMBERS

    def _trainers(self) -> set[PeerId]:
        """Return the known participants, apart from those that announce no training."""
        announced = self._announced()
        return {peer for peer in self._member_of if peer not in announced or announced[peer].phase != "auxiliary"}

    @property
    def _median_round_s(self) -> float:
        return median(self._round_durations_s) if self._round_durations_s else 0.0

    @property
    def _is_overlong(self) -> bool:
        """Whether the round has lasted so long that the remaining trainers have probably hung."""
        ceiling_s = scaled_deadlines(self._run, Phase.JOIN).ceiling_s
        limit_s = max(_OVERLONG_CEILINGS * ceiling_s, _OVERLONG_ROUNDS * self._median_round_s)
        return monotonic_s() - self._began_s > limit_s
