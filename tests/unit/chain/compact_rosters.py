"""A run whose rosters have compact entries."""

import random

import msgspec

from swarm.chain.committee import service_after
from swarm.chain.joins import read_join
from swarm.chain.position import ChainPosition
from swarm.chain.records import Record, Value, pack_value, value_digest
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.chain.voter_set import build_roster
from swarm.charter import passport as passports
from swarm.net import wire
from tests.simulation import CREATED_S, REGIONS, make_charter, peer_identity, with_timed_rounds
from tests.unit.chain.samples import issue_passport

RUN = Run(with_timed_rounds(make_charter(1, elements=240 * 64, chunk_elements=64, regions=REGIONS[:1])))


class RoundBuilder:
    """The joins of the round after `mark`. Peer 0 belongs to the member, and four in five peers are behind NAT."""

    def __init__(self, peers: int, mark: ChainPosition | None = None, run: Run = RUN) -> None:
        self.run = run
        self.position = mark or ChainPosition.genesis(run)
        self.keys = {peer_identity(number).peer_id: peer_identity(number) for number in range(peers)}
        self.ballot = self.position.voter_set.ballot(run.id, self.position.round + 1, 1)
        self.joins = [self.join(number) for number in range(peers)]

    def join(self, number: int, **changes: object):
        key = peer_identity(number)
        run = self.run
        own = passports.encode(passports.volunteer(key, run.charter, "DE", CREATED_S + 10**7, CREATED_S))
        join = wire.Join(
            run_id=run.id,
            round=self.position.round + 1,
            ballot=self.ballot,
            base_digest=self.position.state_digest,
            passport=own if number else issue_passport(run, key),
            contributes=True,
            dialable=number % 5 == 0,
            tokens=1_000_000 + number,
            up_bps=20_000_001,
            down_bps=99_999_999,
            accepted=None,
            reduce_s=200.1,
            tokens_per_s=3333.3,
            rules=run.rules.in_force,
            held_out=3.1,
        )
        sealed = wire.seal(key, msgspec.structs.replace(join, **changes))
        return sealed, read_join(sealed, run)[1]

    @property
    def listed(self) -> wire.Roster:
        return build_roster(self.run, self.position.voter_set, self.position.round + 1, self.ballot, self.joins)

    def read(self, listed: wire.Roster):
        return read_roster(wire.seal(self.keys[self.ballot.leader], listed), self.run, self.position.state_digest)

    def value(self, listed: wire.Roster) -> Value:
        """Its chunks have ten different sets of contributors."""
        roster = self.read(listed)
        draw = random.Random(self.position.round)
        participants = range(len(roster.participants))
        bitmaps = tuple(roster.bitmap(set(participants) - {chunk % 10 or -1}) for chunk in range(240))
        return Value(
            run_id=self.run.id,
            epoch=0,
            round=self.position.round + 1,
            previous=self.position.digest,
            base_digest=self.position.state_digest,
            roster=wire.seal(self.keys[self.ballot.leader], listed),
            weights=(),
            chunk_digests=tuple(draw.randbytes(32) for _ in bitmaps),
            contributors=bitmaps,
            state_digest=draw.randbytes(32),
            service=service_after(self.position.voter_set.service, roster, bitmaps),
        )

    def record(self, listed: wire.Roster | None = None) -> bytes:
        data = pack_value(self.value(listed or self.listed))
        voters = self.position.voter_set
        vote = wire.Vote(self.run.id, self.position.round + 1, self.ballot, value_digest(data))
        quorum = voters.first_quorum(sorted(voters.peers))
        return wire.encode(Record(data, tuple(wire.seal(self.keys[peer], vote) for peer in quorum)))

    def committed(self) -> ChainPosition:
        return ChainPosition.after(self.run, self.position.verify(self.run, self.record()))
