"""Predicts what a day in a run takes of a machine: growth on its disk, writes to it, and traffic. Pure.

The figures are for 24 hours among the same peers. `tapestry bench home` and `make lab NAME=disk` compare them with
simulated and with real peers.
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
from swarm.net.dht.listing import WHOLE_ENTRIES
from swarm.node.discovery.announcements import idle_period_s
from swarm.node.discovery.clocks import CHECK_EVERY_S, MAX_ASKED
from swarm.node.reporting.evidence import MAX_NOTARIES_PER_ROUND
from swarm.reduce import cohorts
from swarm.reduce.plan import MAX_GROUP_PEERS, MAX_RATE_BPS, OwnerLimits, owner_shares
from swarm.round.due import usual_pause_s
from swarm.round.followers import HEARTBEAT_S
from swarm.storage import write_budget
from swarm.storage.checkpoints import usual_rounds

ENTRY_BYTES = 398
"""A sent frame in the ledger and its tree."""
DIGEST_BYTES, RECEIPT_BYTES, HEAD_BYTES = 43, 540, 370
"""A frame on a receipt, a receipt without its frames, and a signed head of the ledger."""
PAGE_BYTES = 4096
"""A file takes whole pages, and every sync writes its last page again."""
UPKEEP_BYTES_PER_S = {False: 1300, True: 4400}
"""libp2p's own traffic, such as tests of reachability, by whether a peer is dialable. Measured among seven peers."""
_JOIN_BYTES, _CHUNK_BYTES = 1300, 36
"""A signed join with its vote, and a chunk's digest, in a record."""
_DIALABLE_SHARE = 0.2
_RELAYED_FRAMES = 10
"""Frames of the questions that a peer behind NAT puts to others behind NAT in a round."""
_SMALL_FRAME_BYTES = 700
"""On the wire, with its stream's opening and its packets' headers."""
_ANNOUNCEMENT_BYTES = 1400
_MEASURED_BYTES = 4_000_000
"""Rounds with fewer bytes each way measure no links (`swarm.net.tcp.rates`), so their owners get equal shares."""
_INNER_BYTES_PER_S = 10e6
"""A fiftieth of an SSD's rate: the most that the inner optimizer's saves take."""


class RunPeers(msgspec.Struct, frozen=True, kw_only=True):
    """The peers of a run. Auxiliary peers are taken for dialable servers."""

    trainers: int
    auxiliary: int = 0
    dialable: int = 0
    """Of both kinds."""

    @property
    def participants(self) -> int:
        return self.trainers + self.auxiliary

    def joined(self, *, trains: bool, is_dialable: bool) -> "RunPeers":
        """With one more peer. A lone peer sends nothing, and none but trainers make rounds: then one more is there."""
        auxiliary = self.auxiliary + (not trains)
        trainers = max(1, 2 - auxiliary, self.trainers + trains)
        # The DHT shows only a sample of a large run.
        least = auxiliary + round(_DIALABLE_SHARE * trainers) if self.participants > WHOLE_ENTRIES else 1
        return RunPeers(trainers=trainers, auxiliary=auxiliary, dialable=max(least, self.dialable + is_dialable))


class Daily(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes a day."""

    growth_bytes: int
    """Ledger, receipts and records, which stay for good."""
    written_bytes: int
    traffic_bytes: int
    """In both directions."""

    @property
    def sentence(self) -> str:
        return (
            f"in 24 hours its disk grows by about {format_size(self.growth_bytes)} and takes "
            f"{format_size(self.written_bytes)} of writes, and its traffic is {format_size(self.traffic_bytes)}"
        )


@dataclass(frozen=True, kw_only=True)
class PeerInRun:
    """One peer in a run. The other trainers' links are taken to be as fast as its own."""

    charter: Charter
    company: RunPeers
    """This peer included."""
    is_dialable: bool
    choices: TrainerSetup = field(default_factory=TrainerSetup)
    link_bps: float = HOME_BPS
    votes: bool = False
    """Whether long service has brought it into the committee."""

    @property
    def owned(self) -> float:
        """Its share of the chunks, once it has earned any."""
        return self._shares[0] if self.is_dialable else 0.0

    @property
    def peers_phrase(self) -> str:
        return f"among {self.company.participants} peers, {self.company.dialable} of them dialable"

    @property
    def first_day_note(self) -> str:
        """Goes on from a day's sentence, in a run with frozen weights."""
        size_bytes = self.choices.has_trainer * self.charter.model.adapter.frozen_bytes
        return (
            f"; on the first day the frozen weights add up to {format_size(size_bytes)} to each" if size_bytes else ""
        )

    @property
    def round_bytes(self) -> tuple[float, float]:
        """Sent and received in one all-reduce."""
        return self._reduced(self.owned)

    def daily(self, round_s: float) -> Daily:
        """A day of rounds of this length."""
        company, rounds = self.company, write_budget.DAY_S / round_s
        needs = needs_of(self.charter, self.choices)
        sent, received = self._chunk_frames()
        small, partners = self._small_frames(round_s), self._partners()
        evidence = (sent + small) * (ENTRY_BYTES + DIGEST_BYTES) + (received + small) * DIGEST_BYTES
        record = self._record_bytes()
        growth = evidence + 2 * partners * RECEIPT_BYTES + HEAD_BYTES + PAGE_BYTES * math.ceil(record / PAGE_BYTES)
        written = growth + self._saved_bytes(round_s, needs.memory_mode or "float32") + PAGE_BYTES * 3 * (partners + 3)
        written += needs.round_written_bytes
        entries = (
            min(company.participants, MAX_GROUP_PEERS)
            + min(company.dialable, 20)
            + self.is_dialable * company.participants
        )
        upkeep = self._announcements(round_s) * entries * _ANNOUNCEMENT_BYTES
        upkeep += round_s * UPKEEP_BYTES_PER_S[self.is_dialable]
        traffic = sum(self.round_bytes) + 2 * small * _SMALL_FRAME_BYTES + 2 * record + upkeep
        return Daily(
            growth_bytes=round(rounds * growth),
            written_bytes=round(rounds * written),
            traffic_bytes=round(rounds * traffic),
        )

    @cached_property
    def _run(self) -> Run:
        return Run(self.charter).of_round(1)

    @cached_property
    def _shares(self) -> list[float]:
        """The dialable peers' shares of the chunks, as the plan of an all-reduce gives them. This peer is the first."""
        run, (participants, dialable) = self._run, (self.company.participants, max(1, self.company.dialable))
        servers = min(dialable - self.is_dialable, self.company.auxiliary - (not self.choices.has_trainer))
        rates_bps = [min(MAX_RATE_BPS, int(self.link_bps))] * (dialable - servers) + [MAX_RATE_BPS] * servers
        if not self.charter.training.round_seconds:
            return [1 / max(dialable, participants // MAX_GROUP_PEERS)] * dialable
        if participants > MAX_GROUP_PEERS:
            loads = cohorts.choose_owners(dict(enumerate(rates_bps)), {}, participants, run.peer_bps)
            weights = [loads.get(number, 0) for number in range(dialable)]
        else:
            if min(self._reduced(1 / dialable)) < _MEASURED_BYTES:
                rates_bps = [0] * dialable
            weights = OwnerLimits.for_run(run, frozenset()).cap_at_half(
                owner_shares(rates_bps, participants), rates_bps, participants
            )
        return [weight / sum(weights) for weight in weights]

    def _reduced(self, owned: float) -> tuple[float, float]:
        company, trains = self.company, self.choices.has_trainer
        return round_traffic(
            self.charter, participants=company.participants, trainers=company.trainers, owned=owned, trains=trains
        )

    def _chunk_frames(self) -> tuple[float, float]:
        """Parts and results that it sends in a round, and those that it receives."""
        company, trains, owned, chunks = self.company, self.choices.has_trainer, self.owned, self._run.grid.chunks
        sent = trains * (1 - owned) + owned * (company.participants - 1)
        return chunks * sent, chunks * (owned * (company.trainers - trains) + 1 - owned)

    def _small_frames(self, round_s: float) -> float:
        """All other frames that it sends in a round."""
        run, participants, dialable = self._run, self.company.participants, self.company.dialable
        polls = round_s / usual_pause_s(run, round_s) * 0.8
        lanes = sum(map(bool, self._shares)) if participants <= MAX_GROUP_PEERS else 1
        # A question is two frames, with its hello. So are a lane's opening and a join.
        called = min(MAX_NOTARIES_PER_ROUND, dialable - self.is_dialable)
        frames = 2 * (polls + lanes - bool(self.owned) + 1) + 3 * called + self._announcements(round_s)
        clocks = min(MAX_ASKED, participants - 1) * round_s / CHECK_EVERY_S
        if not self.is_dialable:
            return frames + 3 * clocks * dialable / participants + _RELAYED_FRAMES
        busy_s = min(0.8 * round_s, 8 * max(self.round_bytes) / self.link_bps)
        as_leader = participants * (busy_s / max(HEARTBEAT_S, run.beat_s) + polls + 3)
        relayed = _RELAYED_FRAMES * (participants - dialable) ** 2 / participants / dialable
        return frames + 3 * clocks + self._partners() - called + relayed + self._leading_share() * as_leader

    def _voters(self) -> int:
        return MAX_VOTERS if self.charter.quorum.spread and self.company.participants >= LARGE_ROSTER else VOTERS

    def _leading_share(self) -> float:
        """The part of the rounds that it leads. A newcomer is in a committee only if that lacks dialable peers."""
        company = self.company
        if self.charter.quorum.kind != "committee":
            return 1 / company.dialable
        voters = self._voters()
        has_place = company.auxiliary < VOTERS or not self.choices.has_trainer
        votes = (self.votes and has_place) or company.dialable <= voters // 2 + 1 or company.participants <= voters
        return votes / min(voters, company.dialable)

    def _partners(self) -> float:
        """Exchanges of heads and receipts in a round. Every peer calls dialable ones."""
        others = self.company.dialable - self.is_dialable
        callers = (self.company.participants - 1) * min(1.0, MAX_NOTARIES_PER_ROUND / max(1, self.company.dialable))
        return min(MAX_NOTARIES_PER_ROUND, others) + self.is_dialable * callers

    def _announcements(self, round_s: float) -> float:
        return 1 + round_s / max(5.0, idle_period_s(self._run))

    def _record_bytes(self) -> float:
        participants = self.company.participants
        signed = (
            min(participants, self._voters() + self.company.auxiliary)
            if allows_compact_entries(self._run)
            else participants
        )
        return (
            signed * _JOIN_BYTES + (participants - signed) * COMPACT_ENTRY_BYTES + self._run.grid.chunks * _CHUNK_BYTES
        )

    def _saved_bytes(self, round_s: float, memory_mode: MemoryMode) -> float:
        """Results, checkpoints, residuals and the inner optimizer's states, as the mean of a round."""
        charter, run, parameters = self.charter, self._run, self.charter.model.parameters
        state, results = run.whole.state_bytes, run.encoded_bytes_total
        if not self.choices.has_trainer:
            return results + state / usual_rounds(run)
        inner = inner_state_bytes(charter, self.choices, memory_mode) * parameters
        inner_s = max(write_budget.pause_s(charter, inner), inner / _INNER_BYTES_PER_S)
        checkpoints = state / max(usual_rounds(run), write_budget.checkpoint_rounds(charter, state, results))
        residual = parameters * write_budget.fits_every_round(charter, parameters)
        return results + checkpoints + residual + inner / max(1, math.ceil(inner_s / round_s))
