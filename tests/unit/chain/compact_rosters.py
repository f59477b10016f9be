"""Builds the rounds of a public run, whose rosters list most volunteers by short, unsigned entries."""

import random
from typing import NamedTuple

import msgspec

from swarm.chain.committee import service_after
from swarm.chain.joins import read_join
from swarm.chain.participant import Participant
from swarm.chain.position import ChainPosition
from swarm.chain.records import Value, pack_value
from swarm.chain.roster import Roster, read_roster
from swarm.chain.run import Run
from swarm.chain.voter_set import build_roster
from swarm.charter import passport as passports
from swarm.net import wire
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.simulation import CREATED_S, REGIONS, peer_identity
from tests.unit.chain.samples import issue_passport, make_record

CHUNKS = 240
RUN = Run(with_timed_rounds(legacy_charter(genesis=1, elements=CHUNKS * 64, chunk_elements=64, regions=REGIONS[:1])))


class SignedJoin(NamedTuple):
    sealed: wire.Sealed
    participant: Participant


class RoundBuilder:
    """Builds the round after a position in the chain, by default round 1, from `joins` that a test may change.

    Peer 0 belongs to the run's only member, and the others are volunteers. Four in five peers are not dialable.
    """

    def __init__(self, peers: int, after: ChainPosition | None = None, run: Run = RUN) -> None:
        self.run = run
        self.position = after or ChainPosition.genesis(run)
        self.round = self.position.round + 1
        self.keys = {peer_identity(number).peer_id: peer_identity(number) for number in range(peers)}
        self.ballot = self.position.voter_set.ballot(run.id, self.round, attempt=1)
        self.joins = [self.make_join(number) for number in range(peers)]

    def make_join(self, number: int, **changes: object) -> SignedJoin:
        key = peer_identity(number)
        if number == 0:
            passport = issue_passport(self.run, key)
        else:
            passport = passports.encode(passports.volunteer(key, self.run.charter, "DE", CREATED_S + 10**7, CREATED_S))
        join = wire.Join(
            run_id=self.run.id,
            round=self.round,
            ballot=self.ballot,
            base_digest=self.position.state_digest,
            passport=passport,
            contributes=True,
            dialable=number % 5 == 0,
            tokens=1_000_000 + number,
            up_bps=20_000_001,
            down_bps=99_999_999,
            accepted=None,
            reduce_s=200.1,
            tokens_per_s=3333.3,
            rules=self.run.rules.in_force,
            held_out=3.1,
        )
        sealed = wire.seal(key, msgspec.structs.replace(join, **changes))
        _, participant = read_join(sealed, self.run)
        return SignedJoin(sealed, participant)

    def roster_message(self) -> wire.Roster:
        """Return the roster that an honest leader would send."""
        return build_roster(self.run, self.position.voter_set, self.round, self.ballot, self.joins)

    def verify_roster(self, message: wire.Roster) -> Roster:
        """Sign a roster as the leader, and read it as a follower does."""
        return read_roster(self._sign(message), self.run, self.position.state_digest)

    def value(self, message: wire.Roster) -> Value:
        """Return a value with this roster, whose chunks have ten different sets of contributors."""
        roster = self.verify_roster(message)
        everyone = set(range(len(roster.participants)))
        contributor_sets = [everyone] + [everyone - {absent} for absent in range(1, 10)]
        bitmaps = tuple(roster.bitmap(contributor_sets[chunk % 10]) for chunk in range(CHUNKS))
        rng = random.Random(self.position.round)
        return Value(
            run_id=self.run.id,
            epoch=0,
            round=self.round,
            previous=self.position.digest,
            base_digest=self.position.state_digest,
            roster=self._sign(message),
            weights=(),
            chunk_digests=tuple(rng.randbytes(32) for _ in bitmaps),
            contributors=bitmaps,
            state_digest=rng.randbytes(32),
            service=service_after(self.position.voter_set.service, roster, bitmaps),
        )

    def record(self, message: wire.Roster | None = None) -> bytes:
        """Return a record with a quorum's votes, for this roster or the honest one."""
        encoded = pack_value(self.value(message or self.roster_message()))
        voter_set = self.position.voter_set
        voters = [self.keys[peer] for peer in voter_set.rule.certificate_signers(sorted(voter_set.peers))]
        return make_record(self.run, self.round, self.ballot, encoded, voters)

    def commit(self) -> ChainPosition:
        """Return the position after the honest record."""
        return ChainPosition.after(self.run, self.position.verify(self.run, self.record()))

    def _sign(self, message: wire.Roster) -> wire.Sealed:
        return wire.seal(self.keys[self.ballot.leader], message)
