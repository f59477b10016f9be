"""Tells which peers work on the open round, from their announcements and earlier rosters."""

from collections import deque
from collections.abc import Callable, Mapping, Set
from statistics import median
from typing import Protocol

from swarm.chain.electorate import Electorate
from swarm.chain.roster import Roster
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.absences import Absences
from swarm.round.deadlines import Phase
from swarm.round.open_round import OpenRound
from swarm.round.still_training import StillTraining

_LONG_CEILINGS = 10
_LONG_ROUNDS = 3
"""A leader waits for peers at their inner steps for so many of the charter's ceilings, or usual rounds if longer."""
_TRAINING_PHASES = ("training", "ready")
_WORKING_PHASES = (*_TRAINING_PHASES, "auxiliary")
"""Phases that peers announce while they are about to join a round."""


class _Seen(Protocol):
    """The part of a peer's `Context` that tells about other peers."""

    open: OpenRound
    announced: Callable[[], Mapping[PeerId, wire.Announcement]]

    @property
    def me(self) -> PeerId: ...
    @property
    def round(self) -> int: ...
    @property
    def electorate(self) -> Electorate: ...
    def ceiling_s(self, phase: Phase) -> float: ...


class Attendance:
    """The attendance of the open round, as one peer sees it."""

    def __init__(self, ctx: _Seen) -> None:
        self._ctx = ctx
        self.absences = Absences()
        self._rounds_s = deque[float](maxlen=5)
        self._still_training = StillTraining()
        self.seated: frozenset[PeerId] = frozenset()
        """The peers of the last roster that stay. Announcements lag behind short rounds."""

    def at_inner_steps(self, here: Set[PeerId] = frozenset(), dead: Set[PeerId] = frozenset()) -> frozenset[PeerId]:
        """The electors that say they are still at their inner steps, if a quorum needs them.

        `here` are the peers that have come. `dead` are those that do not answer, whatever they announce.
        """
        ctx = self._ctx
        voters, now_s = ctx.electorate.voters - dead, monotonic_s()
        training = self._still_training.of_round(voters, ctx.announced(), ctx.round, now_s) - here
        quorum = ctx.electorate.has_quorum
        if not training or quorum(voters - training) or not quorum(voters):
            return frozenset()
        ctx.open.early_s = now_s
        return training

    def awaited(self, here: Set[PeerId], dead: Set[PeerId] = frozenset()) -> frozenset[PeerId]:
        """Like `at_inner_steps`, but with a time limit: for a leader, since all others wait for it.

        An elector still missing at the limit counts as hanging, whatever it announces, until it gives an update again.
        """
        training = self.at_inner_steps(here, dead)
        usual_s = median(self._rounds_s) if self._rounds_s else 0.0
        longest_s = max(_LONG_CEILINGS * self._ctx.ceiling_s(Phase.JOIN), _LONG_ROUNDS * usual_s)
        if monotonic_s() - self._ctx.open.began_s <= longest_s:
            return training
        self._still_training.doubted |= training
        return frozenset()

    def unheard(self) -> frozenset[PeerId]:
        """Electors without a current announcement. Witnesses never announce anything and are left out."""
        electorate = self._ctx.electorate
        return electorate.voters - electorate.witnesses - self._ctx.announced().keys() - {self._ctx.me}

    def at_work(self) -> set[PeerId]:
        """Peers that announce work on the open round, or on the last one unless they were missed in it."""
        number = self._ctx.round
        return {
            peer
            for peer, entry in self._ctx.announced().items()
            if entry.phase in _WORKING_PHASES
            and (entry.round == number or (entry.round == number - 1 and not self.absences[peer]))
        }

    def working(self) -> set[PeerId]:
        """Peers that announce work on any round."""
        return {peer for peer, entry in self._ctx.announced().items() if entry.phase in _WORKING_PHASES}

    def have_trainer(self) -> bool:
        return any(entry.phase in _TRAINING_PHASES for entry in self._ctx.announced().values())

    def have_dialable(self) -> bool:
        """Whether a peer other than this one could lead."""
        others = (entry for peer, entry in self._ctx.announced().items() if peer != self._ctx.me)
        return any(entry.dialable and entry.phase in _WORKING_PHASES for entry in others)

    def saw_roster(self, roster: Roster) -> None:
        """Remembers the peers that announced work on this round and are not in its roster."""
        self._still_training.doubted -= {seat.peer for seat in roster.seats if seat.contributes}
        self.seated = frozenset(seat.peer for seat in roster.seats if not seat.leaves)
        self.absences.saw(roster.round, roster.index.keys(), self.at_work() - roster.index.keys())

    def round_took(self, seconds: float) -> None:
        self._rounds_s.append(seconds)
