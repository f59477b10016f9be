"""Reads a run's rounds from a state folder, or from the records that a visit has fetched.

A withdrawal of data compares these histories with the *trails* of a member's peers (`withdrawal.py`). A trail says
which data sets a peer had in each session, from one start to the next stop, and which updates its ledger lists.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from swarm.chain.position import ChainPosition, walk_stored_chain
from swarm.chain.records import LoadRecord
from swarm.chain.run import Run
from swarm.charter.revocation import Revocation
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.auditing.withdrawal import Round, Trail
from swarm.sovereignty.sessions import read_sessions
from swarm.storage.past_rounds import record_reader, to_audit_round


@dataclass(frozen=True)
class FolderHistory:
    """The verified rounds of one chain."""

    rounds: list[Round]
    end: ChainPosition
    term: int
    """The term of the next round. Every restart begins a higher one."""
    peers_by_member: dict[str, set[PeerId]]
    withdrawals: dict[Revocation, int]
    """The members' withdrawals of data, each with the round whose record carries it."""
    place: str = ""
    """The state folder, or "" for the records of a visit."""
    last_start_s: float = 0.0
    """The Unix time at which the folder's peer last began to train."""

    @property
    def recency(self) -> tuple[int, int, float]:
        """A key that sorts from stale to current. A chain that has followed a rollback wins with fewer rounds."""
        return self.term, self.end.round, self.last_start_s


def read_chain(run: Run, load_record: LoadRecord, term: int = 0) -> FolderHistory:
    """Verify a chain of records. `term` is that of a restart which no record follows yet, if there is one."""
    rounds: list[Round] = []
    end = ChainPosition.genesis(run)
    peers_by_member: dict[str, set[PeerId]] = defaultdict(set)
    withdrawals: dict[Revocation, int] = {}
    for position, decided in walk_stored_chain(run, load_record):
        end = position
        rounds.append(to_audit_round(decided))
        for participant in decided.roster.participants:
            peers_by_member[participant.member].add(participant.peer)
        for revocation in position.rules.revoked.withdrawals:
            withdrawals.setdefault(revocation, position.round)
    return FolderHistory(rounds, end, max(term, end.voter_set.term), dict(peers_by_member), withdrawals)


def read_history(run: Run, state: Path) -> FolderHistory:
    """Verify the chain in a state folder."""
    sessions = read_sessions(state)
    last_start_s = sessions[-1].at if sessions else 0.0
    return replace(read_chain(run, record_reader(state)), place=str(state), last_start_s=last_start_s)


def members_of(trails: Sequence[Trail], history: FolderHistory) -> set[str]:
    """Return the members whose peers wrote these trails. A new peer is in no record yet, but its sessions name one."""
    own_peers = {trail.peer for trail in trails}
    on_record = {member for member, peers in history.peers_by_member.items() if not peers.isdisjoint(own_peers)}
    in_sessions = {artefact.owner for trail in trails for session in trail.sessions for artefact in session.data}
    return on_record | in_sessions
