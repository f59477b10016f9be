"""Predicts what a day in a run costs a machine: the growth of its state folder, its disk writes, and its traffic.

`tapestry join` and `tapestry doctor` show these figures. They are estimates for 24 hours among the same peers, made by
counting a typical round's messages. `tapestry bench home` and `make lab NAME=disk` compare them with simulated and with
real peers. All functions are pure.

The model counts these things:

- A *frame* is one message. Each sent frame gets an entry in the peer's *ledger*, its tamper-evident log.
- A *notary* is another peer that keeps the signed *head* (the latest hash) of that ledger. In the same exchange, peers
  give each other *receipts*, which list the frames that have arrived.
- In the all-reduce, the model is cut into chunks, and each is averaged by its *owner*. Only *dialable* peers, which
  others can connect to, own chunks. A *lane* is the stream between a peer and one owner.
- The *committee* is the set of peers that vote. One of them leads each round, which ends in a signed *commit record*.
"""

import math
from dataclasses import dataclass, field
from functools import cached_property

import msgspec

from peers.machine.accelerator import MemoryMode
from peers.machine.needs import needs_of, round_traffic
from peers.machine.trainer_memory import TrainerSetup, inner_state_bytes
from peers.machine.wear import HOME_BPS
from peers.terminal.figures import format_size
from swarm.chain.committee import LARGE_ROSTER, MAX_VOTERS, VOTERS
from swarm.chain.compact_entries import COMPACT_ENTRY_BYTES, allows_compact_entries
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES
from swarm.node.discovery.announcements import idle_period_s
from swarm.node.discovery.clocks import CHECK_EVERY_S, MAX_ASKED
from swarm.node.reporting.evidence import MAX_NOTARIES_PER_ROUND
from swarm.reduce import cohorts
from swarm.reduce.plan import MAX_GROUP_PEERS, MAX_RATE_BPS, OwnerLimits, owner_shares
from swarm.round.due import usual_pause_s
from swarm.round.followers import HEARTBEAT_S
from swarm.storage import write_budget
from swarm.storage.checkpoints import default_interval_rounds

ENTRY_BYTES = 398
"""The space that a sent frame takes in the ledger and its hash tree."""
DIGEST_BYTES = 43
"""The space that a frame takes on a receipt."""
RECEIPT_BYTES = 540
"""The size of a receipt without its frames."""
HEAD_BYTES = 370
"""The size of a signed head of the ledger."""
PAGE_BYTES = 4096
"""A file takes whole pages, and every sync writes its last page again."""
UPKEEP_BYTES_PER_S = {False: 1300, True: 4400}
"""libp2p's own traffic, such as tests of reachability, by whether a peer is dialable. Measured among seven peers."""
_JOIN_BYTES = 1300
"""The space that a signed request to join, with its vote, takes in a commit record."""
_CHUNK_DIGEST_BYTES = 36
_DIALABLE_SHARE = 0.2
"""The share of a large run's trainers that is assumed to be dialable."""
_RELAYED_FRAMES = 10
"""The frames that a peer behind NAT sends in a round to query others behind NAT."""
_SMALL_FRAME_BYTES = 700
"""The size of a small frame on the wire, with its stream's opening and its packets' headers."""
_ANNOUNCEMENT_BYTES = 1400
_MIN_MEASURED_BYTES = 4_000_000
"""Rounds with fewer bytes each way measure no links (`swarm.net.tcp.rates`), so their owners get equal shares."""
_INNER_BYTES_PER_S = 10e6
"""The highest average rate at which the inner optimizer's state is saved, which is a fiftieth of an SSD's."""


class RunPeers(msgspec.Struct, frozen=True, kw_only=True):
    """The numbers of peers in a run. Auxiliary peers are assumed to be dialable servers."""

    trainers: int
    auxiliary: int = 0
    dialable: int = 0
    """The number of dialable peers of both kinds."""

    @property
    def participants(self) -> int:
        """The number of all peers."""
        return self.trainers + self.auxiliary

    def with_new_peer(self, *, trains: bool, is_dialable: bool) -> "RunPeers":
        """Return the numbers after one more peer has joined."""
        trainers = self.trainers + 1 if trains else self.trainers
        auxiliary = self.auxiliary if trains else self.auxiliary + 1
        dialable = self.dialable + 1 if is_dialable else self.dialable
        # There is no traffic without a trainer or for a lone peer, so assume that another trainer will come.
        trainers = max(1, 2 - auxiliary, trainers)

        min_dialable = 1
        if self.participants > MAX_SAMPLE_ENTRIES:  # the DHT shows only a sample of a large run
            min_dialable = auxiliary + round(_DIALABLE_SHARE * trainers)
        return RunPeers(trainers=trainers, auxiliary=auxiliary, dialable=max(min_dialable, dialable))


class DailyCosts(msgspec.Struct, frozen=True, kw_only=True):
    """What one day costs a peer, in bytes."""

    growth_bytes: int
    """The growth of the ledger, the receipts and the records, which are never deleted."""
    written_bytes: int
    traffic_bytes: int
    """The traffic in both directions together."""

    @property
    def sentence(self) -> str:
        """The three figures in words."""
        return (
            f"in 24 hours its disk grows by about {format_size(self.growth_bytes)} and takes "
            f"{format_size(self.written_bytes)} of writes, and its traffic is {format_size(self.traffic_bytes)}"
        )


@dataclass(frozen=True, kw_only=True)
class PeerInRun:
    """A model of one peer's costs in a run. The other trainers' links are assumed to be as fast as its own."""

    charter: Charter
    run_peers: RunPeers
    """The run's peers, including this one."""
    is_dialable: bool
    setup: TrainerSetup = field(default_factory=TrainerSetup)
    link_bps: float = HOME_BPS
    is_voter: bool = False
    """Whether long service has brought it into the committee."""

    @property
    def owned_share(self) -> float:
        """The share of the chunks that it owns, once it has served long enough to own any."""
        return self._owner_shares[0] if self.is_dialable else 0.0

    @property
    def peers_phrase(self) -> str:
        """A phrase that says for how many peers the figures are."""
        return f"among {self.run_peers.participants} peers, {self.run_peers.dialable} of them dialable"

    @property
    def first_day_note(self) -> str:
        """The continuation of `DailyCosts.sentence` if the peer has to download frozen weights, and otherwise ""."""
        frozen_bytes = self.charter.model.adapter.frozen_bytes
        if not self.setup.has_trainer or not frozen_bytes:
            return ""
        return f"; on the first day the frozen weights add up to {format_size(frozen_bytes)} to each"

    @property
    def round_bytes(self) -> tuple[float, float]:
        """The bytes that it sends and receives in one all-reduce."""
        return self._all_reduce_bytes(self.owned_share)

    def daily(self, round_s: float) -> DailyCosts:
        """Return the costs of a day of rounds of this length."""
        needs = needs_of(self.charter, self.setup)
        chunks_sent, chunks_received = self._chunk_frames()
        small_frames = self._small_frames(round_s)
        exchanges = self._notary_exchanges()
        record_bytes = self._record_bytes()

        # All sizes from here on are for one round.
        # Every frame is listed on a receipt, and those that it sends are also in its ledger.
        frame_bytes = (chunks_sent + small_frames) * (ENTRY_BYTES + DIGEST_BYTES)
        frame_bytes += (chunks_received + small_frames) * DIGEST_BYTES
        record_file_bytes = PAGE_BYTES * math.ceil(record_bytes / PAGE_BYTES)
        growth = frame_bytes + 2 * exchanges * RECEIPT_BYTES + HEAD_BYTES + record_file_bytes

        saved_bytes = self._saved_bytes(round_s, needs.memory_mode or "float32")
        synced_page_bytes = PAGE_BYTES * 3 * (exchanges + 3)
        written = growth + saved_bytes + synced_page_bytes + needs.round_written_bytes

        small_frame_bytes = 2 * small_frames * _SMALL_FRAME_BYTES
        traffic = sum(self.round_bytes) + small_frame_bytes + 2 * record_bytes + self._upkeep_bytes(round_s)

        rounds = write_budget.DAY_S / round_s
        return DailyCosts(
            growth_bytes=round(rounds * growth),
            written_bytes=round(rounds * written),
            traffic_bytes=round(rounds * traffic),
        )

    @cached_property
    def _run(self) -> Run:
        return Run(self.charter).of_round(1)

    @property
    def _other_dialable(self) -> int:
        return self.run_peers.dialable - 1 if self.is_dialable else self.run_peers.dialable

    @cached_property
    def _owner_shares(self) -> list[float]:
        """The dialable peers' shares of the chunks, as the plan of an all-reduce assigns them. This peer is first."""
        participants = self.run_peers.participants
        dialable = max(1, self.run_peers.dialable)
        if not self.charter.training.round_seconds:  # only rounds of a fixed duration weight owners by their speed
            return [1 / max(dialable, participants // MAX_GROUP_PEERS)] * dialable

        other_owners = dialable - 1 if self.is_dialable else dialable
        other_auxiliary = self.run_peers.auxiliary if self.setup.has_trainer else self.run_peers.auxiliary - 1
        servers = min(other_owners, other_auxiliary)
        rates_bps = [min(MAX_RATE_BPS, int(self.link_bps))] * (dialable - servers) + [MAX_RATE_BPS] * servers

        if participants > MAX_GROUP_PEERS:
            loads = cohorts.choose_owners(dict(enumerate(rates_bps)), {}, participants, self._run.owner_bps_per_peer)
            weights = [loads.get(index, 0) for index in range(dialable)]
        else:
            if min(self._all_reduce_bytes(1 / dialable)) < _MIN_MEASURED_BYTES:
                rates_bps = [0] * dialable
            limits = OwnerLimits.for_run(self._run, frozenset())
            weights = limits.cap_at_half(owner_shares(rates_bps, participants), rates_bps, participants)
        return [weight / sum(weights) for weight in weights]

    def _all_reduce_bytes(self, owned: float) -> tuple[float, float]:
        return round_traffic(
            self.charter,
            participants=self.run_peers.participants,
            trainers=self.run_peers.trainers,
            owned_share=owned,
            trains=self.setup.has_trainer,
        )

    def _chunk_frames(self) -> tuple[float, float]:
        """Return the numbers of frames with chunks of updates or means that it sends and receives in a round."""
        owned = self.owned_share
        own_updates = 1 if self.setup.has_trainer else 0
        # For a chunk that it owns, it receives the other trainers' updates and sends the mean to everybody else. For
        # any other chunk, it sends its own update and receives the mean.
        sent_per_chunk = own_updates * (1 - owned) + owned * (self.run_peers.participants - 1)
        received_per_chunk = owned * (self.run_peers.trainers - own_updates) + 1 - owned
        chunks = self._run.grid.chunks
        return chunks * sent_per_chunk, chunks * received_per_chunk

    def _small_frames(self, round_s: float) -> float:
        """Return the number of all other frames that it sends in a round."""
        participants = self.run_peers.participants
        dialable = self.run_peers.dialable
        polls = round_s / usual_pause_s(self._run, round_s) * 0.8
        owners = sum(1 for share in self._owner_shares if share) if participants <= MAX_GROUP_PEERS else 1
        own_lane = 1 if self.owned_share else 0  # it opens no lane to itself
        notary_calls = min(MAX_NOTARIES_PER_ROUND, self._other_dialable)
        clock_checks = min(MAX_ASKED, participants - 1) * round_s / CHECK_EVERY_S

        # A poll, the opening of a lane and the one request to join each take two frames, including their hello.
        frames = 2 * (polls + owners - own_lane + 1) + 3 * notary_calls + self._announcements(round_s)
        if not self.is_dialable:
            return frames + 3 * clock_checks * dialable / participants + _RELAYED_FRAMES

        # A dialable peer also answers as a notary, relays for others, and sometimes leads.
        relayed = _RELAYED_FRAMES * (participants - dialable) ** 2 / participants / dialable
        busy_s = min(0.8 * round_s, 8 * max(self.round_bytes) / self.link_bps)
        heartbeats = busy_s / max(HEARTBEAT_S, self._run.min_heartbeat_s)
        as_leader = self._leading_share() * (participants * (heartbeats + polls + 3))
        return frames + 3 * clock_checks + self._notary_exchanges() - notary_calls + relayed + as_leader

    def _voters(self) -> int:
        """Return the size of the committee."""
        is_large = self.charter.quorum.spread and self.run_peers.participants >= LARGE_ROSTER
        return MAX_VOTERS if is_large else VOTERS

    def _leading_share(self) -> float:
        """Return the share of the rounds that it leads, given that it is dialable."""
        run_peers = self.run_peers
        if self.charter.quorum.kind != "committee":
            return 1 / run_peers.dialable

        # A newcomer is in the committee only if that lacks peers, or lacks dialable ones.
        voters = self._voters()
        is_needed = run_peers.dialable <= voters // 2 + 1 or run_peers.participants <= voters
        has_free_place = run_peers.auxiliary < VOTERS or not self.setup.has_trainer
        if is_needed or (self.is_voter and has_free_place):
            return 1 / min(voters, run_peers.dialable)
        return 0.0

    def _notary_exchanges(self) -> float:
        """Return its exchanges of ledger heads and receipts in a round. Every peer calls some dialable ones."""
        calls = min(MAX_NOTARIES_PER_ROUND, self._other_dialable)
        if not self.is_dialable:
            return calls
        chance_of_call = min(1.0, MAX_NOTARIES_PER_ROUND / max(1, self.run_peers.dialable))
        return calls + (self.run_peers.participants - 1) * chance_of_call

    def _announcements(self, round_s: float) -> float:
        """Return how often it announces itself in the DHT during a round."""
        return 1 + round_s / max(5.0, idle_period_s(self._run))

    def _upkeep_bytes(self, round_s: float) -> float:
        """Return the traffic of the DHT and of libp2p itself during a round."""
        entries = min(self.run_peers.participants, MAX_GROUP_PEERS) + min(self.run_peers.dialable, 20)
        if self.is_dialable:
            entries += self.run_peers.participants
        dht_bytes = self._announcements(round_s) * entries * _ANNOUNCEMENT_BYTES
        return dht_bytes + round_s * UPKEEP_BYTES_PER_S[self.is_dialable]

    def _record_bytes(self) -> float:
        """Return the size of a commit record."""
        participants = self.run_peers.participants
        full_entries = participants
        if allows_compact_entries(self._run):
            full_entries = min(participants, self._voters() + self.run_peers.auxiliary)
        roster_bytes = full_entries * _JOIN_BYTES + (participants - full_entries) * COMPACT_ENTRY_BYTES
        return roster_bytes + self._run.grid.chunks * _CHUNK_DIGEST_BYTES

    def _saved_bytes(self, round_s: float, memory_mode: MemoryMode) -> float:
        """Return the average bytes of results, checkpoints, residuals and optimizer states that it saves per round."""
        charter = self.charter
        parameters = charter.model.parameters
        state_bytes = self._run.whole.state_bytes
        result_bytes = self._run.encoded_bytes_total
        if not self.setup.has_trainer:
            return result_bytes + state_bytes / default_interval_rounds(self._run)

        budget_rounds = write_budget.checkpoint_rounds(charter, state_bytes, result_bytes)
        checkpoint_bytes = state_bytes / max(default_interval_rounds(self._run), budget_rounds)
        residual_bytes = parameters if write_budget.fits_every_round(charter, parameters) else 0

        inner_bytes = inner_state_bytes(charter, self.setup, memory_mode) * parameters
        inner_interval_s = max(write_budget.save_interval_s(charter, inner_bytes), inner_bytes / _INNER_BYTES_PER_S)
        inner_interval_rounds = max(1, math.ceil(inner_interval_s / round_s))
        return result_bytes + checkpoint_bytes + residual_bytes + inner_bytes / inner_interval_rounds
