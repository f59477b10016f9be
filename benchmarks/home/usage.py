"""Adds up what a simulated run takes of each PC: growth on its disk, writes, and traffic.

Engines here keep no ledger and exchange no receipts. Their bytes follow from the frames that were sent and received,
by the sizes that `make lab NAME=disk` checks on real peers.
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
from swarm.chain.roster import Roster
from swarm.charter.manifest import Charter
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.node.discovery.clocks import CHECK_EVERY_S, MAX_ASKED
from swarm.node.reporting.evidence import MAX_NOTARIES_PER_ROUND

GROWTH, WRITTEN = 0, 1
"""Places in `Account.totals`."""
_EVIDENCE_BYTES = 1500
"""Hello, head and proof of one exchange on the wire. Its receipts come on top."""
_FILES_A_ROUND = 9
"""Small files that every round touches: ledger, tree, heads, events, totals and the like."""


class Pair(msgspec.Struct, frozen=True):
    """A day of one kind of PC: the statement of `tapestry join`, and the mean of PCs that lead no rounds, if any."""

    simulated: daily.Daily
    stated: daily.Daily


class Usual(msgspec.Struct, frozen=True, kw_only=True):
    """The rounds of the most frequent company, scaled to a day. None for a kind of PC that it lacks."""

    company: daily.RunPeers
    rounds: int
    dialable: Pair | None
    behind_nat: Pair | None


@dataclass
class Account:
    """One PC's counters."""

    link: HostLink
    disk: Disk
    frames: float = 0.0
    """Ledger entries that no simulated engine makes."""
    kept_bytes: float = 0.0
    """Heads, and receipts without their frames."""
    pages: float = 0.0
    traffic_bytes: float = 0.0

    @property
    def owns_chunks(self) -> bool:
        return self.link.received_frames[b"Part"] > 0

    def totals(self) -> np.ndarray:
        """Bytes of growth, writes and traffic so far, [3]."""
        link, disk = self.link, self.disk
        sent, received = link.frames + self.frames, sum(link.received_frames.values()) + self.frames
        receipts = self.kept_bytes + daily.DIGEST_BYTES * (sent + received)
        evidence = daily.ENTRY_BYTES * sent + receipts
        traffic = sum(link.sent_bytes.values()) + link.received_bytes + self.traffic_bytes + receipts
        return np.array(
            (disk.record_bytes + evidence, disk.written_bytes + evidence + daily.PAGE_BYTES * self.pages, traffic)
        )


@dataclass
class _Stretch:
    """The rounds of one company."""

    rounds: int = 0
    leaders: set[PeerId] = field(default_factory=set[PeerId])
    seconds: dict[PeerId, float] = field(default_factory=lambda: defaultdict(float))
    totals: dict[PeerId, np.ndarray] = field(default_factory=lambda: defaultdict(lambda: np.zeros(3)))


class Usage:
    """The accounts of all PCs."""

    def __init__(self) -> None:
        self.accounts: dict[PeerId, Account] = {}
        self._stretches = defaultdict[daily.RunPeers, _Stretch](_Stretch)
        self._before: dict[PeerId, np.ndarray] = {}
        self._company, self._at_s = daily.RunPeers(trainers=0), 0.0

    def saw(self, roster: Roster) -> None:
        """Notes a new record's roster."""
        participants, now_s = roster.participants, monotonic_s()
        auxiliary, dialable = (
            sum(participant.is_auxiliary for participant in participants),
            sum(participant.dialable for participant in participants),
        )
        company = daily.RunPeers(trainers=len(participants) - auxiliary, auxiliary=auxiliary, dialable=dialable)
        seated = {
            participant.peer: self.accounts[participant.peer]
            for participant in participants
            if participant.peer in self.accounts
        }
        for account in seated.values():
            _add_round(account, company, now_s - self._at_s)
        totals = {peer: account.totals() for peer, account in seated.items()}
        if company == self._company and totals.keys() == self._before.keys():
            stretch = self._stretches[company]
            stretch.rounds += 1
            stretch.leaders.add(roster.ballot.leader)
            for peer, total in totals.items():
                stretch.seconds[peer] += now_s - self._at_s
                stretch.totals[peer] += total - self._before[peer]
        self._company, self._at_s, self._before = company, now_s, totals

    def most(self, figure: int, *, of_owners: bool | None = None) -> float | None:
        """The largest of one of `Account.totals`, over all PCs or one kind of them."""
        accounts = (each for each in self.accounts.values() if of_owners in (None, each.owns_chunks))
        return max((float(each.totals()[figure]) for each in accounts), default=None)

    def usual(self, charter: Charter) -> Usual | None:
        if not self._stretches:
            return None
        company, stretch = max(self._stretches.items(), key=lambda item: item[1].rounds)

        def pair(*, is_dialable: bool) -> Pair | None:
            hosts = {peer: self.accounts[peer].link.host for peer in stretch.seconds}
            peers = [peer for peer, host in hosts.items() if host.is_dialable == is_dialable]
            if not peers:
                return None
            peers = [peer for peer in peers if peer not in stretch.leaders] or peers
            days = [stretch.totals[peer] * DAY_S / stretch.seconds[peer] for peer in peers]
            place = daily.PeerInRun(
                charter=charter, company=company, is_dialable=is_dialable, choices=PC, link_bps=hosts[peers[0]].up_bps
            )
            round_s = charter.training.round_seconds or max(stretch.seconds.values()) / stretch.rounds
            growth, written, traffic = (round(fmean(figure)) for figure in zip(*days, strict=True))
            return Pair(
                daily.Daily(growth_bytes=growth, written_bytes=written, traffic_bytes=traffic), place.daily(round_s)
            )

        return Usual(
            company=company, rounds=stretch.rounds, dialable=pair(is_dialable=True), behind_nat=pair(is_dialable=False)
        )


def _add_round(account: Account, company: daily.RunPeers, seconds: float) -> None:
    """Adds what a real node does beside its engine: it shows heads, exchanges receipts, and compares clocks."""
    is_dialable, others = account.link.host.is_dialable, company.participants - 1
    called = min(MAX_NOTARIES_PER_ROUND, company.dialable - is_dialable)
    callers = is_dialable * others * min(1.0, MAX_NOTARIES_PER_ROUND / max(1, company.dialable))
    clocks = min(MAX_ASKED, others) * seconds / CHECK_EVERY_S
    if not is_dialable:
        clocks *= company.dialable / max(1, others)  # the question takes no relay
    account.frames += 1 + 3 * called + callers + 3 * clocks  # the gate's decision is an entry too
    account.kept_bytes += daily.HEAD_BYTES + 2 * daily.RECEIPT_BYTES * (called + callers)
    account.pages += _FILES_A_ROUND + 2 * called + 3 * callers
    account.traffic_bytes += _EVIDENCE_BYTES * (called + callers) + seconds * daily.UPKEEP_BYTES_PER_S[is_dialable]
