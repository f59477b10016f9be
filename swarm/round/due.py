"""Tells when the updates of the open round are due. The charter names the rule, and attendance says whom to wait for.

    seconds          `round_seconds` after the last roster with updates. Trainers then give their steps so far
    steps, tokens    when every trainer has made its update, or at a deadline that follows the earlier rounds

Under a token target, trainers plan their steps so that they end together (`swarm.node.training.round_length`).
"""

from collections import deque
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field
from statistics import median
from typing import Protocol

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.rules import SECURE_MEMBERS
from swarm.clock import monotonic_s
from swarm.compat.charters import is_outdated, is_outdated_witness
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.deadlines import Phase, scaled_deadlines
from swarm.round.followers import Followers
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica

FORGOTTEN_AFTER_ROUNDS = 64
"""Rounds after the last absence until a peer that announces nothing is given another chance."""
TRAINING_PHASES = ("training", "ready")
_WORKING_PHASES = (*TRAINING_PHASES, "auxiliary")
"""Phases that peers announce while they are about to join a round."""
RENEWED_WITHIN_S = 30.0
"""Peers announce themselves every few seconds. The DHT keeps an announcement for this long."""
_QUIET = 0.2
"""The least share of `round_seconds` after a commit. Late peers catch up then, even if the all-reduce took longer."""
_POLLS_A_ROUND = 20
_SHORTEST_POLL_S, _LONGEST_POLL_S = 0.5, 15.0
_UNTIMED_POLL_S = 2.0
"""Without a time to agree on, a poll only finds a dead leader or a missed record."""
_LONG_CEILINGS, _LONG_ROUNDS = 10, 3
"""A leader waits for peers at their inner steps for so many of the charter's ceilings, or usual rounds if longer."""

Announced = Callable[[], Mapping[PeerId, wire.Announcement]]


class Absences:
    """For each peer, the rosters in a row that it missed although it was expected.

    Counts end with rounds and not with announcements. Otherwise a peer that falls silent now and then would be waited
    for each time anew.
    """

    def __init__(self) -> None:
        self._missed: dict[PeerId, tuple[int, int]] = {}
        """Their number, and the round of the last one."""

    def __getitem__(self, peer: PeerId) -> int:
        return self._missed.get(peer, (0, 0))[0]

    def saw(self, round_number: int, here: Set[PeerId], missing: Set[PeerId]) -> None:
        self._missed |= {peer: (self[peer] + 1, round_number) for peer in missing}
        oldest = round_number - FORGOTTEN_AFTER_ROUNDS
        self._missed = {
            peer: (count, last) for peer, (count, last) in self._missed.items() if peer not in here and last > oldest
        }


class Attendance:
    """The attendance of the open round, as one peer sees it."""

    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self._peer, self._replica = peer, replica
        self.unadmitted: frozenset[PeerId] = frozenset()
        """Electors whose passport on the last record is no longer valid."""
        self.absences = Absences()
        self._outdated_witnesses: set[PeerId] = set()
        self.last_participants: frozenset[PeerId] = frozenset()
        """The peers of the last roster that stay. Announcements lag behind short rounds."""
        self._without_trainer: set[PeerId] = set()

    def outdated(self) -> frozenset[PeerId]:
        """Peers that have to upgrade before they can share a round with this one."""
        charter = self._replica.run.charter
        peers = (peer for peer, entry in self._peer.announced().items() if is_outdated(charter, entry.release))
        return frozenset((*peers, *self._outdated_witnesses))

    def saw_witness(self, witness: PeerId, status: wire.Status) -> None:
        if is_outdated_witness(self._replica.run.charter, status.head, self._replica.head.round):
            self._outdated_witnesses.add(witness)
        else:
            self._outdated_witnesses.discard(witness)

    def shunned(self) -> frozenset[PeerId]:
        """Peers that no attempt waits for or follows."""
        return self.unadmitted | self.outdated()

    def unheard(self) -> frozenset[PeerId]:
        """Electors without a current announcement. Witnesses never announce anything and are left out."""
        voter_set = self._replica.voter_set
        return voter_set.voters - voter_set.witnesses - self._peer.announced().keys() - {self._peer.me}

    def at_work(self) -> set[PeerId]:
        """Peers that announce work on the open round, or on the last one unless they were missed in it."""
        number = self._replica.round
        return {
            peer
            for peer, entry in self._peer.announced().items()
            if entry.phase in _WORKING_PHASES
            and (entry.round == number or (entry.round == number - 1 and not self.absences[peer]))
        }

    def working(self) -> set[PeerId]:
        """Peers that announce work on any round."""
        return {peer for peer, entry in self._peer.announced().items() if entry.phase in _WORKING_PHASES}

    def have_trainer(self) -> bool:
        return any(entry.phase in TRAINING_PHASES for entry in self._peer.announced().values())

    def auxiliary(self) -> set[PeerId]:
        """Peers that announce no steps, and join when they are called."""
        return {peer for peer, entry in self._peer.announced().items() if entry.phase == "auxiliary"}

    def idle_voters(self) -> set[PeerId]:
        """Those of them that vote, and have a trainer."""
        return (self.auxiliary() & self._replica.voter_set.peers) - self._without_trainer

    def lack_trainers(self) -> bool:
        """Whether all voters are here, but so many of them are idle that every secure sum would fail."""
        if self._replica.run.secure is None or self.unheard() or not self.idle_voters():
            return False
        members, idle = dict(self._replica.voter_set.members), self.auxiliary()
        return len({members.get(peer, peer) for peer in self._peer.announced().keys() - idle}) < SECURE_MEMBERS

    def have_dialable(self) -> bool:
        """Whether a peer other than this one could lead."""
        others = (entry for peer, entry in self._peer.announced().items() if peer != self._peer.me)
        return any(entry.dialable and entry.phase in _WORKING_PHASES for entry in others)

    def saw_roster(self, roster: Roster) -> None:
        """Remembers the peers that announced work on this round and are not in its roster."""
        self.last_participants = frozenset(
            participant.peer for participant in roster.participants if not participant.leaves
        )
        self._without_trainer = {participant.peer for participant in roster.participants if participant.is_auxiliary}
        self.absences.saw(roster.round, roster.index.keys(), self.at_work() - roster.index.keys())


def poll_s(run: Run) -> float:
    """The least seconds between two questions to the leader."""
    return min(max(run.charter.training.round_seconds / _POLLS_A_ROUND, _SHORTEST_POLL_S), _LONGEST_POLL_S)


def usual_pause_s(run: Run, round_s: float) -> float:
    """The seconds between two such questions, in rounds that take about `round_s`."""
    if run.charter.training.due == "seconds":
        return poll_s(run)
    return min(max(round_s / _POLLS_A_ROUND, _UNTIMED_POLL_S), _LONGEST_POLL_S)


def grace_s(run: Run) -> float:
    """How long a round waits for an update that is due. A slower machine gives its update to a later round."""
    return max(poll_s(run), run.charter.deadlines.floor_s + run.pass_s)


def return_s(run: Run) -> float:
    """How long a round waits for an idle voter that it has called. A new job's first step may outlast short rounds."""
    return grace_s(run) + (run.charter.training.due != "seconds") * run.charter.deadlines.ceiling_s / 2


@dataclass(frozen=True)
class StepsWait:
    """A leader's wait for the trainers that have not joined yet."""

    since_s: float | None
    """When its deadline began to run; None until half of the trainers have joined."""
    training: frozenset[PeerId]
    """Peers at their inner steps that the round cannot do without. The wait begins when they are done."""


class DueRule(Protocol):
    """One peer's view of when the open round is due."""

    @property
    def left_s(self) -> float:
        """Seconds until leaders take updates."""
        ...

    @property
    def stated_s(self) -> float | None:
        """`left_s` for other peers; None if this peer does not know the time, or there is none to agree on."""
        ...

    @property
    def pause_s(self) -> float:
        """Seconds between two questions to the leader."""
        ...

    @property
    def ends_steps(self) -> bool:
        """Whether the trainer should give its update now, with the steps that it has made."""
        ...

    @property
    def is_busy(self) -> bool:
        """Whether a round of fixed work is under way, which a record without updates would only disturb."""
        ...

    @property
    def early_s(self) -> float:
        """Until this time, the open round could not do without peers that were at their inner steps; 0 if never."""
        ...

    def begin(self, run: Run, voter_set: VoterSet, number: int, last: Roster | None, seated_s: float | None) -> None:
        """Opens round `number`, after the record with roster `last`. `seated_s` is when this peer got that roster."""
        ...

    def told(self, left_s: float) -> None:
        """Takes another peer's `stated_s`."""
        ...

    def wait_for_steps(self, ballot: wire.Ballot, here: Set[PeerId], dead: Set[PeerId]) -> StepsWait | None:
        """The wait of a leader whom the peers `here` have joined; None if no round waits for inner steps."""
        ...

    def needs_training(self, dead: Set[PeerId]) -> bool:
        """Whether any leader still has to wait for peers at their inner steps. Its followers then wait as well."""
        ...


def due_rule(run: Run, announced: Announced, participants: Followers) -> DueRule:
    """The rule of a run. No amendment changes its kind."""
    return AfterSeconds(run) if run.charter.training.due == "seconds" else AfterSteps(run, announced, participants)


class AfterSeconds:
    """Every peer of a roster has seen it within moments, so no wall clocks are compared. Others ask the leader."""

    is_busy, early_s = False, 0.0

    def __init__(self, run: Run) -> None:
        self._run = run
        self._is_known = False
        self._due_s = monotonic_s() + run.charter.training.round_seconds

    @property
    def left_s(self) -> float:
        return max(0.0, self._due_s - monotonic_s())

    @property
    def stated_s(self) -> float | None:
        return self.left_s if self._is_known else None

    @property
    def pause_s(self) -> float:
        return poll_s(self._run)

    @property
    def ends_steps(self) -> bool:
        return not self.left_s

    def begin(self, run: Run, voter_set: VoterSet, number: int, last: Roster | None, seated_s: float | None) -> None:
        self._run = run
        if seated_s is not None and last is not None and not last.has_updates:
            return
        now_s, round_s = monotonic_s(), run.charter.training.round_seconds
        self._is_known = seated_s is not None
        self._due_s = max((now_s if seated_s is None else seated_s) + round_s, now_s + _QUIET * round_s)

    def told(self, left_s: float) -> None:
        self._is_known = True
        if 0 <= left_s < self.left_s:  # no peer can put rounds off
            self._due_s = monotonic_s() + left_s

    def wait_for_steps(self, ballot: wire.Ballot, here: Set[PeerId], dead: Set[PeerId]) -> None:
        return None

    def needs_training(self, dead: Set[PeerId]) -> bool:
        return False


@dataclass
class StillTraining:
    """Tells which peers are at their inner steps, by their own announcements.

    No round may wait for a dead peer, so an announcement counts only for a short while unless it is renewed.
    """

    _renewed: dict[PeerId, tuple[float, float]] = field(default_factory=dict[PeerId, tuple[float, float]])
    """For each author, the time in its newest announcement, and this peer's time when that arrived."""
    doubted: set[PeerId] = field(default_factory=set[PeerId])
    """Peers whose announcements are not believed: a trainer that hangs looks like a slow one."""

    def of_round(
        self, peers: Set[PeerId], announced: Mapping[PeerId, wire.Announcement], round_number: int, now_s: float
    ) -> frozenset[PeerId]:
        """Those of `peers` that have lately announced that they train for this round."""
        entries = {peer: announced[peer] for peer in peers & announced.keys()}
        for peer, entry in entries.items():
            known = self._renewed.get(peer)
            if known is None or entry.at > known[0]:
                self._renewed[peer] = entry.at, now_s
        return frozenset(
            peer
            for peer, entry in entries.items()
            if (entry.round, entry.phase) == (round_number, "training")
            and now_s - self._renewed[peer][1] <= RENEWED_WITHIN_S
            and peer not in self.doubted
        )


class AfterSteps:
    """Peers are unequal, and a round may take hours.

    So the deadline runs only from the join of half of the trainers, and not while the round cannot do without those
    that still train.
    """

    left_s, stated_s, ends_steps = 0.0, None, False

    def __init__(self, run: Run, announced: Announced, participants: Followers) -> None:
        self._run, self._announced, self._participants = run, announced, participants
        self._voter_set, self._round = VoterSet.genesis(run), 0
        self._trainers: dict[PeerId, str] = {}
        """The peers that are known to train for the open round, with their members."""
        self._began_s = monotonic_s()
        self.early_s = 0.0
        self._rounds_s = deque[float](maxlen=5)
        self._still_training = StillTraining()

    @property
    def pause_s(self) -> float:
        return usual_pause_s(self._run, max(self._usual_s, monotonic_s() - self._began_s))

    @property
    def is_busy(self) -> bool:
        phases = (entry.phase for entry in self._announced().values())
        return not self._is_overlong and any(phase in TRAINING_PHASES for phase in phases)

    def begin(self, run: Run, voter_set: VoterSet, number: int, last: Roster | None, seated_s: float | None) -> None:
        now_s = monotonic_s()
        if self._round and last is not None and last.has_updates:
            self._rounds_s.append(now_s - self._began_s)
            self._still_training.doubted -= {
                participant.peer for participant in last.participants if participant.contributes
            }
        self._run, self._voter_set, self._round, self._began_s, self.early_s = run, voter_set, number, now_s, 0.0
        members = dict(voter_set.members)
        self._trainers = {peer: members.get(peer, peer) for peer in voter_set.peers}
        if last is not None and not voter_set.restarts:  # a committee is only a few of the trainers
            self._trainers |= {
                participant.peer: participant.member for participant in last.participants if not participant.leaves
            }

    def told(self, left_s: float) -> None:
        return None

    def wait_for_steps(self, ballot: wire.Ballot, here: Set[PeerId], dead: Set[PeerId]) -> StepsWait:
        training = self._needed(here, dead)
        if training and self._is_overlong:
            self._still_training.doubted |= training
            training = frozenset[PeerId]()
        # On average, half of all peers join before any given peer does. So each peer can measure this wait: it is the
        # time from its own join to the last one, however early the first peer came.
        trainers = self._training_peers()
        half_s = self._participants.waiting_since_s(self._round, ballot, trainers, max(1, len(trainers) // 2))
        return StepsWait(None if half_s is None else max(half_s, self.early_s), training)

    def needs_training(self, dead: Set[PeerId]) -> bool:
        return bool(self._needed(frozenset(), dead))

    def _needed(self, here: Set[PeerId], dead: Set[PeerId]) -> frozenset[PeerId]:
        """The peers at their inner steps, if they are most trainers, or if a quorum or a secure sum needs them."""
        announced, voters, now_s = self._announced(), self._voter_set.voters - dead, monotonic_s()
        anybody = self._still_training.of_round(announced.keys() - dead, announced, self._round, now_s) - here
        trainers, quorum = self._training_peers() - dead, self._voter_set.has_quorum
        training, others = anybody & trainers, trainers - anybody
        if self._run.secure is not None and len({self._trainers[peer] for peer in others}) < SECURE_MEMBERS:
            training = anybody  # a member that returns is in no record yet
        elif quorum(voters - training) and len(training) <= len(others):
            return frozenset()
        if not (training and quorum(voters)):
            return frozenset()
        self.early_s = now_s
        return training

    def _training_peers(self) -> set[PeerId]:
        announced = self._announced()
        return {peer for peer in self._trainers if peer not in announced or announced[peer].phase != "auxiliary"}

    @property
    def _usual_s(self) -> float:
        return median(self._rounds_s) if self._rounds_s else 0.0

    @property
    def _is_overlong(self) -> bool:
        ceiling_s = scaled_deadlines(self._run, Phase.JOIN).ceiling_s
        return monotonic_s() - self._began_s > max(_LONG_CEILINGS * ceiling_s, _LONG_ROUNDS * self._usual_s)
