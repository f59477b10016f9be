"""Tracks which other peers can be expected in the open round.

Peers announce their round and phase in the DHT every few seconds. `Attendance` combines those announcements with the
recent rosters, so that a leader knows whom to wait for, and a voter knows when another voter has to be replaced.
"""

from collections.abc import Set

from swarm.chain.roster import Roster
from swarm.charter import passport as passports
from swarm.charter.admission import may_vote
from swarm.charter.rules import SECURE_MEMBERS
from swarm.identity.peer_id import PeerId
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica

FORGOTTEN_AFTER_ROUNDS = 64
"""A peer's absences are forgotten this many rounds after the last one, which gives it another chance."""
TRAINING_PHASES = ("training", "ready")
"""The phases that a peer announces while its trainer is at work, or has an update."""
_WORKING_PHASES = (*TRAINING_PHASES, "auxiliary")
"""The phases that a peer announces while it is about to join a round."""


class Absences:
    """Counts for each peer how many rosters in a row it has missed although it was expected.

    A count expires after a number of rounds rather than with the peer's announcement. Otherwise a peer that falls
    silent now and then would be waited for anew each time.
    """

    def __init__(self) -> None:
        self._missed: dict[PeerId, tuple[int, int]] = {}
        """For each peer, the number of absences and the round of the last one."""

    def __getitem__(self, peer: PeerId) -> int:
        count, _ = self._missed.get(peer, (0, 0))
        return count

    def saw(self, round_number: int, present: Set[PeerId], missing: Set[PeerId]) -> None:
        """Count an absence for each missing peer of a roster, and clear the counts of those that are present."""
        for peer in missing:
            self._missed[peer] = (self[peer] + 1, round_number)
        oldest_round = round_number - FORGOTTEN_AFTER_ROUNDS
        self._missed = {
            peer: (count, last_round)
            for peer, (count, last_round) in self._missed.items()
            if peer not in present and last_round > oldest_round
        }


class Attendance:
    """One peer's view of who is taking part in the open round."""

    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self._peer = peer
        self._replica = replica
        self.unadmitted: frozenset[PeerId] = frozenset()
        """The peers whose passport in the last record is no longer valid. No attempt waits for them or follows them."""
        self.absences = Absences()
        self.last_participants: frozenset[PeerId] = frozenset()
        """The peers of the last roster that are not leaving. In short rounds, announcements lag behind this."""
        self.without_trainer: set[PeerId] = set()
        """The auxiliary peers of the last roster."""

    def set_unadmitted(self, peers: frozenset[PeerId]) -> None:
        """Replace the set of peers whose passports are no longer valid."""
        self.unadmitted = peers

    def saw_roster(self, roster: Roster) -> None:
        """Remember a roster's peers, and count an absence for those that announced work but are not in it."""
        participants = roster.participants
        self.last_participants = frozenset(participant.peer for participant in participants if not participant.leaves)
        self.without_trainer = {participant.peer for participant in participants if participant.is_auxiliary}
        self.absences.saw(roster.round, roster.index.keys(), self.expected_in_round() - roster.index.keys())

    def unannounced_voters(self) -> frozenset[PeerId]:
        """Return the other voters that have no current announcement, apart from witnesses, which never make one."""
        voter_set = self._replica.voter_set
        return voter_set.voters - voter_set.witnesses - self._peer.announced().keys() - {self._peer.me}

    def replaceable_voters(self) -> frozenset[PeerId]:
        """Return the unannounced voters that a record would replace."""
        return self._replica.voter_set.replaceable(self.unannounced_voters())

    def expected_in_round(self) -> set[PeerId]:
        """Return the peers that announce work on the open round, or on the last one if they were not absent from it."""
        round_number = self._replica.round
        peers: set[PeerId] = set()
        for peer, entry in self._peer.announced().items():
            is_just_behind = entry.round == round_number - 1 and not self.absences[peer]
            if entry.phase in _WORKING_PHASES and (entry.round == round_number or is_just_behind):
                peers.add(peer)
        return peers

    def working(self) -> set[PeerId]:
        """Return the peers that announce work on any round."""
        return {peer for peer, entry in self._peer.announced().items() if entry.phase in _WORKING_PHASES}

    def auxiliary(self) -> set[PeerId]:
        """Return the peers that announce no training, and join when they are called."""
        return {peer for peer, entry in self._peer.announced().items() if entry.phase == "auxiliary"}

    def idle_voters(self) -> set[PeerId]:
        """Return the voters that have a trainer, but currently announce no training."""
        return (self.auxiliary() & self._replica.voter_set.peers) - self.without_trainer

    def have_trainer(self) -> bool:
        """Return whether any peer announces that it trains."""
        return any(entry.phase in TRAINING_PHASES for entry in self._peer.announced().values())

    def have_update(self) -> bool:
        """Return whether any peer announces an update for the open round."""
        announcements = self._peer.announced().values()
        return any(entry.phase == "ready" and entry.round == self._replica.round for entry in announcements)

    def lack_updates(self) -> bool:
        """Return whether enough members train for a secure sum, but too few of them have their updates yet."""
        member_of = dict(self._replica.voter_set.members)
        training_members: set[str] = set()
        ready_members: set[str] = set()
        for peer, entry in self._peer.announced().items():
            if entry.round != self._replica.round or entry.phase not in TRAINING_PHASES:
                continue
            member = member_of.get(peer, peer)
            training_members.add(member)
            if entry.phase == "ready":
                ready_members.add(member)
        return len(ready_members) < SECURE_MEMBERS <= len(training_members)

    def have_dialable(self) -> bool:
        """Return whether a peer other than this one could lead."""
        others = (entry for peer, entry in self._peer.announced().items() if peer != self._peer.me)
        dialable = (entry for entry in others if entry.dialable and entry.phase in _WORKING_PHASES)
        members = (passports.decode(entry.passport).payload.member for entry in dialable)
        return any(may_vote(self._replica.run.charter, member) for member in members)
