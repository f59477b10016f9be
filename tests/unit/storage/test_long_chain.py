"""Starting and joining on a long chain. The tests count reads, bytes and checks; `make lab NAME=age` takes times."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain import roster
from swarm.chain.position import ChainPosition, check_batch, stored_position
from swarm.chain.records import Record
from swarm.chain.run import Run
from swarm.charter import restart as restarts
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.observer.entrance import CACHE_VARIABLE, cached_records
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage import tokens
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import DiskStore, Store
from swarm.storage.stored_chain import StoredChain, load_restarts
from swarm.storage.tokens import TokensOnRecord
from swarm.sync.client import ChainClient
from swarm.sync.old_records import RECENT
from swarm.sync.survey import survey
from swarm.versioning import serialization
from tests.governing import make_amendment, make_revocation
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import SampleRound, make_chain, make_round, small_charter
from tests.unit.sync.source_peers import Answer, SourcePeers, assert_same_head

RUN = Run(small_charter())
ROUNDS = 200
BACK_TO = 70


@cache
def chain() -> list[SampleRound]:
    return make_chain(RUN, ROUNDS)


async def rolled_back(rounds: int) -> list[SampleRound]:
    """Build the chain after a rollback to `BACK_TO`: two peers resume, a third joins, and an amendment follows."""
    head = chain()[BACK_TO - 1].after
    fleet = [peer_identity(number) for number in (0, 1, 5)]
    named = restarts.Restart(
        run_id=RUN.id, term=1, round=BACK_TO, record=head.record_digest.hex(), peers=(fleet[0].peer_id,)
    )
    signed = restarts.sign_restart(restarts.SignedRestart(restart=named), RUN.charter, MEMBER_KEYS[0])
    head = replace(head, voter_set=head.position.restarted(RUN, [restarts.encode(signed)]).voter_set)
    made = chain()[:BACK_TO]
    for number in range(rounds):
        run = RUN.under(head.rules)
        voters = [one for one in fleet if one.peer_id in head.voter_set.voters]
        documents = (make_amendment(head.rules, MEMBER_KEYS[:9], deadlines={"floor_s": 0.5}),) * (number == 9)
        participants = fleet[: 2 if number < 5 else 3]
        made.append(await make_round(run, head, participants, seed=1000 + number, documents=documents, voters=voters))
        head = made[-1].after
    return made


def crowd_of(made: Sequence[SampleRound]) -> SourcePeers:
    crowd = SourcePeers(RUN, made)
    crowd.network.releases.update(
        {peer_identity(number).peer_id: serialization.CURRENT_RELEASE for number in (50, 51, 52)}
    )
    return crowd


class Counting(MemoryStore):
    def __init__(self, made: Sequence[SampleRound] = ()) -> None:
        super().__init__()
        self._records = {each.value.round: each.record for each in made}
        self.reads = 0
        self.batches: list[int] = []

    def load_record(self, round_number: int) -> bytes | None:
        self.reads += 1
        return super().load_record(round_number)

    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        self.batches.append(len(records))
        await super().save_records(first, records)


@pytest.fixture
def rosters_read(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[int]]:
    """The rounds whose joins are verified."""
    chain()
    rounds = set[int]()
    read_join = roster.read_join

    def noted(sealed: wire.Sealed, run: Run) -> object:
        rounds.add(wire.decode(sealed.payload, wire.Join).round)
        return read_join(sealed, run)

    monkeypatch.setattr(roster, "read_join", noted)
    return rounds


# --- starting ---------------------------------------------------------------------------------------------------------


def test_witness_starts_from_a_few_records_and_stops_before_a_damaged_one() -> None:
    store = Counting(chain())
    assert StoredChain(RUN, store).position == chain()[-1].after.position
    assert store.reads < 30
    for damaged in (ROUNDS, ROUNDS - 7, ROUNDS - 8):
        asyncio.run(store.save_record(damaged, b"damaged"))
        assert StoredChain(RUN, store).position == chain()[damaged - 2].after.position


def test_position_lookup_rereads_only_the_last_record_with_documents() -> None:
    async def banning() -> list[SampleRound]:
        made = chain()[:1]
        for number in range(10, 20):
            ban = make_revocation(RUN.id, MEMBER_KEYS[0].peer_id, MEMBER_KEYS[:1], peer=peer_identity(number).peer_id)
            head = made[-1].after
            made.append(await make_round(RUN.under(head.rules), head, made[0].fleet, documents=(ban,)))
        return made

    made = asyncio.run(banning())
    store = Counting(made)
    for most_reads in (10, 2):
        store.reads = 0
        assert stored_position(RUN, store.load_record, len(made)) == made[-1].after.position
        assert store.reads <= most_reads


def test_a_state_folder_opens_without_a_listing_of_its_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asyncio.run(DiskStore(tmp_path).save_records(1, [b"a"] * 5))
    (tmp_path / "records" / "000000009.new").touch()
    listed = list[str]()
    glob = Path.glob
    monkeypatch.setattr(Path, "glob", lambda folder, pattern: listed.append(folder.name) or glob(folder, pattern))
    DiskStore(tmp_path)
    assert listed
    assert "records" not in listed
    assert len(list((tmp_path / "records").iterdir())) == 5


def test_cached_token_totals_save_reads_and_stay_correct_after_a_rollback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tokens, "SUM_EVERY", 16)
    path = tmp_path / "tokens"
    other = asyncio.run(rolled_back(30))

    def count(made: Sequence[SampleRound], lost: int = 0) -> tuple[int, int]:
        store = Counting(made)
        store.set_aside_record(lost)
        return TokensOnRecord(RUN.charter, store.load_record, path).at(len(made), made[-1].digest), store.reads

    assert count(chain(), lost=3) == (3000 * (ROUNDS - 1), ROUNDS), "a sum without a round is not saved"
    assert count(chain()) == (3000 * ROUNDS, ROUNDS)
    assert count(chain()) == (3000 * ROUNDS, ROUNDS % 16)
    assert count(chain()[:BACK_TO]) == (3000 * BACK_TO, BACK_TO % 16)
    assert count(other) == (3000 * len(other) - 5000, len(other) - 64)
    path.write_bytes(b"damaged")
    assert count(other) == (3000 * len(other) - 5000, len(other))


# --- joining ----------------------------------------------------------------------------------------------------------


def test_quorum_certificates_give_the_same_position_as_full_verification() -> None:
    made = asyncio.run(rolled_back(12))
    for last in range(BACK_TO + 1, len(made) + 1):
        position, carried = check_batch(
            RUN, made[BACK_TO - 3].after.position, [one.record for one in made[BACK_TO - 2 : last]]
        )
        assert position == made[last - 1].after.position
        assert carried == made[BACK_TO].before.voter_set.restarts
    assert position.rules.epoch == 1


def _with(record: bytes, **fields: object) -> bytes:
    return wire.encode(msgspec.structs.replace(wire.decode(record, Record), **fields))


def test_an_old_record_needs_the_votes_of_a_quorum_and_the_hash_of_the_one_before() -> None:
    first, second, third = chain()[:3]
    votes = wire.decode(second.record, Record).votes
    strangers = tuple(wire.seal(peer_identity(n), wire.decode(votes[0].payload, wire.Vote)) for n in (7, 8, 9))
    forged = (votes[0], msgspec.structs.replace(votes[1], signature=votes[2].signature))
    other = make_chain(RUN, 2, fleet=2)[1]
    for record, cause in (
        (_with(second.record, votes=votes[:1]), "no quorum"),
        (_with(second.record, votes=votes[:1] * 3), "no quorum"),
        (_with(second.record, votes=strangers), "no quorum"),
        (_with(second.record, votes=forged), "not its author's"),
        (_with(second.record, value=wire.with_fields(second.encoded, state_digest=bytes(32))), "something else"),
        (other.record, "another history"),
        (third.record, "another run or round"),
    ):
        with pytest.raises(ProtocolError, match=cause):
            check_batch(RUN, ChainPosition.genesis(RUN), [first.record, record, third.record])


def test_newcomer_fetches_batches_from_all_sources_and_verifies_few_joins(rosters_read: set[int]) -> None:
    async def main() -> None:
        crowd = crowd_of(chain())
        store = crowd.store = Counting()
        sources = [await crowd.add(number) for number in (50, 51, 52)]
        given = Counter[PeerId]()
        crowd.network.on_send = lambda source, target: given.update([source])
        caught = await crowd.catch_up(sources)
        assert_same_head(caught.head, chain()[-1].after)
        assert [store.load_record(one.value.round) for one in chain()] == [one.record for one in chain()]
        assert sum(store.batches) == ROUNDS - RECENT
        assert len(store.batches) <= 11
        assert len(rosters_read) <= RECENT + len(store.batches)
        assert min(given[source_peer] for source_peer in sources) >= 16
        assert sum(given[source_peer] for source_peer in sources) < 2 * ROUNDS

    run_virtual(main())


def for_batches(send: Answer) -> Answer:
    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        return isinstance(request, wire.GetRecords) and request.count > 0 and await send(stream, request)

    return answer


def sending(pause_s: float, change: object = None) -> Answer:
    """Sends all records from the first that is asked for, as an older release does."""

    async def send(stream: AuditedStream, request: wire.Request) -> bool:
        assert isinstance(request, wire.GetRecords)
        for one in chain()[request.first - 1 :]:
            await asyncio.sleep(pause_s)
            await stream.send(wire.RecordIs(one.record if change is None else _with(one.record, votes=change)))
        return True

    return for_batches(send)


@pytest.mark.parametrize(
    "answer",
    [sending(1000), sending(1.5), sending(0, ()), sending(0)],
    ids=["stalls", "trickles", "gives no votes", "sends more"],
)
def test_one_bad_source_delays_a_newcomer_only_by_seconds(answer: Answer) -> None:
    async def main() -> None:
        crowd = crowd_of(chain())
        crowd.store = Counting()
        bad = await crowd.add(50, answer)
        caught = await crowd.catch_up([bad, await crowd.add(51)])
        assert crowd.asked.count(bad) > 1
        assert_same_head(caught.head, chain()[-1].after)
        assert monotonic_s() < 5
        assert sum(crowd.store.batches) == ROUNDS - RECENT

    run_virtual(main())


def test_newcomer_reports_progress_and_resumes_after_an_interruption() -> None:
    async def main() -> None:
        crowd = crowd_of(chain())
        source = await crowd.add(50)
        crowd.network.limit_link(source, 4 * len(chain()[0].record))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(crowd.catch_up([source]), 30)
        kept = StoredChain(RUN, crowd.store).position.round
        assert kept > ROUNDS / 4
        assert any(isinstance(note, events.Note) and f"of {ROUNDS}" in note.text for note in crowd.seen)
        caught = await crowd.catch_up([source])
        assert_same_head(caught.head, chain()[-1].after)
        assert caught.bytes_received < (ROUNDS - kept + 5) * len(chain()[-1].record)

    run_virtual(main())


def test_newcomer_ignores_a_chain_that_the_founders_abandoned() -> None:
    async def main() -> None:
        other = await rolled_back(80)
        crowd = crowd_of(other)
        stale = await crowd.add(50, chain=chain())
        assert_same_head((await crowd.catch_up([stale, await crowd.add(51)])).head, other[-1].after)
        assert load_restarts(crowd.store) == other[BACK_TO].before.voter_set.restarts

    run_virtual(main())


@pytest.mark.parametrize(("floor", "is_left"), [(BACK_TO, True), (BACK_TO + 1, False)])
def test_client_leaves_an_abandoned_chain_but_keeps_records_up_to_its_floor(floor: int, is_left: bool) -> None:
    async def main() -> None:
        other = await rolled_back(10)
        crowd = crowd_of(chain())
        stored = StoredChain(RUN, Counting(chain()))
        answers = await survey(crowd.caller(), [await crowd.add(50), await crowd.add(51, chain=other)])
        await ChainClient(stored).sync(crowd.caller(), answers.statuses, floor)
        assert (
            stored.position
            == StoredChain(RUN, stored.store).position
            == (other if is_left else chain())[-1].after.position
        )

    run_virtual(main())


def test_a_fork_is_not_taken_if_the_chain_has_moved_meanwhile() -> None:
    stored = StoredChain(RUN, Counting(chain()[:2]))
    compared = stored.position
    asyncio.run(stored.advance(chain()[2].record))
    assert not asyncio.run(stored.exchange(stored.start, compared, ()))
    assert stored.record(3) == chain()[2].record


# --- visitors ---------------------------------------------------------------------------------------------------------


async def visit(crowd: SourcePeers, store: Store, *source_peers: PeerId) -> VisitorChain:
    visitor = VisitorChain(RUN, crowd.caller(), lambda text: None, store)
    await visitor.query_peers(source_peers)
    await visitor.update()
    return visitor


def test_a_second_visit_fetches_only_new_records_and_follows_a_rollback() -> None:
    async def main() -> None:
        other = await rolled_back(10)
        crowd = crowd_of(chain())
        store = Counting()
        behind = await crowd.add(50, chain=chain()[:-3])
        ahead = await crowd.add(51)
        assert (await visit(crowd, store, behind)).end == chain()[-4].after.position
        frames, store.reads = Counter[PeerId](), 0
        crowd.network.on_send = lambda source, target: frames.update([source])
        visitor = await visit(crowd, store, ahead)
        assert visitor.end == chain()[-1].after.position
        assert frames[ahead] < 10
        assert store.reads < 40
        assert visitor.record(7) == chain()[6].record
        assert visitor.decided(7).digest == chain()[6].digest
        visitor = await visit(crowd, store, behind)
        assert visitor.end.round == ROUNDS - 3 and visitor.record(ROUNDS) is None, "no source peer stands on later ones"
        restarted = await crowd.add(52, chain=other)
        for sources in ((ahead, restarted), (ahead,)):
            assert (await visit(crowd, store, *sources)).end == other[-1].after.position
        await store.save_record(5, b"damaged")
        with pytest.raises(StateError, match="round 5 was damaged"):
            (await visit(crowd, store, restarted)).position(5)
        assert (await visit(crowd, store, restarted)).position(5) == other[4].after.position

    run_virtual(main())


def test_concurrent_commands_get_separate_caches_and_work_without_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path))
    with cached_records(RUN.id) as first, cached_records(RUN.id) as second:
        asyncio.run(first.save_record(1, b"one"))
        assert second.load_record(1) is None
    with cached_records(RUN.id) as again:
        assert again.load_record(1) == b"one"
    monkeypatch.setenv(CACHE_VARIABLE, str(first.folder / "lock"))
    with cached_records(RUN.id) as temporary:
        asyncio.run(temporary.save_record(1, b"one"))
    assert not temporary.folder.exists()
