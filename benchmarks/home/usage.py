"""Adds up what a simulated run costs each PC: growth on its disk, writes, and traffic.

A real node logs every message, or *frame*, in its ledger. In each round it also calls a few *notaries*, which are peers
that keep the ledger's signed hash (its *head*), and it exchanges signed *receipts* for frames with them.

The simulated nodes do none of this. Those bytes are computed from the frames that were sent and received, using sizes
that `make lab NAME=disk` checks on real peers.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from statistics import fmean

import msgspec
import numpy as np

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
from swarm.node.reporting.evidence import MAX_NOTARIES_PER_ROUND

# Indices into `Account.totals`.
GROWTH = 0
WRITTEN = 1

_EVIDENCE_BYTES = 1500
"""The traffic of one exchange with a notary, without its receipts: the hello, the ledger's head and a proof."""
_FILES_A_ROUND = 9
"""The number of small files that every round touches, such as the ledger, the event log and the totals."""


class CostComparison(msgspec.Struct, frozen=True):
    """The daily cost for one kind of PC, as simulated and as `tapestry join` would state it."""

    simulated: daily.DailyCosts
    stated: daily.DailyCosts


class TypicalCosts(msgspec.Struct, frozen=True, kw_only=True):
    """The daily costs during rounds with the most frequent mix of peers. A kind of PC that it lacks is None."""

    company: RunPeers
    """That mix: the numbers of trainers, auxiliary peers and dialable peers."""
    rounds: int
    dialable: CostComparison | None
    behind_nat: CostComparison | None


@dataclass
class Account:
    """One PC's counters."""

    link: HostLink
    disk: Disk
    frames: float = 0.0
    """The ledger entries that a real node would make, but a simulated engine does not."""
    kept_bytes: float = 0.0
    """The size of signed heads and receipts, without the digests of frames in them."""
    pages: float = 0.0
    """The disk pages that a real node would rewrite in its small files."""
    traffic_bytes: float = 0.0
    """The traffic that a real node would have in addition: with notaries, and to keep its connections up."""

    @property
    def owns_chunks(self) -> bool:
        return self.link.received_frames[b"Part"] > 0

    def totals(self) -> np.ndarray:
        """Return the bytes of growth, writes and traffic so far, as an array of three."""
        sent_frames = self.link.frames + self.frames
        received_frames = sum(self.link.received_frames.values()) + self.frames
        receipt_bytes = self.kept_bytes + daily.DIGEST_BYTES * (sent_frames + received_frames)
        evidence_bytes = daily.ENTRY_BYTES * sent_frames + receipt_bytes

        growth_bytes = self.disk.record_bytes + evidence_bytes
        written_bytes = self.disk.written_bytes + evidence_bytes + daily.PAGE_BYTES * self.pages
        traffic_bytes = (
            sum(self.link.sent_bytes.values()) + self.link.received_bytes + self.traffic_bytes + receipt_bytes
        )
        return np.array((growth_bytes, written_bytes, traffic_bytes))


@dataclass
class _Stretch:
    """The summed costs of all rounds with one mix of peers."""

    rounds: int = 0
    leaders: set[PeerId] = field(default_factory=set[PeerId])
    seconds: dict[PeerId, float] = field(default_factory=lambda: defaultdict(float))
    totals: dict[PeerId, np.ndarray] = field(default_factory=lambda: defaultdict(lambda: np.zeros(3)))


class Usage:
    """The accounts of all PCs."""

    def __init__(self) -> None:
        self.accounts: dict[PeerId, Account] = {}
        self._stretches = defaultdict[RunPeers, _Stretch](_Stretch)
        self._previous_totals: dict[PeerId, np.ndarray] = {}
        self._previous_mix = RunPeers(trainers=0)
        self._previous_s = 0.0

    def add_record(self, roster: Roster) -> None:
        """Charge the round of a new record to the PCs in its roster."""
        now_s = monotonic_s()
        round_s = now_s - self._previous_s
        auxiliary = sum(participant.is_auxiliary for participant in roster.participants)
        dialable = sum(participant.dialable for participant in roster.participants)
        mix = RunPeers(trainers=len(roster.participants) - auxiliary, auxiliary=auxiliary, dialable=dialable)

        accounts = {peer: self.accounts[peer] for peer in roster.peers if peer in self.accounts}
        for account in accounts.values():
            _add_round(account, mix, round_s)
        totals = {peer: account.totals() for peer, account in accounts.items()}

        # Only a round between two equal rosters shows the steady cost, without arrivals and their downloads.
        if mix == self._previous_mix and totals.keys() == self._previous_totals.keys():
            stretch = self._stretches[mix]
            stretch.rounds += 1
            stretch.leaders.add(roster.ballot.leader)
            for peer, total in totals.items():
                stretch.seconds[peer] += round_s
                stretch.totals[peer] += total - self._previous_totals[peer]
        self._previous_mix = mix
        self._previous_s = now_s
        self._previous_totals = totals

    def maximum(self, figure: int, *, of_owners: bool | None = None) -> float | None:
        """Return the highest total of any PC, or None if there is no such PC.

        Args:
            figure: An index into `Account.totals`, such as `GROWTH`.
            of_owners: True for only the PCs that have owned chunks, False for only the others, and None for all.
        """
        accounts = [account for account in self.accounts.values() if of_owners in (None, account.owns_chunks)]
        return max((float(account.totals()[figure]) for account in accounts), default=None)

    def usual(self, charter: Charter) -> TypicalCosts | None:
        """Return the daily costs under the most frequent mix of peers, or None if no mix lasted for two rounds."""
        if not self._stretches:
            return None
        mix = max(self._stretches, key=lambda candidate: self._stretches[candidate].rounds)
        return TypicalCosts(
            company=mix,
            rounds=self._stretches[mix].rounds,
            dialable=self._daily_costs(charter, mix, is_dialable=True),
            behind_nat=self._daily_costs(charter, mix, is_dialable=False),
        )

    def _daily_costs(self, charter: Charter, mix: RunPeers, *, is_dialable: bool) -> CostComparison | None:
        """Compare the mean simulated cost of one kind of PC with the estimate of `tapestry join`."""
        stretch = self._stretches[mix]
        peers = [peer for peer in stretch.seconds if self.accounts[peer].link.host.is_dialable == is_dialable]
        if not peers:
            return None
        # The estimate is for a PC that leads no rounds, so prefer those.
        followers = [peer for peer in peers if peer not in stretch.leaders]
        if followers:
            peers = followers

        daily_totals = [stretch.totals[peer] * DAY_S / stretch.seconds[peer] for peer in peers]
        growth, written, traffic = (round(fmean(figure)) for figure in zip(*daily_totals, strict=True))
        simulated = daily.DailyCosts(growth_bytes=growth, written_bytes=written, traffic_bytes=traffic)

        link_bps = self.accounts[peers[0]].link.host.up_bps
        estimate = daily.PeerInRun(charter=charter, run_peers=mix, is_dialable=is_dialable, setup=PC, link_bps=link_bps)
        round_s = charter.training.round_seconds or max(stretch.seconds.values()) / stretch.rounds
        return CostComparison(simulated, estimate.daily(round_s))


def _add_round(account: Account, mix: RunPeers, seconds: float) -> None:
    """Add the work that a real node does beside its engine in one round: notarising ledgers, and comparing clocks."""
    is_dialable = account.link.host.is_dialable
    other_peers = mix.participants - 1
    clock_checks = min(MAX_ASKED, other_peers) * seconds / CHECK_EVERY_S
    # Every peer calls a few dialable notaries, so the dialable peers share the calls of all the others.
    if is_dialable:
        calls_made = min(MAX_NOTARIES_PER_ROUND, mix.dialable - 1)
        calls_received = other_peers * min(1.0, MAX_NOTARIES_PER_ROUND / max(1, mix.dialable))
    else:
        calls_made = min(MAX_NOTARIES_PER_ROUND, mix.dialable)
        calls_received = 0.0
        clock_checks *= mix.dialable / max(1, other_peers)  # clocks are not compared through relays

    calls = calls_made + calls_received
    account.frames += 1 + 3 * calls_made + calls_received + 3 * clock_checks  # the gate's decision is an entry too
    account.kept_bytes += daily.HEAD_BYTES + 2 * daily.RECEIPT_BYTES * calls
    account.pages += _FILES_A_ROUND + 2 * calls_made + 3 * calls_received
    account.traffic_bytes += _EVIDENCE_BYTES * calls + seconds * daily.UPKEEP_BYTES_PER_S[is_dialable]
