"""Adds up what a simulated run costs each PC: growth on its disk, writes, and traffic.

The simulated disk and link count what the protocol code really writes and sends. But a real node also keeps evidence
of its messages, which the simulation leaves out:

- It adds an entry to its ledger for every message that it sends.
- In each round it calls a few *notaries*. These are dialable peers that keep a signed hash of its ledger.
- In such a call, both sides sign a *receipt* that lists a digest of each message that they got from the other.

This module computes those bytes from the number of messages, with sizes that `make lab NAME=disk` checks on real peers.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import fmean

import msgspec

from benchmarks.home.day import DAY_S
from benchmarks.home.disk import PC, Disk
from benchmarks.home.links import HostLink
from peers.machine import daily
from peers.machine.peer_role import RunPeers
from swarm.chain.roster import Roster
from swarm.charter.manifest import Charter
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.node.discovery.clocks import CHECK_EVERY_S, MAX_ASKED
from swarm.node.reporting.ledger_exchange import MAX_NOTARIES_PER_ROUND


class CostComparison(msgspec.Struct, frozen=True):
    """The daily cost for one kind of PC, as simulated and as `tapestry join` would state it."""

    simulated: daily.DailyCosts
    stated: daily.DailyCosts


class TypicalCosts(msgspec.Struct, frozen=True, kw_only=True):
    """The daily costs during the rounds that had the most frequent mix of peers."""

    mix: RunPeers = msgspec.field(name="company")
    """The numbers of trainers, auxiliary peers and dialable peers in those rounds."""
    rounds: int
    dialable: CostComparison | None
    """The costs of a PC that others can dial, or None if those rounds had no such PC."""
    behind_nat: CostComparison | None


@dataclass(frozen=True, kw_only=True)
class Costs:
    """The costs of one PC during some time."""

    growth_bytes: float = 0.0
    """The growth of the files that it keeps for good."""
    written_bytes: float = 0.0
    traffic_bytes: float = 0.0

    def __add__(self, other: Costs) -> Costs:
        return Costs(
            growth_bytes=self.growth_bytes + other.growth_bytes,
            written_bytes=self.written_bytes + other.written_bytes,
            traffic_bytes=self.traffic_bytes + other.traffic_bytes,
        )

    def __sub__(self, other: Costs) -> Costs:
        return Costs(
            growth_bytes=self.growth_bytes - other.growth_bytes,
            written_bytes=self.written_bytes - other.written_bytes,
            traffic_bytes=self.traffic_bytes - other.traffic_bytes,
        )


# What a real node does in each round beside the simulated protocol, as `peers.machine.daily` assumes it too.
_ENTRIES_PER_ROUND = 1
"""The ledger's entry for the data policy's decision on the update."""
_ENTRIES_PER_CALL_MADE = 3
_ENTRIES_PER_CALL_RECEIVED = 1
_ENTRIES_PER_CLOCK_CHECK = 3
_RECEIPTS_PER_CALL = 2
_PAGES_PER_ROUND = 9
"""One disk page for each small file that every round touches, such as the ledger, the event log and the totals."""
_PAGES_PER_CALL_MADE = 2
_PAGES_PER_CALL_RECEIVED = 3
_CALL_BYTES = 1500
"""The traffic of one call to a notary, without its receipts: the hello, the ledger's signed hash and a proof."""


class Account:
    """One PC's costs: those that its link and disk have counted, and those that a real node would have in addition."""

    def __init__(self, link: HostLink, disk: Disk) -> None:
        self.link = link
        self._disk = disk
        self._extra_messages = 0.0
        self._signed_bytes = 0.0
        """The size of signed hashes and receipts, without the digests that the receipts list."""
        self._rewritten_pages = 0.0
        self._extra_traffic_bytes = 0.0
        """The traffic with notaries, and that for keeping connections up."""

    @property
    def owns_chunks(self) -> bool:
        """Whether the PC has ever received others' updates to average."""
        return self.link.received_frames[b"Part"] > 0

    def add_round(self, mix: RunPeers, seconds: float) -> None:
        """Add what a real node does beside the protocol in a round: it calls notaries, and compares clocks."""
        is_dialable = self.link.host.is_dialable
        other_peers = mix.participants - 1
        clock_checks = min(MAX_ASKED, other_peers) * seconds / CHECK_EVERY_S
        # Every peer calls a few dialable notaries, so the dialable peers share the calls of all the others.
        if is_dialable:
            calls_made = min(MAX_NOTARIES_PER_ROUND, mix.dialable - 1)
            chance_of_call = min(1.0, MAX_NOTARIES_PER_ROUND / max(1, mix.dialable))
            calls_received = other_peers * chance_of_call
        else:
            calls_made = min(MAX_NOTARIES_PER_ROUND, mix.dialable)
            calls_received = 0.0
            clock_checks *= mix.dialable / max(1, other_peers)  # clocks are not compared through relays
        calls = calls_made + calls_received

        self._extra_messages += (
            _ENTRIES_PER_ROUND
            + _ENTRIES_PER_CALL_MADE * calls_made
            + _ENTRIES_PER_CALL_RECEIVED * calls_received
            + _ENTRIES_PER_CLOCK_CHECK * clock_checks
        )
        self._signed_bytes += daily.HEAD_BYTES + _RECEIPTS_PER_CALL * daily.RECEIPT_BYTES * calls
        self._rewritten_pages += (
            _PAGES_PER_ROUND + _PAGES_PER_CALL_MADE * calls_made + _PAGES_PER_CALL_RECEIVED * calls_received
        )
        self._extra_traffic_bytes += _CALL_BYTES * calls + seconds * daily.UPKEEP_BYTES_PER_S[is_dialable]

    def costs(self) -> Costs:
        """Return the costs since the simulation began."""
        sent_messages = self.link.frames + self._extra_messages
        received_messages = sum(self.link.received_frames.values()) + self._extra_messages
        receipt_bytes = self._signed_bytes + daily.DIGEST_BYTES * (sent_messages + received_messages)
        evidence_bytes = daily.ENTRY_BYTES * sent_messages + receipt_bytes
        link_bytes = sum(self.link.sent_bytes.values()) + self.link.received_bytes
        return Costs(
            growth_bytes=self._disk.record_bytes + evidence_bytes,
            written_bytes=self._disk.written_bytes + evidence_bytes + daily.PAGE_BYTES * self._rewritten_pages,
            traffic_bytes=link_bytes + self._extra_traffic_bytes + receipt_bytes,
        )


@dataclass
class _MixTotals:
    """The sums over all rounds with one mix of peers."""

    rounds: int = 0
    leaders: set[PeerId] = field(default_factory=set[PeerId])
    seconds: dict[PeerId, float] = field(default_factory=lambda: defaultdict(float))
    costs: dict[PeerId, Costs] = field(default_factory=lambda: defaultdict(Costs))

    def mean_daily_costs(self, peers: list[PeerId]) -> daily.DailyCosts:
        """Return the mean of these PCs' costs, each extrapolated to a day."""

        def mean_per_day(size_of: Callable[[Costs], float]) -> int:
            return round(fmean(size_of(self.costs[peer]) * DAY_S / self.seconds[peer] for peer in peers))

        return daily.DailyCosts(
            growth_bytes=mean_per_day(lambda costs: costs.growth_bytes),
            written_bytes=mean_per_day(lambda costs: costs.written_bytes),
            traffic_bytes=mean_per_day(lambda costs: costs.traffic_bytes),
        )


class Usage:
    """The accounts of all PCs, and their costs for each mix of peers that the rounds have had."""

    def __init__(self) -> None:
        self.accounts: dict[PeerId, Account] = {}
        self.voters: set[PeerId] = set()
        """The machines that have been voters at any time."""
        self._totals_by_mix = defaultdict[RunPeers, _MixTotals](_MixTotals)
        self._previous_costs: dict[PeerId, Costs] = {}
        self._previous_mix = RunPeers(trainers=0)
        self._previous_s = 0.0

    def add_record(self, roster: Roster) -> None:
        """Charge a newly committed round to the PCs in its roster."""
        now_s = monotonic_s()
        round_s = now_s - self._previous_s
        auxiliary = sum(participant.is_auxiliary for participant in roster.participants)
        dialable = sum(participant.dialable for participant in roster.participants)
        mix = RunPeers(trainers=len(roster.participants) - auxiliary, auxiliary=auxiliary, dialable=dialable)

        accounts = {peer: self.accounts[peer] for peer in roster.peers if peer in self.accounts}
        for account in accounts.values():
            account.add_round(mix, round_s)
        costs = {peer: account.costs() for peer, account in accounts.items()}

        # Only a round between two equal rosters shows the steady cost, without arrivals and their downloads.
        if mix == self._previous_mix and costs.keys() == self._previous_costs.keys():
            totals = self._totals_by_mix[mix]
            totals.rounds += 1
            totals.leaders.add(roster.ballot.leader)
            for peer in costs:
                totals.seconds[peer] += round_s
                totals.costs[peer] += costs[peer] - self._previous_costs[peer]
        self._previous_mix = mix
        self._previous_s = now_s
        self._previous_costs = costs

    def typical_costs(self, charter: Charter) -> TypicalCosts | None:
        """Return the daily costs under the most frequent mix of peers, or None if no mix lasted for two rounds."""
        if not self._totals_by_mix:
            return None
        mix = max(self._totals_by_mix, key=lambda candidate: self._totals_by_mix[candidate].rounds)
        return TypicalCosts(
            mix=mix,
            rounds=self._totals_by_mix[mix].rounds,
            dialable=self._compare_with_estimate(charter, mix, is_dialable=True),
            behind_nat=self._compare_with_estimate(charter, mix, is_dialable=False),
        )

    def _compare_with_estimate(self, charter: Charter, mix: RunPeers, *, is_dialable: bool) -> CostComparison | None:
        """Compare the mean simulated cost of one kind of PC with the estimate of `tapestry join`."""
        totals = self._totals_by_mix[mix]
        peers = [peer for peer in totals.seconds if self.accounts[peer].link.host.is_dialable == is_dialable]
        if not peers:
            return None
        # The estimate is for a PC that leads no rounds, so prefer those.
        followers = [peer for peer in peers if peer not in totals.leaders]
        if followers:
            peers = followers
        # Voters write several times as much as the others, so a mean over both would describe neither.
        non_voters = [peer for peer in peers if peer not in self.voters]
        if non_voters:
            peers = non_voters

        host = self.accounts[peers[0]].link.host
        estimate = daily.PeerInRun(
            charter=charter,
            run_peers=mix,
            is_dialable=is_dialable,
            setup=PC,
            link_bps=host.up_bps,
            is_voter=not non_voters,
            has_own_text=host.has_own_text,
        )
        round_s = charter.training.round_seconds
        if not round_s:  # rounds end after a number of steps, so take their mean length
            round_s = max(totals.seconds.values()) / totals.rounds
        return CostComparison(simulated=totals.mean_daily_costs(peers), stated=estimate.daily(round_s))
