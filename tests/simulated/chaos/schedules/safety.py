"""Checks what no fault may ever cause: a fork, blame for an honest peer, a lost vote or decision, or a leaked update.

A restart or the quorum `available` may abandon committed rounds. Such schedules cannot demand all of `invariants.py`,
but still end on one chain, which verifies and replays.
"""

from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import contextmanager

import numpy as np
import pytest

from swarm import events
from swarm.chain.position import walk_stored_chain
from swarm.chain.records import Decided, Record, Value, value_digest
from swarm.chain.restarts import read_restart
from swarm.charter.epochs import digest_of
from swarm.charter.manifest import CROSSING_MEMBERS
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.exact_mean import data_digest
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.round.checking.examination import examine_evidence
from swarm.round.outcome import Offer
from swarm.round.schemes.masking import Masking
from tests.simulated.chaos import invariants
from tests.simulated.chaos.arbitrary.mutations import decode_any
from tests.simulated.chaos.invariants import Vote
from tests.simulated.chaos.schedules.plan import Family, Faults
from tests.simulated.chaos.schedules.swarm import Swarm
from tests.simulated.chaos.secure_tap import SecureSumTap, record_quantised_parts
from tests.simulated.swarm_helpers import frame_kind, id_of, ids_of, swarm_events

_CHUNK_FRAMES = {"Part", "Sum", "ChunkResult", "InputData"}


class SafetyWatch:
    """Watches the signatures, frames and masks of a swarm's honest peers."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._faulty = ids_of(swarm.faulty)
        self._may_fork = swarm.charter.quorum.kind == "available"
        self._has_honest_groups = swarm.plan.family is Family.SECURE and not swarm.faulty
        self._signers = defaultdict[Vote, set[PeerId]](set)
        """Every vote that an honest peer has ever signed, whether or not it was sent."""
        self._part_digests: set[bytes] = set()
        self._leaks: list[str] = []

    @contextmanager
    def watching(self) -> Generator[None]:
        swarm = self._swarm
        with pytest.MonkeyPatch.context() as patch:
            self._note_signatures(patch)
            self._forbid_reused_masks(patch)
            if self._has_honest_groups:
                self._quantised = record_quantised_parts(patch)
                swarm.frame_hooks.append(SecureSumTap(swarm).on_frame)
            if swarm.plan.family is Family.PLAIN and len(swarm.charter.regions) > 1:
                swarm.frame_hooks.append(self._note_leak)
            yield

    def _note_signatures(self, patch: pytest.MonkeyPatch) -> None:
        real_sign = Identity.sign

        def sign_and_note(identity: Identity, domain: str, message: bytes) -> bytes:
            if domain == "Vote" and identity.peer_id not in self._faulty:
                vote = wire.decode(message, wire.Vote)
                self._signers[Vote(vote.round, vote.ballot, vote.value_digest)].add(identity.peer_id)
            elif domain == "PartSent" and identity.peer_id not in self._faulty:
                self._part_digests.add(wire.decode(message, wire.PartSent).digest)
            return real_sign(identity, domain, message)

        patch.setattr(Identity, "sign", sign_and_note)

    def _forbid_reused_masks(self, patch: pytest.MonkeyPatch) -> None:
        """Fail as soon as a peer reuses a mask's secret, or lets one update be opened in two secure sums."""
        opened_updates = set[bytes]()
        used_secrets = set[bytes]()
        real_make_driver = Masking.make_driver

        def make_driver(masking: Masking, offer: Offer | None) -> SecureSumDriver:
            driver = real_make_driver(masking, offer)
            if offer is None or driver.secrets is None or masking._peer.me in self._faulty:
                return driver
            secrets = {driver.secrets.mask_key, driver.secrets.seed}
            assert used_secrets.isdisjoint(secrets), "a mask is used twice"
            used_secrets.update(secrets)
            real_spend = driver.spend

            async def spend_once() -> None:
                update = offer.x_N[:].tobytes()
                await real_spend()
                is_zero = not any(update)
                assert is_zero or update not in opened_updates, "one update is opened in two secure sums"
                opened_updates.add(update)

            driver.spend = spend_once
            return driver

        patch.setattr(Masking, "make_driver", make_driver)

    def _note_leak(self, source: PeerId, target: PeerId, data: bytes) -> None:
        """Note a frame that takes an unmasked part, or a mean of too few, to another region."""
        if frame_kind(data) not in _CHUNK_FRAMES:
            return
        country_of = {id_of(number): machine.country for number, machine in self._swarm.machines.items()}
        if country_of[source] == country_of[target]:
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

    # --- at any instant -----------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise AssertionError if anything has happened that must not."""
        swarm = self._swarm
        invariants.check_bugs(swarm)
        chain = self._newest_chain()
        if not self._may_fork:
            self._check_one_successor_per_term()
            self._check_certificates(chain)
        if not self._may_fork and not swarm.was_restarted:
            invariants.check_heads(swarm)
            invariants.check_promises(swarm)
            invariants.check_agreement(swarm, invariants.check_records(swarm), self._faulty)
        invariants.check_replay(swarm, chain)
        self._check_nobody_is_blamed()
        assert not self._leaks, f"updates have left their region: {self._leaks[:3]}"
        if swarm.faulty and swarm.charter.quorum.faults:
            self._check_votes_are_kept(chain)
        if self._has_honest_groups:
            self._check_means(chain)

    def _newest_chain(self) -> list[Decided]:
        """Verify the furthest peer's stored records, and return them."""
        ctx = self._swarm.furthest()
        if ctx is None:
            return []
        chain = [decided for _, decided in walk_stored_chain(self._swarm.run_info, ctx.replica.store.load_record)]
        assert ctx.replica.is_restart_due or len(chain) >= ctx.head.round, "a stored record does not verify"
        return chain

    def _all_records(self) -> list[Record]:
        """Return every record that was ever written, including those that a restart has abandoned."""
        encoded = {data for peer in self._swarm.peers.values() for data in peer.disk.records}
        return [wire.decode(data, Record) for data in encoded]

    def _check_one_successor_per_term(self) -> None:
        successors: dict[tuple[bytes, int], bytes] = {}
        for record in self._all_records():
            value = wire.decode(record.value, Value)
            term = wire.unseal(record.votes[0], wire.Vote).ballot.term
            digest = value_digest(record.value)
            first_digest = successors.setdefault((value.previous, term), digest)
            assert first_digest == digest, f"fork: two records of round {value.round}"

    def _check_certificates(self, chain: list[Decided]) -> None:
        """Check that no round could have two certificates, even if the faulty peers added their votes to all others."""
        voter_sets = invariants.voter_sets_by_round(self._swarm, chain)
        certified = {decided.value.round: decided.digest for decided in chain}
        for vote, signers in self._signers.items():
            voters = voter_sets.get(vote.round)
            if voters and voters.term == vote.ballot.term and invariants.is_quorum(voters, signers | self._faulty):
                first_digest = certified.setdefault(vote.round, vote.value_digest)
                assert first_digest == vote.value_digest, f"fork: two values have a certificate in round {vote.round}"

    def _check_nobody_is_blamed(self) -> None:
        swarm = self._swarm
        culprits = self._faulty | swarm.owner_fault.struck
        halts = swarm_events(swarm, events.RunHalted)
        assert not halts, f"an honest peer has halted: {halts[0]}"
        for event in swarm_events(swarm, events.OwnerRefused) + swarm_events(swarm, events.OwnerBarred):
            assert event.peer in culprits, f"an honest peer is named: {event}"
        for event in swarm_events(swarm, events.HardwareFault):
            assert event.peer in culprits | ids_of(swarm.flipped), f"a sound machine is named: {event}"

        stores = [peer.store for peer in swarm.peers.values()]
        evidence = {store.load_evidence(name) for store in stores for name in store.evidence_names()}
        for data in filter(None, evidence):
            finding = examine_evidence(swarm.run_info, data).finding
            assert {*finding.culprits, *finding.suspects} <= culprits, f"evidence names an honest peer: {finding}"

    def _check_votes_are_kept(self, chain: list[Decided]) -> None:
        """Check that a faulty leader has cost no honest founding member its vote. A restart may drop a witness."""
        swarm = self._swarm
        honest = {member.name for number, member in enumerate(swarm.charter.members) if number not in swarm.faulty}
        for round_number, voter_set in invariants.voter_sets_by_round(swarm, chain).items():
            voting_members = {member for _, member in voter_set.members}
            # Unlike a rollback, `run recover` gives votes only to the dialable peers that answer it.
            if voter_set.restarts and not read_restart(voter_set.restarts[-1], swarm.run_info).undoes:
                honest &= voting_members
            without_vote = honest - voting_members
            if voter_set.term == 0:
                without_vote |= set(swarm.charter.genesis.witnesses) - voter_set.witnesses
            assert not without_vote, f"{sorted(without_vote)} have no vote in round {round_number}"

    def _check_means(self, chain: list[Decided]) -> None:
        """Check that each committed chunk is the mean of exactly what its contributors have put into the secure sum."""
        results = invariants.stored_results(self._swarm)
        # With int8, a group's mean and then the result are each rounded to one of 255 levels.
        tolerance = 1e-4 if self._swarm.charter.reduce.codec == "float32" else 2 / 127
        for decided in chain:
            if decided.value.keeps_base:
                continue
            roster = decided.roster
            run = self._swarm.run_info.of_round(roster.round)
            for chunk, bitmap in enumerate(decided.value.contributors):
                mean_n = run.result_codec.decode(results[decided.digest][chunk], run.grid.length(chunk))
                indices = roster.contributors(bitmap)
                if not indices:
                    assert not mean_n.any(), f"chunk {chunk} of round {roster.round} has a mean of nobody"
                    continue
                parts = [self._quantised[roster.digest, index, chunk] for index in indices]
                expected_n = np.average(parts, axis=0, weights=[roster.weights[index] for index in indices])
                is_exact = np.abs(mean_n - expected_n).max() <= tolerance * np.abs(parts).max()
                assert is_exact, f"chunk {chunk} of round {roster.round} is not the mean of its contributors"

    # --- after the recovery -------------------------------------------------------------------------------------------

    def check_recovered(self) -> None:
        """Check that no memory has leaked, no recorded document is undone, and honest peers understood each other."""
        invariants.check_slots(self._swarm)
        in_force = {digest_of(data) for decided in self._newest_chain() for data in decided.value.documents}
        for record in self._all_records():
            value = wire.decode(record.value, Value)
            assert in_force.issuperset(map(digest_of, value.documents)), f"a decision of round {value.round} is undone"
        if not self._faulty:
            self._check_nothing_was_refused()

    def _check_nothing_was_refused(self) -> None:
        swarm = self._swarm
        expected = ["no hello and request within"]  # These are the streams of frozen or slow peers.
        # A peer that has not yet heard of a restart, or of a heavier chain, still sends frames of its own chain.
        if self._may_fork or swarm.was_restarted:
            expected += ["which the founders' restart", "follows another history", "a round that is not near"]
        if self._may_fork:
            expected.append("a ballot that no attempt")  # Each chain has its own leaders.
        if Faults.GOVERNANCE in swarm.plan.faults:
            expected.append("not admitted")  # A ban or an admission does not reach all peers at once.
        if {Faults.GOVERNANCE, Faults.ROLLBACKS}.issubset(swarm.plan.faults):
            expected.append("with keys that have not been replaced")  # A founder may rekey just after it has signed.
        # An honest leader may propose a faulty owner's mean before its own check of that mean has ended.
        expected += [f"a value with a mean of {owner}" for owner in swarm.owner_fault.struck]
        reasons = [event.reason for event in swarm_events(swarm, events.FrameRefused)]
        unexpected = Counter(reason for reason in reasons if not any(part in reason for part in expected))
        assert not unexpected, f"honest peers refused each other's frames: {dict(unexpected)}"
