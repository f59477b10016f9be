"""Events of a peer's life: its start, catching up, clock, disk and chain, and the frames that it sent or refused."""

from typing import Literal

import msgspec

from swarm.events.base import Event


class NodeStarted(Event, frozen=True, kw_only=True):
    peer: str
    run_id: str
    region: str
    member: str
    address: str
    """For other peers' `--join`."""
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
    """"pinned" by --run-id, "remembered" from an earlier start, or "first use"."""


class Reachable(Event, frozen=True, kw_only=True):
    """How other peers reach this one, as they found by dialling it. Comes again whenever that changes."""

    how: str
    """"direct"; "behind NAT": it can dial but not be dialled; "through a proxy": it dials by CONNECT; "unknown": no
    other machine has tried yet. Releases with two ports also wrote "direct, without lanes"."""
    host: str
    """This peer's host as others see it; empty while unknown."""
    relays: tuple[str, ...]
    """Relays that join streams to this peer, if it cannot be dialled."""
    asked: int
    """Peers that tried."""
    port: int = 0
    """The TCP port that this peer listens on."""
    proxy: str = ""
    """HOST:PORT of the proxy, if this peer goes through one."""


class Traffic(Event, frozen=True, kw_only=True):
    """Measured bytes that this node has sent and received since it started, without TCP/IP headers."""

    bytes: int
    bytes_per_day: int
    """The mean rate since the node has had the Shared Base."""


class StateReady(Event, frozen=True, kw_only=True):
    """This peer has the Shared Base, and its digest is the one that a quorum signed."""

    round: int
    digest: str
    source: str
    """"disk", "replay" or "download"."""
    bytes_received: int
    seconds: float


class ShardReady(Event, frozen=True, kw_only=True):
    """A shard of the run's own text has arrived, whole and checked. This peer trains on it next."""

    corpus: str
    shard: int
    epoch: int
    bytes: int
    seconds: float


class TextSupply(Event, frozen=True, kw_only=True):
    """The trainer has read its shards of a corpus and repeats them; or, without a cause, fresh ones come again."""

    corpus: str
    cause: str
    """Why no other shards come, with the remedy."""


class StateProgress(Event, frozen=True, kw_only=True):
    """Progress of a download of the Shared Base and its outer state."""

    round: int
    pieces: int
    """Verified pieces."""
    pieces_total: int
    bytes_total: int
    bytes_received: int
    """Of this download: without pieces kept from an earlier one, with pieces that came twice."""
    bytes_per_s: float
    donors: int


class CaughtUp(Event, frozen=True, kw_only=True):
    """This peer has replayed or downloaded rounds that were committed without it."""

    from_round: int
    to_round: int
    replayed: bool


class ClockWrong(Event, frozen=True, kw_only=True):
    """This machine's clock differs from those of other peers."""

    ahead_s: float
    """Ahead of the median of their clocks; negative: behind."""
    peers: int
    """Peers that were asked and answered."""


class CheckpointSaved(Event, frozen=True, kw_only=True):
    """A checkpoint was written, beside the inner steps. A restart begins from it."""

    round: int
    seconds: float


class CheckpointFailed(Event, frozen=True, kw_only=True):
    """The disk refused a checkpoint. Rounds go on as long as it takes votes and results."""

    round: int
    reason: str
    newest: int
    """The round of the newest checkpoint, from which a restart would begin."""


class CheckpointBudget(Event, frozen=True, kw_only=True):
    """An auxiliary peer's room for older checkpoints, at its start."""

    bytes: int
    checkpoint_bytes: int
    checkpoints: int
    hours: int
    """Hourly checkpoints reach at least this far back."""
    days: int
    """Daily ones likewise."""


class CheckpointsGivenUp(Event, frozen=True, kw_only=True):
    """An auxiliary peer has removed older checkpoints, since its disk is nearly full."""

    rounds: tuple[int, ...]
    left: int
    """Checkpoints that it still has."""


class IslandBegan(Event, frozen=True, kw_only=True):
    """Too few electors answer this peer to commit anything: it is cut off, or they are gone."""

    round: int
    present: float
    """Voices that answer: members', not peers'."""
    needed: float
    """Half of all voices: a quorum needs more."""
    missing: tuple[str, ...]
    """Electors that do not answer or cannot be dialled. Enough of them must come back."""
    trains: bool
    """Whether the charter lets this peer train on locally meanwhile."""


class IslandEnded(Event, frozen=True, kw_only=True):
    """The quorum is back, or this peer has caught up with it."""

    round: int
    updates: int
    """Times that the trainer went on locally. Those steps are in the next update, or an `UpdateLate` follows."""


class Restarted(Event, frozen=True, kw_only=True):
    """A founders' restart is in force here: another electorate decides the open round."""

    term: int
    round: int
    """The last round that counts."""
    voters: int
    is_elector: bool


class RolledBack(Event, frozen=True, kw_only=True):
    """Founders have taken the run back to an earlier round. This peer follows them."""

    term: int
    round: int
    undone: int
    """Later rounds that the founders knew of."""
    founders: tuple[str, ...]


class RestartRefused(Event, frozen=True, kw_only=True):
    """A founders' restart that a peer before release 0.10 cannot follow. Later peers wait for its chain."""

    term: int
    reason: str


class ChainSwitched(Event, frozen=True, kw_only=True):
    """This peer left its chain for another one, from the last round that both share."""

    fork_round: int
    from_round: int
    to_round: int
    rounds_lost: int
    weight_lost: int
    """Contributions that the lost rounds had counted, one per member and round."""
    weight_won: int
    """The same for the new chain, since the fork."""
    reason: str


class ChainsApart(Event, frozen=True, kw_only=True):
    """A better chain parted from this one many rounds ago. This peer goes over, and sets its own rounds aside."""

    peer: str
    """A peer on the better chain."""
    rounds: int
    """The least number of this peer's rounds since the two parted."""
    reason: str


class LedgerForked(Event, frozen=True, kw_only=True):
    """Another peer's ledger contradicts the one that it signed before. Both signed heads are kept as evidence."""

    peer: str
    known_entries: int
    shown_entries: int
    reason: str


class FrameRefused(Event, frozen=True, kw_only=True):
    """A peer sent a frame that the protocol forbids. Its stream was closed, and nothing else changed."""

    peer: str
    reason: str


class SentTo(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes that went to one peer."""

    peer: str
    region: str
    """Empty if unknown, as for a bootstrap node."""
    bytes: int


class BytesOut(Event, frozen=True, kw_only=True):
    """Ledger totals since the node started."""

    round: int
    by_kind: dict[str, int]
    peers: int
    """Peers with an entry in the DHT, this one included."""
    sent_to: tuple[SentTo, ...] = ()
    """By recipient, the most bytes first. Bytes to the DHT are left out."""
    inside_bytes: int = 0
    """To peers of this peer's region."""
    across_bytes: int = 0
    """To peers of other regions. Bootstrap nodes have no region, so bytes to them are in neither count."""


class DirectoryKept(Event, frozen=True, kw_only=True):
    """The DHT records that this node keeps or caches. Comes when their number has changed."""

    records: int


class FirstCounted(Event, frozen=True, kw_only=True):
    """This peer's first counted contribution, and where the time until then went. The parts add up to `seconds`."""

    round: int
    seconds: float
    """From the start of the command (`tapestry peer`, `swarm.join`) to the commit."""
    imports_s: float
    """Until the node had finished its imports."""
    daemon_s: float
    """Until p2pd ran and was connected to one of the addresses to join at."""
    charter_s: float
    """Until the charter was fetched and verified."""
    directory_s: float
    """Until this peer was in the DHT."""
    state_s: float
    """Until this peer had a verified Shared Base."""
    steps_s: float
    """Until this peer's first update, including the rest of its trainer's start."""
    round_s: float
    """Until the commit that counted an update of this peer."""
    trainer_imports_s: float
    """Seconds of the built-in trainer's imports, beside most of the above; 0 for a script of the user's own."""


class Note(Event, frozen=True, kw_only=True, omit_defaults=True):
    """A text for people. No decision depends on it."""

    text: str
    is_warning: bool = False
    """Whether the peer cannot go on until somebody acts."""
    holds_up: Literal["", "peer", "trainer", "files"] = ""
    """The wait whose cause this text gives: that of the peer, of its trainer, or for the files that it trains on."""
    done: float = 0.0
    """The finished share of the trainer's first step."""


class HandOverBegan(Event, frozen=True, kw_only=True):
    """This peer is stopping, and votes on until a record has replaced it."""

    limit_s: float


class HandOverEnded(Event, frozen=True, kw_only=True):
    """The peer no longer waits to be replaced."""

    seconds: float


class LastSaveBegan(Event, frozen=True, kw_only=True):
    """This peer has left, and still writes its checkpoint and its residual."""

    limit_s: float


class NodeStopped(Event, frozen=True, kw_only=True):
    round: int
    saved: str
    """The saved state and its place, in words."""
