"""Estimates how many messages, or *frames*, a peer sends and receives in a typical round.

`daily.py` turns these counts into bytes. Most bytes travel in *chunk frames*, each of which carries a piece of an
update or of a mean. All others are *small frames*, which come from these activities:

    polls          the peer asks the leader whether a round is due
    lanes          it opens a stream to each *owner*, a peer that averages some of the chunks
    notary calls   it gives its ledger's latest hash to other peers (*notaries*), and swaps receipts with them
    announcements  it renews its entry in the DHT
    clock checks   it compares its clock with those of others
    relaying       a peer behind NAT reaches another through a *dialable* peer, which is one that all can connect to
    leading        the round's leader answers all other peers, and sends them heartbeats
"""

from dataclasses import dataclass

from peers.machine.peer_role import PeerRole
from swarm.node.discovery.announcements import idle_period_s
from swarm.node.discovery.clocks import CHECK_EVERY_S, MAX_ASKED
from swarm.node.reporting.ledger_exchange import MAX_NOTARIES_PER_ROUND
from swarm.reduce.group_tree import MAX_GROUP_PEERS
from swarm.round.attempts.followers import HEARTBEAT_S
from swarm.round.timing.due import poll_interval_s, untimed_pause_s

_FRAMES_PER_REQUEST = 2
"""A poll, the opening of a lane and a request to join each take a hello and one more frame."""
_FRAMES_PER_NOTARY_CALL = 3
_FRAMES_PER_CLOCK_CHECK = 3
_LEADER_FRAMES_PER_PEER = 3
"""The frames that a leader sends to each peer in a round, besides heartbeats and answers to polls."""
_RELAYED_FRAMES = 10
"""The frames that a peer behind NAT sends in a round to query others behind NAT."""
_POLLING_SHARE = 0.8
"""The share of a round during which a peer is assumed to poll."""
_MAX_REDUCING_SHARE = 0.8
"""The largest share of a round that its all-reduce is assumed to take."""
_MIN_ANNOUNCEMENT_PERIOD_S = 5.0


@dataclass(frozen=True, kw_only=True)
class FrameCounts:
    """A peer's average numbers of messages in one round."""

    chunks_sent: float
    chunks_received: float
    small: float
    """The small frames that it sends. It is assumed to receive as many."""
    notary_exchanges: float
    """The notary calls that it makes or answers."""
    announcements: float


def count_frames(peer: PeerRole, round_s: float) -> FrameCounts:
    """Return a peer's numbers of messages in a round of this length."""
    owned = peer.owned_share
    own_updates = 1 if peer.setup.has_trainer else 0
    # For a chunk that it owns, it receives the other trainers' updates and sends the mean to everybody else. For any
    # other chunk, it sends its own update and receives the mean.
    sent_per_chunk = own_updates * (1 - owned) + owned * (peer.run_peers.participants - 1)
    received_per_chunk = owned * (peer.run_peers.trainers - own_updates) + 1 - owned

    return FrameCounts(
        chunks_sent=peer.run.grid.chunks * sent_per_chunk,
        chunks_received=peer.run.grid.chunks * received_per_chunk,
        small=_small_frames(peer, round_s),
        notary_exchanges=_notary_exchanges(peer),
        announcements=_announcements(peer, round_s),
    )


def _small_frames(peer: PeerRole, round_s: float) -> float:
    """Return the number of small frames that a peer sends in a round."""
    participants = peer.run_peers.participants
    dialable = peer.run_peers.dialable
    requests = _polls(peer, round_s) + _lanes(peer) + 1  # the last one asks to join the round
    notary_calls = _notary_calls(peer)
    frames = _FRAMES_PER_REQUEST * requests + _FRAMES_PER_NOTARY_CALL * notary_calls + _announcements(peer, round_s)

    clock_checks = min(MAX_ASKED, participants - 1) * round_s / CHECK_EVERY_S
    clock_frames = _FRAMES_PER_CLOCK_CHECK * clock_checks
    if not peer.is_dialable:
        # Clocks are not compared through relays, so it checks only those of dialable peers.
        return frames + clock_frames * dialable / participants + _RELAYED_FRAMES

    # A dialable peer also serves others. All of them share the relaying between the pairs of peers behind NAT.
    notary_answers = _notary_exchanges(peer) - notary_calls
    behind_nat = participants - dialable
    relayed_frames = _RELAYED_FRAMES * behind_nat**2 / participants / dialable
    leader_frames = peer.leader_share * _frames_when_leading(peer, round_s)
    return frames + clock_frames + notary_answers + relayed_frames + leader_frames


def _frames_when_leading(peer: PeerRole, round_s: float) -> float:
    """Return the further frames that a peer sends in a round that it leads."""
    transfer_s = 8 * max(peer.round_bytes) / peer.link_bps
    reducing_s = min(_MAX_REDUCING_SHARE * round_s, transfer_s)
    heartbeats = reducing_s / max(HEARTBEAT_S, peer.run.min_heartbeat_s)
    return peer.run_peers.participants * (heartbeats + _polls(peer, round_s) + _LEADER_FRAMES_PER_PEER)


def _polls(peer: PeerRole, round_s: float) -> float:
    pause_s = poll_interval_s(peer.run) if peer.run.charter.training.round_seconds else untimed_pause_s(round_s)
    return round_s / pause_s * _POLLING_SHARE


def _lanes(peer: PeerRole) -> int:
    """Return the number of owners to which a peer opens a stream."""
    owners = 1  # in a run that is too large for one group, each peer is assumed to send to a single owner
    if peer.run_peers.participants <= MAX_GROUP_PEERS:
        owners = sum(1 for share in peer.owner_shares if share)
    return owners - 1 if peer.owned_share else owners  # it opens none to itself


def _notary_calls(peer: PeerRole) -> int:
    """Return the number of notaries that a peer calls in a round. Only dialable peers can be called."""
    dialable = peer.run_peers.dialable
    other_dialable = dialable - 1 if peer.is_dialable else dialable
    return min(MAX_NOTARIES_PER_ROUND, other_dialable)


def _notary_exchanges(peer: PeerRole) -> float:
    calls = _notary_calls(peer)
    if not peer.is_dialable:
        return calls
    chance_of_being_called = min(1.0, MAX_NOTARIES_PER_ROUND / max(1, peer.run_peers.dialable))
    return calls + (peer.run_peers.participants - 1) * chance_of_being_called


def _announcements(peer: PeerRole, round_s: float) -> float:
    """Return how often a peer announces itself in the DHT: once for each round, and periodically in between."""
    return 1 + round_s / max(_MIN_ANNOUNCEMENT_PERIOD_S, idle_period_s(peer.run))
