"""Builders of signed joins, rosters, records and whole chains of rounds for tests."""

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
from tests.simulation import CREATED_S, MEMBER_KEYS, initial_weights, make_charter, peer_identity

ELEMENTS = 700
CHUNK_ELEMENTS = 256
STRANGER = peer_identity(77)


def small_charter(genesis: int = 3, *, witnesses: int = 0) -> Charter:
    """Three chunks, the last one shorter."""
    keys = tuple(peer_identity(90 + number).peer_id for number in range(witnesses))
    return make_charter(genesis, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS, witnesses=keys)


def initial_head(run: Run) -> Head:
    base_N = StoredVector.of(run.fragments.whole, initial_weights(run.charter.model.parameters))
    leaves = initial_state_leaves(run, base_N)
    assert leaves is not None
    return Head.at(ChainPosition.genesis(run), (base_N, *initial_outer_state(run)), leaves)


def issue_passport(run: Run, identity: Identity, *, member: int = 0, jurisdiction: str = "DE") -> bytes:
    key = MEMBER_KEYS[member]
    signed = issue(key, run.charter, identity.peer_id, jurisdiction, CREATED_S + 10**7, CREATED_S, run=run.id)
    return passports.encode(signed)


def ballot_led_by(identity: Identity, attempt: int = 1) -> wire.Ballot:
    return wire.Ballot(attempt, identity.peer_id)


def make_join(run: Run, head: Head, identity: Identity, ballot: wire.Ballot, *, member: int = 0) -> wire.Join:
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


def make_signed_roster(run: Run, head: Head, fleet: Sequence[Identity], ballot: wire.Ballot) -> wire.Sealed:
    """Build a valid roster of `fleet`, which includes the ballot's leader. Each peer has its own member."""
    joins = [wire.seal(one, make_join(run, head, one, ballot, member=n)) for n, one in enumerate(fleet)]
    leader = next(one for one in fleet if one.peer_id == ballot.leader)
    return sign_roster(run, joins, leader, ballot, head)


@dataclass(frozen=True)
class SampleRound:
    """One committed round, with everything that led to it."""

    before: Head
    fleet: tuple[Identity, ...]
    ballot: wire.Ballot
    roster: Roster
    value: Value
    encoded: bytes
    results: tuple[bytes, ...]
    record: bytes
    after: Head

    @property
    def digest(self) -> bytes:
        return value_digest(self.encoded)


def vote_of(run: Run, identity: Identity, made: wire.Vote) -> wire.Sealed:
    return wire.seal(identity, made)


def vote_for(run: Run, round_number: int, ballot: wire.Ballot, digest: bytes) -> wire.Vote:
    return wire.Vote(run.id, round_number, ballot, digest)


def first_ballot_led_by(run: Run, head: Head, fleet: Sequence[Identity]) -> wire.Ballot:
    """Return the first ballot of the round after `head` that a peer of `fleet` leads."""
    ballots = (head.voter_set.ballot(run.id, head.round + 1, attempt) for attempt in count(1))
    return next(ballot for ballot in ballots if ballot.leader in {one.peer_id for one in fleet})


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
    before = run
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
        amended_in=before.rules.since,
        step=step,
        service=service_after(head.voter_set.origin.service, roster, (everyone,) * run.grid.chunks),
    )
    encoded = wire.encode(value)
    vote = vote_for(run, value.round, ballot, value_digest(encoded))
    record = wire.encode(
        Record(encoded, tuple(wire.seal(one, vote) for one in voters or fleet), head.voter_set.restarts)
    )
    decided = verify_record(
        record,
        before,
        head.voter_set,
        round_number=value.round,
        previous=head.record_digest,
        base_digest=head.state_digest,
    )
    after = head_after(run, head, successor, decided)
    return SampleRound(head, tuple(fleet), ballot, roster, value, encoded, results, record, after)


def make_chain(run: Run, rounds: int, *, fleet: int = 3) -> list[SampleRound]:
    """Rounds 1 to `rounds`, committed one on the other by the genesis peers."""

    async def main() -> list[SampleRound]:
        made: list[SampleRound] = []
        head = initial_head(run)
        for number in range(rounds):
            made.append(await make_round(run, head, [peer_identity(n) for n in range(fleet)], seed=number))
            head = made[-1].after
        return made

    return asyncio.run(main())


async def save_round(store: Store, made: SampleRound, *, snapshot: bool = True) -> None:
    """Writes the files that a peer has on disk after a round in which it took part."""
    await store.save_results(made.value.round, made.digest, made.results)
    await store.save_record(made.value.round, made.record)
    if snapshot:
        await store.save_snapshot(made.after.round, (made.after.base_N, *made.after.outer_VN))


def encode_with_field(frame: wire.Frame, field: str, value: object) -> bytes:
    """A frame with one field changed, encoded."""
    return wire.encode(msgspec.structs.replace(frame, **{field: value}))
