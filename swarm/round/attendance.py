"""Tells which peers work on the open round, from their announcements and earlier rosters."""

from collections.abc import Set

from swarm.chain.roster import Roster
from swarm.compat.charters import is_outdated
from swarm.identity.peer_id import PeerId
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica

FORGOTTEN_AFTER_ROUNDS = 64
"""Rounds after the last absence until a peer that announces nothing is given another chance."""
TRAINING_PHASES = ("training", "ready")
_WORKING_PHASES = (*TRAINING_PHASES, "auxiliary")
"""Phases that peers announce while they are about to join a round."""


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
        self.outlaws: frozenset[PeerId] = frozenset()
        """Electors whose passport on the last record is no longer valid."""
        self.absences = Absences()
        self.seated: frozenset[PeerId] = frozenset()
        """The peers of the last roster that stay. Announcements lag behind short rounds."""

    def outdated(self) -> frozenset[PeerId]:
        """Peers that have to upgrade before they can share a round with this one."""
        charter = self._replica.run.charter
        return frozenset(peer for peer, entry in self._peer.announced().items() if is_outdated(charter, entry.release))

    def shunned(self) -> frozenset[PeerId]:
        """Peers that no attempt waits for or follows."""
        return self.outlaws | self.outdated()

    def unheard(self) -> frozenset[PeerId]:
        """Electors without a current announcement. Witnesses never announce anything and are left out."""
        electorate = self._replica.electorate
        return electorate.voters - electorate.witnesses - self._peer.announced().keys() - {self._peer.me}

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

    def have_dialable(self) -> bool:
        """Whether a peer other than this one could lead."""
        others = (entry for peer, entry in self._peer.announced().items() if peer != self._peer.me)
        return any(entry.dialable and entry.phase in _WORKING_PHASES for entry in others)

    def saw_roster(self, roster: Roster) -> None:
        """Remembers the peers that announced work on this round and are not in its roster."""
        self.seated = frozenset(seat.peer for seat in roster.seats if not seat.leaves)
        self.absences.saw(roster.round, roster.index.keys(), self.at_work() - roster.index.keys())
