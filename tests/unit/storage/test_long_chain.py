"""Tests that starting, joining and visiting stay cheap on a long chain of records, by counting reads and messages.

A position is what a peer knows after a record: the round, the voters and the rules. Old records are fetched in batches,
and only their votes are checked, whereas the `RECENT` newest are verified in full. In a rollback, the founders restart
the run from an earlier round, and abandon the later records. `make lab NAME=age` measures the times.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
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
from swarm.storage.store import DiskStore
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
ROLLBACK_ROUND = 70


@cache
def long_chain() -> list[SampleRound]:
    return make_chain(RUN, ROUNDS)


@pytest.fixture(scope="module", autouse=True)
def chain_built() -> None:
    """Build the chain before any test, because that runs an event loop of its own, and verifies all joins."""
    long_chain()


def position_after(round_number: int) -> ChainPosition:
    return long_chain()[round_number - 1].after.position


async def rolled_back_chain(new_rounds: int) -> list[SampleRound]:
    """Return the long chain up to `ROLLBACK_ROUND`, followed by new rounds after a rollback.

    Two peers take part in the first five new rounds, and three in the rest. The tenth carries an amendment.
    """
    chain = long_chain()[:ROLLBACK_ROUND]
    head = chain[-1].after
    fleet = [peer_identity(number) for number in (0, 1, 5)]
    restart = restarts.Restart(
        run_id=RUN.id, term=1, round=ROLLBACK_ROUND, record=head.record_digest.hex(), peers=(fleet[0].peer_id,)
    )
    signed = restarts.sign_restart(restarts.SignedRestart(restart=restart), RUN.charter, MEMBER_KEYS[0])
    head = replace(head, voter_set=head.position.restarted(RUN, [restarts.encode(signed)]).voter_set)

    for index in range(new_rounds):
        participants = fleet[:2] if index < 5 else fleet
        voters = [peer for peer in fleet if peer.peer_id in head.voter_set.voters]
        documents = (make_amendment(head.rules, MEMBER_KEYS[:9], deadlines={"floor_s": 0.5}),) if index == 9 else ()
        run = RUN.under(head.rules)
        chain.append(await make_round(run, head, participants, seed=1000 + index, documents=documents, voters=voters))
        head = chain[-1].after
    return chain


def restarts_in(chain: Sequence[SampleRound]) -> tuple[bytes, ...]:
    """Return the signed restarts of a rolled-back chain."""
    return chain[ROLLBACK_ROUND].before.voter_set.restarts


def make_sources(chain: Sequence[SampleRound]) -> SourcePeers:
    """Return a network on which the source peers 50, 51 and 52 run a release that can send batches."""
    sources = SourcePeers(RUN, chain)
    for number in (50, 51, 52):
        sources.network.releases[peer_identity(number).peer_id] = serialization.CURRENT_RELEASE
    return sources


def count_messages_by_sender(sources: SourcePeers) -> Counter[PeerId]:
    """Return a counter that follows the network's messages from now on."""
    messages = Counter[PeerId]()
    sources.network.on_send = lambda sender, receiver: messages.update([sender])
    return messages


class CountingStore(MemoryStore):
    """Holds the records of `chain`, and counts the records that are read, and those that are saved in batches."""

    def __init__(self, chain: Sequence[SampleRound] = ()) -> None:
        super().__init__()
        self._records = {sample.value.round: sample.record for sample in chain}
        self.reads = 0
        self.batch_sizes: list[int] = []

    def load_record(self, round_number: int) -> bytes | None:
        self.reads += 1
        return super().load_record(round_number)

    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        self.batch_sizes.append(len(records))
        await super().save_records(first, records)


@pytest.fixture
def fully_verified_rounds(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Collects the rounds whose signed joins are verified during the test."""
    rounds = set[int]()
    real_read_join = roster.read_join

    def read_join(sealed: wire.Sealed, run: Run) -> object:
        rounds.add(wire.decode(sealed.payload, wire.Join).round)
        return real_read_join(sealed, run)

    monkeypatch.setattr(roster, "read_join", read_join)
    return rounds


# --- starting ---------------------------------------------------------------------------------------------------------


def test_stored_chain_opens_by_reading_only_a_few_records() -> None:
    store = CountingStore(long_chain())

    assert StoredChain(RUN, store).position == position_after(ROUNDS)
    assert store.reads < 30


def test_stored_chain_ends_before_the_earliest_damaged_record_near_its_end() -> None:
    store = CountingStore(long_chain())

    for damaged_round in (ROUNDS, ROUNDS - 7, ROUNDS - 8):
        asyncio.run(store.save_record(damaged_round, b"damaged"))

        assert StoredChain(RUN, store).position == position_after(damaged_round - 1)


def test_position_lookup_rereads_only_the_last_record_with_documents() -> None:
    chain = long_chain()[:1]
    for number in range(10, 20):
        ban = make_revocation(RUN.id, MEMBER_KEYS[0].peer_id, MEMBER_KEYS[:1], peer=peer_identity(number).peer_id)
        head = chain[-1].after
        chain.append(asyncio.run(make_round(RUN.under(head.rules), head, chain[0].fleet, documents=(ban,))))
    store = CountingStore(chain)

    # The first lookup reads all ten bans, and the second finds the resulting rules in a cache.
    for max_reads in (10, 2):
        store.reads = 0
        assert stored_position(RUN, store.load_record, len(chain)) == chain[-1].after.position
        assert store.reads <= max_reads


def test_a_state_folder_opens_without_a_listing_of_its_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asyncio.run(DiskStore(tmp_path).save_records(first=1, records=[b"a"] * 5))
    half_written = tmp_path / "records" / "000000009.new"
    half_written.touch()
    listed_folders = list[str]()
    real_glob = Path.glob

    def glob(folder: Path, pattern: str) -> Iterator[Path]:
        listed_folders.append(folder.name)
        return real_glob(folder, pattern)

    monkeypatch.setattr(Path, "glob", glob)

    DiskStore(tmp_path)

    assert listed_folders
    assert "records" not in listed_folders
    assert not half_written.exists()
    assert len(list((tmp_path / "records").iterdir())) == 5


@dataclass
class TokenCount:
    tokens: int
    reads: int


def test_cached_token_totals_save_reads_and_stay_correct_after_a_rollback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cached_every = 16
    monkeypatch.setattr(tokens, "SUM_EVERY", cached_every)
    cache_file = tmp_path / "tokens"
    per_peer = 1000
    per_round = 3 * per_peer

    def count(chain: Sequence[SampleRound], missing_round: int | None = None) -> TokenCount:
        store = CountingStore(chain)
        if missing_round is not None:
            store.set_aside_record(missing_round)
        total = TokensOnRecord(RUN.charter, store.load_record, cache_file).at(len(chain), chain[-1].digest)
        return TokenCount(total, store.reads)

    # A total that lacks a round is not cached, so the next count reads everything again.
    assert count(long_chain(), missing_round=3) == TokenCount(per_round * (ROUNDS - 1), reads=ROUNDS)
    assert count(long_chain()) == TokenCount(per_round * ROUNDS, reads=ROUNDS)

    # From now on, only the rounds after the last cached total are read.
    assert count(long_chain()) == TokenCount(per_round * ROUNDS, reads=ROUNDS % cached_every)
    shortened = long_chain()[:ROLLBACK_ROUND]
    assert count(shortened) == TokenCount(per_round * ROLLBACK_ROUND, reads=ROLLBACK_ROUND % cached_every)

    # After a rollback, only the totals from before it are valid. Five of the new rounds lack a peer.
    rolled_back = asyncio.run(rolled_back_chain(new_rounds=30))
    total = per_round * len(rolled_back) - 5 * per_peer
    last_valid_round = ROLLBACK_ROUND - ROLLBACK_ROUND % cached_every
    amendment_reads = 1  # the record that carries the amended charter, which may limit a round's tokens
    assert count(rolled_back) == TokenCount(total, reads=len(rolled_back) - last_valid_round + amendment_reads)

    cache_file.write_bytes(b"damaged")
    assert count(rolled_back) == TokenCount(total, reads=len(rolled_back) + amendment_reads)


# --- joining ----------------------------------------------------------------------------------------------------------


def test_batch_across_a_rollback_and_an_amendment_gives_the_same_position_as_full_verification() -> None:
    chain = asyncio.run(rolled_back_chain(new_rounds=12))
    start_round = ROLLBACK_ROUND - 2
    assert chain[-1].after.rules.epoch == 1

    for last_round in range(ROLLBACK_ROUND + 1, len(chain) + 1):
        batch = [sample.record for sample in chain[start_round:last_round]]

        position, carried_restarts = check_batch(RUN, position_after(start_round), batch)

        assert position == chain[last_round - 1].after.position
        assert carried_restarts == restarts_in(chain)


def change_record(record: bytes, **fields: object) -> bytes:
    return wire.encode(msgspec.structs.replace(wire.decode(record, Record), **fields))


def test_an_old_record_needs_the_votes_of_a_quorum_and_the_hash_of_the_one_before() -> None:
    first, second, third = long_chain()[:3]
    votes = wire.decode(second.record, Record).votes
    vote = wire.decode(votes[0].payload, wire.Vote)
    strangers_votes = tuple(wire.seal(peer_identity(number), vote) for number in (7, 8, 9))
    forged_vote = msgspec.structs.replace(votes[1], signature=votes[2].signature)
    other_value = wire.with_fields(second.encoded, state_digest=bytes(32))
    second_of_another_chain = make_chain(RUN, rounds=2, fleet=2)[1]

    for replacement, reason in (
        (change_record(second.record, votes=votes[:1]), "no quorum"),
        (change_record(second.record, votes=votes[:1] * 3), "no quorum"),
        (change_record(second.record, votes=strangers_votes), "no quorum"),
        (change_record(second.record, votes=(votes[0], forged_vote)), "not its author's"),
        (change_record(second.record, value=other_value), "something else"),
        (second_of_another_chain.record, "another history"),
        (third.record, "another run or round"),
    ):
        with pytest.raises(ProtocolError, match=reason):
            check_batch(RUN, ChainPosition.genesis(RUN), [first.record, replacement, third.record])


def test_newcomer_fetches_batches_from_all_sources_and_verifies_few_joins(fully_verified_rounds: set[int]) -> None:
    async def main() -> None:
        sources = make_sources(long_chain())
        store = sources.newcomer_store = CountingStore()
        peers = [await sources.add(number) for number in (50, 51, 52)]
        messages = count_messages_by_sender(sources)

        caught_up = await sources.catch_up(peers)

        assert_same_head(caught_up.head, long_chain()[-1].after)
        for sample in long_chain():
            assert store.load_record(sample.value.round) == sample.record
        assert sum(store.batch_sizes) == ROUNDS - RECENT
        assert len(store.batch_sizes) <= 11
        # The last record of each batch is verified in full too.
        assert len(fully_verified_rounds) <= RECENT + len(store.batch_sizes)
        # Every source helps, and few records are sent twice.
        assert min(messages[peer] for peer in peers) >= 16
        assert sum(messages[peer] for peer in peers) < 2 * ROUNDS

    run_virtual(main())


def overlong_batches(*, pause_s: float = 0.0, strips_votes: bool = False) -> Answer:
    """Play a source that answers a request for a batch with all later records, as an older release does."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetRecords) or request.count == 0:
            return False
        for sample in long_chain()[request.first - 1 :]:
            await asyncio.sleep(pause_s)
            await stream.send(wire.RecordIs(change_record(sample.record, votes=()) if strips_votes else sample.record))
        return True

    return answer


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param(overlong_batches(pause_s=1000), id="stalls"),
        pytest.param(overlong_batches(pause_s=1.5), id="trickles"),
        pytest.param(overlong_batches(strips_votes=True), id="gives no votes"),
        pytest.param(overlong_batches(), id="sends more"),
    ],
)
def test_one_bad_source_delays_a_newcomer_only_by_seconds(answer: Answer) -> None:
    async def main() -> None:
        sources = make_sources(long_chain())
        store = sources.newcomer_store = CountingStore()
        bad = await sources.add(50, answer)
        honest = await sources.add(51)

        caught_up = await sources.catch_up([bad, honest])

        assert sources.asked.count(bad) > 1  # the first request is only for its status
        assert_same_head(caught_up.head, long_chain()[-1].after)
        assert monotonic_s() < 5
        assert sum(store.batch_sizes) == ROUNDS - RECENT

    run_virtual(main())


def test_newcomer_reports_progress_and_resumes_after_an_interruption() -> None:
    chain = long_chain()

    async def main() -> None:
        sources = make_sources(chain)
        source = await sources.add(50)
        sources.network.limit_link(source, 4 * len(chain[0].record))  # four records a second

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(sources.catch_up([source]), timeout=30)
        saved_rounds = StoredChain(RUN, sources.newcomer_store).position.round
        assert saved_rounds > ROUNDS / 4
        assert any(f"of {ROUNDS}" in note for note in sources.notes())

        caught_up = await sources.catch_up([source])
        assert_same_head(caught_up.head, chain[-1].after)
        # The state itself is as large as a few records.
        assert caught_up.bytes_received < (ROUNDS - saved_rounds + 5) * len(chain[-1].record)

    run_virtual(main())


def test_newcomer_ignores_a_chain_that_the_founders_abandoned() -> None:
    async def main() -> None:
        rolled_back = await rolled_back_chain(new_rounds=80)
        sources = make_sources(rolled_back)
        stale = await sources.add(50, chain=long_chain())
        current = await sources.add(51)

        caught_up = await sources.catch_up([stale, current])

        assert_same_head(caught_up.head, rolled_back[-1].after)
        assert load_restarts(sources.newcomer_store) == restarts_in(rolled_back)

    run_virtual(main())


@pytest.mark.parametrize(("floor", "follows_rollback"), [(ROLLBACK_ROUND, True), (ROLLBACK_ROUND + 1, False)])
def test_client_leaves_an_abandoned_chain_but_keeps_records_up_to_its_floor(floor: int, follows_rollback: bool) -> None:
    async def main() -> None:
        rolled_back = await rolled_back_chain(new_rounds=10)
        sources = make_sources(long_chain())
        peers = [await sources.add(50), await sources.add(51, chain=rolled_back)]
        stored = StoredChain(RUN, CountingStore(long_chain()))
        answers = await survey(sources.caller(), peers)

        await ChainClient(stored).sync(sources.caller(), answers.statuses, floor)

        expected_chain = rolled_back if follows_rollback else long_chain()
        assert stored.position == expected_chain[-1].after.position
        assert StoredChain(RUN, stored.store).position == stored.position

    run_virtual(main())


def test_a_fork_is_not_taken_if_the_chain_has_moved_meanwhile() -> None:
    stored = StoredChain(RUN, CountingStore(long_chain()[:2]))
    position_when_compared = stored.position
    third_record = long_chain()[2].record
    asyncio.run(stored.advance(third_record))

    has_switched = asyncio.run(stored.exchange(since=stored.start, until=position_when_compared, records=()))

    assert not has_switched
    assert stored.record(3) == third_record


# --- visitors: commands that read a run's records into a cache, without joining the run -------------------------------


def test_a_second_visit_fetches_only_new_records_and_follows_a_rollback() -> None:
    async def main() -> None:
        rolled_back = await rolled_back_chain(new_rounds=10)
        sources = make_sources(long_chain())
        behind = await sources.add(50, chain=long_chain()[:-3])
        ahead = await sources.add(51)
        cache_store = CountingStore()

        async def visit(*peers: PeerId) -> VisitorChain:
            visitor = VisitorChain(RUN, sources.caller(), report=lambda text: None, store=cache_store)
            await visitor.query_peers(peers)
            await visitor.update()
            return visitor

        assert (await visit(behind)).end == position_after(ROUNDS - 3)

        # The second visit fetches three records, and finds the older ones in its cache.
        cache_store.reads = 0
        messages = count_messages_by_sender(sources)
        visitor = await visit(ahead)
        assert visitor.end == position_after(ROUNDS)
        assert messages[ahead] < 10
        assert cache_store.reads < 40
        assert visitor.record(7) == long_chain()[6].record
        assert visitor.decided(7).digest == long_chain()[6].digest

        # Cached records count only as far as some source confirms them.
        visitor = await visit(behind)
        assert visitor.end.round == ROUNDS - 3
        assert visitor.record(ROUNDS) is None

        # A rollback is followed, and remembered when only a stale source answers.
        restarted = await sources.add(52, chain=rolled_back)
        assert (await visit(ahead, restarted)).end == rolled_back[-1].after.position
        assert (await visit(ahead)).end == rolled_back[-1].after.position

        # A damaged cache fails one visit, and the next one repairs it.
        await cache_store.save_record(5, b"damaged")
        with pytest.raises(StateError, match="round 5 was damaged"):
            (await visit(restarted)).position(5)
        assert (await visit(restarted)).position(5) == position_after(5)

    run_virtual(main())


def test_concurrent_commands_get_separate_caches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path))

    with cached_records(RUN.id) as first, cached_records(RUN.id) as concurrent:
        asyncio.run(first.save_record(1, b"record"))
        assert concurrent.load_record(1) is None

    with cached_records(RUN.id) as later:
        assert later.load_record(1) == b"record"


def test_command_uses_a_temporary_cache_if_the_usual_one_is_unusable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "not a folder").touch()
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path / "not a folder"))

    with cached_records(RUN.id) as temporary:
        asyncio.run(temporary.save_record(1, b"record"))

    assert not temporary.folder.exists()
