"""Plans the rollback of a run to a round before a withdrawn data set was used.

A *restart* is a document by which the founders make the run continue from an earlier round, with a new set of voters.
This module chooses those voters, and composes the command that writes the document. It changes nothing itself.
"""

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from peers.tools.lineage.folder_history import FolderHistory, members_of
from swarm.chain.position import ChainPosition, stored_position
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sovereignty.auditing.withdrawal import Trail
from swarm.storage.past_rounds import record_reader
from swarm.text.escaping import shell_word

RESTART_FILE = "restart.json"


@dataclass(frozen=True)
class Restart:
    """A plan for rolling the run back to a round before the data set was used."""

    round: int
    record: str
    """Hex digest of that round's record."""
    state: str
    """The state folder that can restore the round."""
    voters: tuple[PeerId, ...]
    command: str
    """The command that writes the restart for the founders to sign."""


def plan_restart(
    run: Run, state: Path, round_number: int, history: FolderHistory, trail: Trail, trainers: Collection[PeerId]
) -> Restart:
    """Plan a restart from a round that `state` can restore. Raises StateError if that round's record is damaged.

    `history` and `trail` are those of the member's most current folder.
    """
    position = stored_position(run, record_reader(state), round_number)
    if position is None:
        raise StateError(f"the record of round {round_number} in {state} is damaged")
    voters = _restart_voters(position, history, trail, trainers)

    argv = [RESTART_FILE, "--charter", state / CHARTER_NAME, "--state", state, "--round", str(round_number)]
    members_then = dict(position.voter_set.members)
    for peer, member in voters.items():
        # `charter restart new` looks members up in the record of that round, which lacks later peers.
        needs_member = member and members_then.get(peer) != member
        argv += ["--peer", f"{member}={peer}" if needs_member else peer]
    command = f"tapestry charter restart new {' '.join(map(shell_word, argv))}"
    return Restart(round_number, position.digest.hex(), str(state), tuple(voters), command)


def _restart_voters(
    position: ChainPosition, history: FolderHistory, trail: Trail, trainers: Collection[PeerId]
) -> dict[PeerId, str]:
    """Return the voters of a restart from `position`, each with its member ("" if it votes by itself).

    They are the voters of the newest record, because those of an old round may have left for good. Some of `trainers`,
    the withdrawing member's own peers, may have left too. So the peer with the most current folder replaces them all.
    """
    newest = history.end.voter_set
    own_peer = trail.peer
    member_of = dict(newest.members)
    peers = newest.peers - newest.withdrawn(history.end.rules)
    # Where members vote, this one must do so too, although its peer gave up its vote when it was stopped.
    member_should_vote = bool(newest.members) or not peers.isdisjoint(trainers)
    if own_peer is not None and member_should_vote:
        peers = peers.difference(trainers) | {own_peer}
        if newest.members:
            own_member = min(members_of([trail], history), default="")
            member_of.setdefault(own_peer, own_member)

    # A restart can name only members of the charter that was in force in its round.
    charter = position.rules.charter
    allowed = {"", *(member.name for member in charter.members)}
    if charter.admits_volunteers:
        allowed.add(OPEN_MEMBER)
    voters = {peer: member_of.get(peer, "") for peer in sorted(peers) if member_of.get(peer, "") in allowed}
    if voters:
        return voters
    # None of today's voters qualifies, so those of that round remain.
    return dict.fromkeys(sorted(position.voter_set.peers), "")
