"""Predicts a peer's role in a run: how much of the averaging it does, and how often it leads a round.

`daily.py` derives the peer's daily costs from this. In the all-reduce, the model is cut into chunks, and each is
averaged by its *owner*. Only *dialable* peers, which others can connect to, own chunks or lead. The *committee* is the
set of peers that vote, and they take turns to lead. An *auxiliary* peer takes part in rounds without training.
"""

from dataclasses import dataclass, field
from functools import cached_property

import msgspec

from peers.machine.needs import round_traffic
from peers.machine.trainer_memory import TrainerSetup
from peers.machine.wear import HOME_BPS
from swarm.chain.committee import LARGE_ROSTER, MAX_VOTERS, VOTERS
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES
from swarm.reduce import cohorts
from swarm.reduce.group_tree import MAX_GROUP_PEERS
from swarm.reduce.shares import MAX_RATE_BPS, OwnerLimits, owner_shares

_DIALABLE_SHARE = 0.2
"""The share of a large run's trainers that is assumed to be dialable."""
_MIN_MEASURED_BYTES = 4_000_000
"""Rounds with fewer bytes each way measure no links (`swarm.net.tcp.rates`), so their owners get equal shares."""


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

    def with_new_peer(self, *, trains: bool, is_dialable: bool) -> RunPeers:
        """Return the numbers after one more peer has joined."""
        trainers = self.trainers + 1 if trains else self.trainers
        auxiliary = self.auxiliary if trains else self.auxiliary + 1
        dialable = self.dialable + 1 if is_dialable else self.dialable
        # There is no traffic without a trainer or for a lone peer, so assume that another trainer will come.
        missing_for_a_pair = 2 - auxiliary
        trainers = max(1, missing_for_a_pair, trainers)

        min_dialable = 1
        if self.participants > MAX_SAMPLE_ENTRIES:  # the DHT shows only a sample of a large run
            min_dialable = auxiliary + round(_DIALABLE_SHARE * trainers)
        return RunPeers(trainers=trainers, auxiliary=auxiliary, dialable=max(min_dialable, dialable))


@dataclass(frozen=True, kw_only=True)
class PeerRole:
    """One peer among the others of a run. The other trainers' links are assumed to be as fast as its own."""

    charter: Charter
    run_peers: RunPeers
    """The run's peers, including this one."""
    is_dialable: bool
    setup: TrainerSetup = field(default_factory=TrainerSetup)
    link_bps: float = HOME_BPS
    is_voter: bool = False
    """Whether long service has brought it into the committee."""

    @cached_property
    def run(self) -> Run:
        """The run's rules and sizes, as they apply to its first round."""
        return Run(self.charter).of_round(1)

    @property
    def owned_share(self) -> float:
        """The share of the chunks that it owns, once it has served long enough to own any."""
        return self.owner_shares[0] if self.is_dialable else 0.0

    @property
    def round_bytes(self) -> tuple[float, float]:
        """The bytes that it sends and receives in one all-reduce."""
        return self._all_reduce_bytes(self.owned_share)

    @property
    def input_bytes(self) -> float:
        """The size of the inputs of its means in one round, which it keeps if the voters verify them."""
        if not self.run.verifies_means:
            return 0.0
        return self.owned_share * self.run_peers.trainers * self.run.part_bytes_total

    @property
    def committee_size(self) -> int:
        """The number of peers that vote."""
        is_large = self.charter.quorum.spread and self.run_peers.participants >= LARGE_ROSTER
        return MAX_VOTERS if is_large else VOTERS

    @property
    def voter_share(self) -> float:
        """Its share of the means that the voters recompute."""
        participants = self.run_peers.participants
        if self.charter.quorum.kind != "committee" or participants <= self.committee_size:
            return 1 / participants
        is_server = not self.setup.has_trainer  # A committee prefers servers.
        return 1 / self.committee_size if self.is_voter or is_server else 0.0

    @property
    def leader_share(self) -> float:
        """The share of the rounds that it leads, given that it is dialable."""
        peers = self.run_peers
        if self.charter.quorum.kind != "committee":
            return 1 / peers.dialable

        # A newcomer is in the committee only if that lacks peers, or lacks a majority of dialable ones.
        majority = self.committee_size // 2 + 1
        is_needed = peers.dialable <= majority or peers.participants <= self.committee_size
        has_free_place = peers.auxiliary < VOTERS or not self.setup.has_trainer
        if is_needed or (self.is_voter and has_free_place):
            return 1 / min(self.committee_size, peers.dialable)
        return 0.0

    @cached_property
    def owner_shares(self) -> list[float]:
        """The dialable peers' shares of the chunks, as the plan of an all-reduce assigns them. This peer is first."""
        participants = self.run_peers.participants
        dialable = max(1, self.run_peers.dialable)
        if not self.charter.training.round_seconds:  # only rounds of a fixed duration weight owners by their speed
            groups = participants // MAX_GROUP_PEERS
            return [1 / max(dialable, groups)] * dialable

        weights = self._weights_by_speed(dialable)
        return [weight / sum(weights) for weight in weights]

    def _weights_by_speed(self, dialable: int) -> list[int]:
        """Return the weight that the protocol's own planner gives to each dialable peer."""
        participants = self.run_peers.participants
        rates_bps = self._link_rates_bps(dialable)
        if participants > MAX_GROUP_PEERS:  # too many peers for a single group
            loads = cohorts.choose_owners(dict(enumerate(rates_bps)), {}, participants, self.run.owner_bps_per_peer)
            return [loads.get(index, 0) for index in range(dialable)]

        if min(self._all_reduce_bytes(1 / dialable)) < _MIN_MEASURED_BYTES:
            rates_bps = [0] * dialable  # 0 stands for an unknown rate
        limits = OwnerLimits.for_run(self.run, frozenset())
        return limits.cap_at_half(owner_shares(rates_bps, participants), rates_bps, participants)

    def _link_rates_bps(self, dialable: int) -> list[int]:
        """Return the dialable peers' link speeds. Other auxiliary peers count as servers, and the rest as this one."""
        other_dialable = dialable - 1 if self.is_dialable else dialable
        other_auxiliary = self.run_peers.auxiliary if self.setup.has_trainer else self.run_peers.auxiliary - 1
        servers = min(other_dialable, other_auxiliary)
        own_bps = min(MAX_RATE_BPS, int(self.link_bps))
        return [own_bps] * (dialable - servers) + [MAX_RATE_BPS] * servers

    def _all_reduce_bytes(self, owned_share: float) -> tuple[float, float]:
        return round_traffic(
            self.charter,
            participants=self.run_peers.participants,
            trainers=self.run_peers.trainers,
            owned_share=owned_share,
            voter_share=self.voter_share,
            trains=self.setup.has_trainer,
        )
