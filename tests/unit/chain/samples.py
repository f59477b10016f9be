"""Builders of signed joins, rosters, records and whole chains of rounds, without any network.

Each peer signs a join for a ballot, which names an attempt at a round and its leader. The leader signs the roster of
these joins. A value describes the round's outcome, and a record is a value with a quorum's votes.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count

import msgspec
import numpy as np

from swarm.chain.committee import service_after
from swarm.chain.position import ChainPosition
from swarm.chain.records import Record, Value, value_digest, verify_record
from swarm.chain.roster import Roster, read_roster, result_digest
from swarm.chain.run import Run
from swarm.chain.schedule import next_step
from swarm.charter import passport as passports
from swarm.charter.epochs import apply_record_documents
from swarm.charter.manifest import Charter
from swarm.charter.passport import issue
from swarm.compat.charters import stated_release
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.storage.head import Head, compute_successor, head_after
from swarm.storage.resume import initial_outer_state, initial_state_leaves
from swarm.storage.store import Store
from swarm.vector.stored import StoredVector
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, initial_weights, peer_identity

ELEMENTS = 700
CHUNK_ELEMENTS = 256
STRANGER = peer_identity(77)
"""A peer that is in no sample roster."""


def small_charter(genesis: int = 3, *, witnesses: int = 0) -> Charter:
    """Return a charter with three chunks, the last one shorter. The witnesses are `peer_identity(90)` and up."""
    keys = tuple(peer_identity(90 + number).peer_id for number in range(witnesses))
    return legacy_charter(genesis, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS, witnesses=keys)


def initial_head(run: Run) -> Head:
    """Return the state before round 1."""
    base_N = StoredVector.of(run.fragments.whole, initial_weights(run.charter.model.parameters))
    leaves = initial_state_leaves(run, base_N)
    assert leaves is not None
    return Head.at(ChainPosition.genesis(run), (base_N, *initial_outer_state(run)), leaves)


def issue_passport(run: Run, identity: Identity, *, member: int = 0, jurisdiction: str = "DE") -> bytes:
    """Return an encoded passport for a peer, signed by the charter's member with this number."""
    key = MEMBER_KEYS[member]
    signed = issue(key, run.charter, identity.peer_id, jurisdiction, CREATED_S + 10**7, CREATED_S, run=run.id)
    return passports.encode(signed)


def ballot_led_by(identity: Identity, attempt: int = 1) -> wire.Ballot:
    return wire.Ballot(attempt, identity.peer_id)


def make_join(run: Run, head: Head, identity: Identity, ballot: wire.Ballot, *, member: int = 0) -> wire.Join:
    """Return a valid, unsigned join for the round after `head`."""
    return wire.Join(
        run_id=run.id,
        round=head.round + 1,
        ballot=ballot,
        base_digest=head.state_digest,
        passport=issue_passport(run, identity, member=member),
        contributes=True,
        dialable=True,
        tokens=1000,
        up_bps=0,
        down_bps=0,
        accepted=None,
        rules=run.rules.in_force,
        release=stated_release(run.charter),
    )


def sign_roster(
    run: Run, joins: Sequence[wire.Sealed], leader: Identity, ballot: wire.Ballot, head: Head
) -> wire.Sealed:
    return wire.seal(leader, wire.Roster(run.id, head.round + 1, ballot, tuple(joins), run.rules.in_force))


def leader_of(ballot: wire.Ballot, fleet: Sequence[Identity]) -> Identity:
    return next(peer for peer in fleet if peer.peer_id == ballot.leader)


def make_signed_roster(run: Run, head: Head, fleet: Sequence[Identity], ballot: wire.Ballot) -> wire.Sealed:
    """Build a valid roster of `fleet`, which includes the ballot's leader. Each peer has its own member."""
    joins = [wire.seal(peer, make_join(run, head, peer, ballot, member=index)) for index, peer in enumerate(fleet)]
    return sign_roster(run, joins, leader_of(ballot, fleet), ballot, head)


@dataclass(frozen=True)
class SampleRound:
    """One committed round, with everything that led to it."""

    before: Head
    fleet: tuple[Identity, ...]
    """The peers in the roster."""
    ballot: wire.Ballot
    roster: Roster
    value: Value
    encoded: bytes
    """The encoding of `value`."""
    results: tuple[bytes, ...]
    """The encoded mean of each chunk."""
    record: bytes
    after: Head

    @property
    def digest(self) -> bytes:
        return value_digest(self.encoded)


def make_record(
    run: Run, round_number: int, ballot: wire.Ballot, encoded_value: bytes, voters: Sequence[Identity]
) -> bytes:
    """Return a record in which `voters` vote for a value, however invalid that may be."""
    vote = wire.Vote(run.id, round_number, ballot, value_digest(encoded_value))
    return wire.encode(Record(encoded_value, tuple(wire.seal(voter, vote) for voter in voters)))


def first_ballot_led_by(run: Run, head: Head, fleet: Sequence[Identity]) -> wire.Ballot:
    """Return the first ballot of the round after `head` that a peer of `fleet` leads."""
    ballots = (head.voter_set.ballot(run.id, head.round + 1, attempt) for attempt in count(1))
    fleet_ids = {peer.peer_id for peer in fleet}
    return next(ballot for ballot in ballots if ballot.leader in fleet_ids)


async def make_round(
    run: Run,
    head: Head,
    fleet: Sequence[Identity],
    *,
    seed: int = 0,
    documents: tuple[bytes, ...] = (),
    voters: Sequence[Identity] = (),
) -> SampleRound:
    """Commit a round of `fleet` with a random mean. The `voters` vote, or by default the whole fleet.

    `run` has the rules in force after the previous record, and `documents` take effect with this one.
    """
    previous_run = run
    run = run.under(apply_record_documents(run.rules, documents, head.round + 1))
    ballot = first_ballot_led_by(run, head, fleet)
    sealed = make_signed_roster(run, head, fleet, ballot)
    roster = read_roster(sealed, run, head.state_digest)

    mean_N = np.random.default_rng(seed).standard_normal(run.grid.elements).astype(np.float32)
    results = tuple(run.codec.encode(mean_N[run.grid.bounds(chunk)]) for chunk in range(run.grid.chunks))
    everyone = roster.bitmap(set(range(len(fleet))))
    peers = roster.effective_peers([everyone] * len(results))
    tokens = [participant.tokens for participant in roster.participants]
    step = next_step(run, head.step_settings, head.round + 1, max(peers), tokens) if run.is_adaptive else None
    successor = await compute_successor(run, head, results, peers, step)

    value = Value(
        run_id=run.id,
        epoch=run.rules.epoch,
        round=head.round + 1,
        previous=head.record_digest,
        base_digest=head.state_digest,
        roster=sealed,
        weights=(),
        chunk_digests=tuple(result_digest(everyone, data) for data in results),
        contributors=(everyone,) * run.grid.chunks,
        state_digest=successor.state_digest,
        documents=documents,
        amended_in=previous_run.rules.since,
        step=step,
        service=service_after(head.voter_set.origin.service, roster, (everyone,) * run.grid.chunks),
    )
    encoded = wire.encode(value)
    vote = wire.Vote(run.id, value.round, ballot, value_digest(encoded))
    votes = tuple(wire.seal(voter, vote) for voter in voters or fleet)
    record = wire.encode(Record(encoded, votes, head.voter_set.restarts))

    decided = verify_record(
        record,
        previous_run,
        head.voter_set,
        round_number=value.round,
        previous=head.record_digest,
        base_digest=head.state_digest,
    )
    after = head_after(run, head, successor, decided)
    return SampleRound(head, tuple(fleet), ballot, roster, value, encoded, results, record, after)


def make_chain(run: Run, rounds: int, *, fleet: int = 3) -> list[SampleRound]:
    """Return rounds 1 to `rounds` of the first `fleet` peers."""
    peers = [peer_identity(number) for number in range(fleet)]

    async def main() -> list[SampleRound]:
        chain: list[SampleRound] = []
        head = initial_head(run)
        for seed in range(rounds):
            chain.append(await make_round(run, head, peers, seed=seed))
            head = chain[-1].after
        return chain

    return asyncio.run(main())


async def save_round(store: Store, sample: SampleRound, *, snapshot: bool = True) -> None:
    """Write the files that a peer has on disk after a round in which it took part."""
    await store.save_results(sample.value.round, sample.digest, sample.results)
    await store.save_record(sample.value.round, sample.record)
    if snapshot:
        await store.save_snapshot(sample.after.round, (sample.after.base_N, *sample.after.outer_VN))


def encode_with_field(frame: wire.Frame, field: str, value: object) -> bytes:
    """Encode a message with one field changed."""
    return wire.encode(msgspec.structs.replace(frame, **{field: value}))
