"""Reads what one state folder shows of a run's rounds and of its own peer's part in them.

`tapestry audit withdraw` compares these histories to trace a data set (`withdrawal.py`). A *session* lasts from one
start of the peer to its next stop. The peer's *trail* says which data sets it had in each session, and which updates
its ledger lists.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from swarm.chain.position import ChainPosition, walk_stored_chain
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.auditing.withdrawal import Round, Trail
from swarm.storage.past_rounds import read_trail, record_reader, to_audit_round


@dataclass(frozen=True)
class FolderHistory:
    """The verified rounds in one state folder, and the evidence of what its peer did in them."""

    trail: Trail
    """The peer's training sessions, and the updates that its ledger lists."""
    rounds: list[Round]
    end: ChainPosition
    peers_by_member: dict[str, set[PeerId]]

    @property
    def recency(self) -> tuple[int, int, float]:
        """A key that sorts folders from stale to current.

        Every restart begins a higher term, so a folder that has followed a rollback wins although it has fewer rounds.
        """
        last_start_s = self.trail.sessions[-1].at if self.trail.sessions else 0.0
        return self.end.voter_set.term, self.end.round, last_start_s


def read_history(run: Run, state: Path) -> FolderHistory:
    rounds: list[Round] = []
    end = ChainPosition.genesis(run)
    peers_by_member: dict[str, set[PeerId]] = defaultdict(set)
    for position, decided in walk_stored_chain(run, record_reader(state)):
        end = position
        rounds.append(to_audit_round(decided))
        for participant in decided.roster.participants:
            peers_by_member[participant.member].add(participant.peer)
    return FolderHistory(read_trail(state), rounds, end, dict(peers_by_member))


def members_of(trails: Sequence[Trail], history: FolderHistory) -> set[str]:
    """Return the members whose peers wrote these trails. A new peer is in no record yet, but its sessions name one."""
    own_peers = {trail.peer for trail in trails}
    on_record = {member for member, peers in history.peers_by_member.items() if not peers.isdisjoint(own_peers)}
    in_sessions = {artefact.owner for trail in trails for session in trail.sessions for artefact in session.data}
    return on_record | in_sessions
