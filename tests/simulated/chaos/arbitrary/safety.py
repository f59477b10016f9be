"""Checks what no faulty member may ever achieve: a fork, blame for an honest peer, a lost vote, or a leaked update."""

from collections import defaultdict
from collections.abc import Generator, Set
from contextlib import contextmanager
from fractions import Fraction
from unittest.mock import patch

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import CROSSING_MEMBERS
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.exact_mean import data_digest
from swarm.round.examination import examine_evidence
from tests.simulated.chaos import invariants
from tests.simulated.chaos.arbitrary.mutations import decode_any
from tests.simulated.chaos.arbitrary.swarms import Swarm
from tests.simulated.chaos.invariants import Vote
from tests.simulated.swarm_helpers import frame_kind, id_of, ids_of, swarm_events
from tests.simulation import Simulation

_CHUNK_FRAMES = {"Part", "Sum", "ChunkResult", "InputData"}


class SafetyWatch:
    """Watches the signatures and frames of a simulation, all of whose own peers are honest."""

    def __init__(self, sim: Simulation, swarm: Swarm) -> None:
        self._sim = sim
        self._swarm = swarm
        self._faulty = ids_of(swarm.faulty)
        self._country_of = {id_of(number): swarm.country_of(number) for number in swarm.peers}
        self._signers = defaultdict[Vote, set[PeerId]](set)
        """Every vote that an honest peer has ever signed, whether or not it was sent."""
        self._part_digests: set[bytes] = set()
        self._leaks: list[str] = []

    @contextmanager
    def watching_signatures(self) -> Generator[None]:
        real_sign = Identity.sign

        def sign_and_note(identity: Identity, domain: str, message: bytes) -> bytes:
            if identity.peer_id not in self._faulty and domain == "Vote":
                vote = wire.decode(message, wire.Vote)
                self._signers[Vote(vote.round, vote.ballot, vote.value_digest)].add(identity.peer_id)
            elif identity.peer_id not in self._faulty and domain == "PartSent":
                self._part_digests.add(wire.decode(message, wire.PartSent).digest)
            return real_sign(identity, domain, message)

        with patch.object(Identity, "sign", sign_and_note):
            yield

    def on_frame(self, source: PeerId, target: PeerId, data: bytes) -> None:
        """Note a frame in which an honest peer sends an unmasked part, or a mean of too few, to another region."""
        is_crossing = self._country_of.get(source, "DE") != self._country_of.get(target, "DE")
        if not is_crossing or self._swarm.is_secure or source in self._faulty or frame_kind(data) not in _CHUNK_FRAMES:
            return
        frame = decode_any(data)
        if isinstance(frame, wire.InputData):
            is_leak = data_digest(frame.data) in self._part_digests
        elif isinstance(frame, wire.Sum | wire.ChunkResult):
            is_leak = 0 < int.from_bytes(frame.contributors, "little").bit_count() < CROSSING_MEMBERS
        else:
            is_leak = True
        if is_leak:
            self._leaks.append(f"{frame_kind(data)} from {source} to {target}")

    def check(self) -> None:
        """Raise AssertionError if anything has happened that must not."""
        sim = self._sim
        invariants.check_bugs(sim)
        chain = invariants.check_records(sim)
        voter_sets = invariants.voter_sets_by_round(sim, chain)
        self._check_certificates(chain, voter_sets)
        invariants.check_heads(sim)
        invariants.check_replay(sim, chain)
        invariants.check_promises(sim)
        self._check_nobody_is_blamed()
        self._check_votes_are_kept(voter_sets)
        assert not self._leaks, f"updates have left their region: {self._leaks[:3]}"

    def _check_certificates(self, chain: list[Decided], voter_sets: dict[int, VoterSet]) -> None:
        """Check that no round could have two certificates, even if the faulty peers added their votes to all others."""
        certified = defaultdict[int, set[bytes]](set)
        for decided in chain:
            certified[decided.value.round].add(decided.digest)
        for vote, signers in self._signers.items():
            if vote.round in voter_sets and self._is_quorum(voter_sets[vote.round], signers | self._faulty):
                certified[vote.round].add(vote.value_digest)
        forks = [round_number for round_number, digests in certified.items() if len(digests) > 1]
        assert not forks, f"fork: two values have a certificate in round {forks[0]}"

    def _is_quorum(self, voter_set: VoterSet, signers: Set[PeerId]) -> bool:
        """Return whether signers are a quorum, by a count that is independent of the protocol's own."""
        peers_by_vote = defaultdict[str, set[PeerId]](set)
        for peer in voter_set.voters:
            peers_by_vote[dict(voter_set.members).get(peer, peer)].add(peer)
        votes = sum(Fraction(len(sharers & signers), len(sharers)) for sharers in peers_by_vote.values())
        faults = min(self._sim.charter.quorum.faults, (len(peers_by_vote) - 1) // 3)
        return 2 * votes > len(peers_by_vote) + faults

    def _check_nobody_is_blamed(self) -> None:
        sim = self._sim
        halts = swarm_events(sim, events.RunHalted)
        assert not halts, f"an honest peer has halted: {halts[0]}"
        for kind in (events.OwnerRefused, events.OwnerBarred, events.HardwareFault):
            for event in swarm_events(sim, kind):
                assert event.peer in self._faulty, f"an honest peer is named: {event}"

        evidence = {
            peer.store.load_evidence(name) for peer in sim.peers.values() for name in peer.store.evidence_names()
        }
        for data in filter(None, evidence):
            finding = examine_evidence(sim.run_info, data).finding
            assert {*finding.culprits, *finding.suspects} <= self._faulty, f"evidence names an honest peer: {finding}"

    def _check_votes_are_kept(self, voter_sets: dict[int, VoterSet]) -> None:
        charter = self._sim.charter
        honest = {member.name for n, member in enumerate(charter.members) if n not in self._swarm.faulty_members}
        for round_number, voter_set in voter_sets.items():
            without_vote = honest - {member for _, member in voter_set.members}
            without_vote |= set(charter.genesis.witnesses) - voter_set.witnesses
            assert not without_vote, f"{sorted(without_vote)} have no vote in round {round_number}"
