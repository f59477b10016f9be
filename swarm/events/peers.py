"""Defines the events of a peer's life: starting, catching up, checkpoints, partitions, traffic and stopping."""

from typing import Literal

import msgspec

from swarm.events.base import Event


class NodeStarted(Event, frozen=True, kw_only=True):
    """The node has started. `electors` and `witnesses` count the charter's voting peers and witnesses of round 1."""

    peer: str
    run_id: str
    region: str
    member: str
    address: str
    """The address that other peers can pass to `--join`."""
    min_contributors: int
    electors: int
    witnesses: int
    admission: str
    is_auxiliary: bool = False


class CharterReady(Event, frozen=True, kw_only=True):
    """The charter is verified and saved; the trainer can be started."""

    path: str
    run_id: str
    parameters: int
    trust: str
    """Why the charter is trusted: "pinned" by --run-id, "remembered" from an earlier start, or "first use"."""


class Reachable(Event, frozen=True, kw_only=True):
    """How other peers can reach this one, as they found by dialling it. It is repeated whenever that changes."""

    how: str
    """One of "direct", "behind NAT" (it can dial but not be dialled), "through a proxy" (it dials by CONNECT) and
    "unknown" (no other machine has tried yet). Releases with two ports also wrote "direct, without lanes"."""
    host: str
    """This peer's host as others see it. It is empty while that is unknown."""
    relays: tuple[str, ...]
    """The peers that relay connections to this one, if it cannot be dialled."""
    asked: int
    """The number of peers that tried to dial this one."""
    port: int = 0
    """The TCP port that this peer listens on."""
    proxy: str = ""
    """The proxy's HOST:PORT, if this peer goes through one."""


class ServerMoved(Event, frozen=True, kw_only=True):
    """A server of the run has another address than the invite with which this node was started."""

    invite: str
    """The invite to use from now on."""


class Traffic(Event, frozen=True, kw_only=True):
    """The measured bytes that this node has sent and received since it started, without TCP/IP headers."""

    bytes: int
    bytes_per_day: int
    """The mean rate since the node has had the Shared Base."""


class StateReady(Event, frozen=True, kw_only=True):
    """This peer has the Shared Base, and its digest is the one that a quorum signed."""

    round: int
    digest: str
    source: str
    """Where the state came from: "disk", "replay" or "download"."""
    bytes_received: int
    seconds: float


class ShardReady(Event, frozen=True, kw_only=True):
    """A shard of the run's shared corpus has arrived and was verified. This peer trains on it next."""

    corpus: str
    shard: int
    epoch: int
    bytes: int
    seconds: float


class TextSupply(Event, frozen=True, kw_only=True):
    """The trainer is repeating its shards of a corpus. If `cause` is empty, new shards are arriving again."""

    corpus: str
    cause: str
    """Why no other shards come, with the remedy."""


class StateProgress(Event, frozen=True, kw_only=True):
    """Progress of a download of the Shared Base and its outer state."""

    round: int
    pieces: int
    """The number of pieces that have arrived and were verified."""
    pieces_total: int
    bytes_total: int
    bytes_received: int
    """Bytes received in this download, including duplicates but not the pieces kept from an earlier download."""
    bytes_per_s: float
    donors: int
    """The number of peers that are supplying pieces."""


class CaughtUp(Event, frozen=True, kw_only=True):
    """This peer has replayed or downloaded rounds that were committed without it."""

    from_round: int
    to_round: int
    replayed: bool


class ClockWrong(Event, frozen=True, kw_only=True):
    """This machine's clock differs from those of other peers."""

    ahead_s: float
    """Seconds by which this clock is ahead of the median of theirs. It is negative if this clock is behind."""
    peers: int
    """The number of peers that answered when asked for the time."""


class CheckpointSaved(Event, frozen=True, kw_only=True):
    """A checkpoint was written in the background. The peer resumes from it after a restart."""

    round: int
    seconds: float


class CheckpointKept(Event, frozen=True, kw_only=True):
    """A peer that makes way for a game has kept its last checkpoint in memory, instead of writing it to the disk."""

    round: int
    offset_bytes: int
    """Where it begins in the memory that the node shares with its parent."""
    replaces: tuple[int, ...] = ()
    """The rounds whose checkpoints are deleted if this one is written after all."""


class CheckpointFailed(Event, frozen=True, kw_only=True):
    """A checkpoint could not be written. Rounds continue as long as votes and results can still be saved."""

    round: int
    reason: str
    newest: int
    """The round of the newest checkpoint, from which a restart would begin."""


class CheckpointBudget(Event, frozen=True, kw_only=True):
    """At its start, an auxiliary peer has `bytes` of disk space for older checkpoints of `checkpoint_bytes` each."""

    bytes: int
    checkpoint_bytes: int
    checkpoints: int
    hours: int
    """Hourly checkpoints reach at least this far back."""
    days: int
    """Daily checkpoints reach at least this far back."""


class CheckpointsGivenUp(Event, frozen=True, kw_only=True):
    """An auxiliary peer has removed the older checkpoints of these `rounds`, because its disk is nearly full."""

    rounds: tuple[int, ...]
    left: int
    """The number of checkpoints that it still has."""


class IslandBegan(Event, frozen=True, kw_only=True):
    """A network partition has begun: too few voters answer to commit a round, because they or this peer are cut off."""

    round: int
    present: float
    """The votes that are present. Each member has one vote, which is split evenly among its peers."""
    needed: float
    """Half of all votes. A quorum needs more than this."""
    missing: tuple[str, ...]
    """The voting peers that do not answer or cannot be dialled. Enough of them must come back."""
    trains: bool
    """Whether the charter lets this peer continue to train locally in the meantime."""


class IslandEnded(Event, frozen=True, kw_only=True):
    """The network partition has ended, because the quorum is back or this peer has caught up with it."""

    round: int
    updates: int
    """How often the trainer continued locally. Those steps are in the next update, unless an `UpdateLate` follows."""


class Restarted(Event, frozen=True, kw_only=True):
    """The founders have restarted the run with new voters. `term` rises with each restart or rollback."""

    term: int
    round: int
    """The last round that counts."""
    voters: int
    is_elector: bool
    """Whether this peer is one of the new voters."""


class RolledBack(Event, frozen=True, kw_only=True):
    """The founders have rolled the run back to an earlier round, and this peer follows them."""

    term: int
    round: int
    undone: int
    """The number of later rounds that were discarded, as far as the founders knew of them."""
    founders: tuple[str, ...]
    members: tuple[str, ...] = ()
    """For each of `founders`, the name of its member, or "" if that key is no member's."""
    is_retraining: bool = False
    """Whether the rollback undoes data that a member has withdrawn."""


class RestartRefused(Event, frozen=True, kw_only=True):
    """This peer could not follow a founders' restart. Only logs of releases before 0.10 contain this event."""

    term: int
    reason: str


class ChainSwitched(Event, frozen=True, kw_only=True):
    """This peer left its chain for another one, from the last round that both share."""

    fork_round: int
    from_round: int
    to_round: int
    rounds_lost: int
    weight_lost: int
    """The contributions that the lost rounds had counted, one per member and round."""
    weight_won: int
    """The same for the new chain, since the fork."""
    reason: str


class ChainsApart(Event, frozen=True, kw_only=True):
    """A better chain forked from this peer's many rounds ago. The peer switches to it, and sets its rounds aside."""

    peer: str
    """A peer on the better chain."""
    rounds: int
    """A lower bound on the number of rounds that this peer has committed since the fork."""
    reason: str


class RunHalted(Event, frozen=True, kw_only=True):
    """This peer has proof that the run has gone wrong, and takes no part in rounds until `HaltEnded`.

    The event is repeated whenever the peer starts, and every few hours.
    """

    round: int
    """The first round that cannot be trusted."""
    reason: str
    evidence: str
    """The name of the file in `STATE/evidence`."""


class HaltEnded(Event, frozen=True, kw_only=True):
    """This peer takes part in rounds again, because the founders or its operator have ended its halt."""

    reason: str


class EvidenceKept(Event, frozen=True, kw_only=True):
    """This peer has saved the proof of a participant's fault in a round, and continues."""

    round: int
    reason: str
    evidence: str
    """The name of the file in `STATE/evidence`."""


class LedgerForked(Event, frozen=True, kw_only=True):
    """Another peer's ledger contradicts the one that it signed before. Both signed heads are kept as evidence."""

    peer: str
    known_entries: int
    shown_entries: int
    reason: str


class LedgerGapRecorded(Event, frozen=True, kw_only=True):
    """This peer's state folder is an older copy. Its ledger now declares the part that is lost."""

    kept_entries: int
    signed_entries: int
    """The size of the lost ledger as a notary last saw it, or 0 if that is unknown."""
    first_round: int
    last_round: int
    description: str


class LedgerGapDeclared(Event, frozen=True, kw_only=True):
    """Another peer says that it has lost a part of its ledger. The signed heads of both histories are kept."""

    peer: str
    kept_entries: int
    known_entries: int


class FrameRefused(Event, frozen=True, kw_only=True):
    """A peer sent a frame that the protocol forbids. Its stream was closed, and nothing else changed."""

    peer: str
    reason: str


class SentTo(msgspec.Struct, frozen=True, kw_only=True):
    """The bytes that this node has sent to one peer."""

    peer: str
    region: str
    """The peer's region. It is empty if unknown, as for a bootstrap node."""
    bytes: int


class BytesOut(Event, frozen=True, kw_only=True):
    """The bytes that this node has sent since it started, according to its ledger."""

    round: int
    by_kind: dict[str, int]
    peers: int
    """The number of peers with an entry in the DHT, including this one."""
    sent_to: tuple[SentTo, ...] = ()
    """The 64 recipients that got the most bytes, in descending order. Bytes to the DHT are left out."""
    inside_bytes: int = 0
    """The bytes sent to peers in this peer's region."""
    across_bytes: int = 0
    """The bytes sent to peers in other regions. Bootstrap nodes have no region, so they are in neither count."""


class DirectoryKept(Event, frozen=True, kw_only=True):
    """The number of DHT entries that this node stores or caches has changed to `records`."""

    records: int


class FirstCounted(Event, frozen=True, kw_only=True):
    """This peer's first counted contribution, and where the time until then went. The parts add up to `seconds`."""

    round: int
    seconds: float
    """The time from the start of the command (`tapestry join`, `swarm.join`) to the commit."""
    imports_s: float
    """The time until the node had finished its imports."""
    daemon_s: float
    """The further time until p2pd was running and connected to one of the addresses to join at."""
    charter_s: float
    """The further time until the charter was fetched and verified."""
    directory_s: float
    """The further time until this peer was in the DHT."""
    state_s: float
    """The further time until this peer had a verified Shared Base."""
    steps_s: float
    """The further time until this peer's first update, including the rest of its trainer's start."""
    round_s: float
    """The further time until the commit that counted an update of this peer."""
    trainer_imports_s: float
    """The built-in trainer's import time, which overlaps the other parts. It is 0 for your own script."""


class Note(Event, frozen=True, kw_only=True, omit_defaults=True):
    """A message for the user. Scripts should not depend on its wording."""

    text: str
    is_warning: bool = False
    """Whether the message needs the user's attention. The peer may still be training."""
    holds_up: Literal["", "peer", "trainer", "files"] = ""
    """If the message explains a delay, what is delayed: the peer, its trainer, or the files that it trains on."""
    done: float = 0.0
    """The finished share of the trainer's first step."""


class HandOverBegan(Event, frozen=True, kw_only=True):
    """This peer is stopping, but keeps voting for up to `limit_s` seconds until another peer has replaced it."""

    limit_s: float


class HandOverEnded(Event, frozen=True, kw_only=True):
    """The peer no longer waits to be replaced."""

    seconds: float


class LastSaveBegan(Event, frozen=True, kw_only=True):
    """This peer has left the run, and takes up to `limit_s` seconds to save its checkpoint and error feedback."""

    limit_s: float


class NodeStopped(Event, frozen=True, kw_only=True):
    """The node has shut down. `round` is the last committed round that it holds."""

    round: int
    saved: str
    """A description of what was saved, and where."""
