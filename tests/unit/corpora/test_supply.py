"""A peer's supply of text: the next shards arrive in time, old ones are deleted, and missing ones are reported.

A *shard* is one file of a corpus. The node downloads shards from *sources*, and offers them to its trainer as *turns*.
These cover the peer's *portion*, the text that the run has dealt to it alone, followed by *spare* shards of its own
choice. The trainer reports which shards it has `done`, and which it reads `now`.
"""

import asyncio
import errno
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm import events
from swarm.chain.run import Run
from swarm.corpora import mailbox, shard_cache
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.corpora.mailbox import TrainerProgress
from swarm.corpora.portions import ShardQueue, shuffled
from swarm.corpora.supply import PATIENCE_S, NodeView, ShardSupply
from swarm.errors import DataError
from swarm.identity.peer_id import PeerId
from swarm.platform.errors import FileHeldError
from swarm.storage.tokens import Claims
from swarm.sync.upload import unlimited_upload
from tests.unit.corpora.corpus_swarm import (
    DOWNLOADER,
    INDEX_BYTES,
    CorpusSwarm,
    fail_with_full_disk,
    in_virtual_time,
    make_random_corpus,
)

SHARD_BYTES = 10_000
SHARDS = 12
SHARDS_AHEAD = 8
"""How many shards a peer keeps ready, if they fit."""
FIRST_ROUND = Claims({DOWNLOADER.peer_id: 40, PeerId("other"): 40}, b"first", b"")
"""The tokens that each peer has trained on in round 1, and the digests of that round's record and of the one before."""


@pytest.fixture
def corpus(tmp_path: Path) -> CorpusFolder:
    return make_random_corpus(tmp_path / "source", *[SHARD_BYTES] * SHARDS)


def shard_ids(corpus: CorpusFolder, numbers: Sequence[int]) -> tuple[tuple[str, int], ...]:
    return tuple((corpus.digest, number) for number in numbers)


class TrainingPeer:
    """A node's `ShardSupply` in a swarm of its own. Tests may change its `sources`, its `corpora` and its `head`."""

    def __init__(self, corpus: CorpusFolder, *, disk_shards: int = 100, holds_out: bool = False) -> None:
        self.corpus = corpus
        self.swarm = CorpusSwarm(corpus)
        self.sources: list[PeerId] = []
        self.corpora = list(self.swarm.run.charter.data.corpora)
        self.head: tuple[int, bytes] = (0, b"")
        self.events: list[events.AnyEvent] = []

        state = corpus.path.with_name("state")
        self.mailbox = state / "trainer"
        self.mailbox.mkdir(parents=True, exist_ok=True)
        self.downloads = state / "corpora" / corpus.digest
        self.supply = ShardSupply(
            run_id=self.swarm.run.id,
            caller=self.swarm.caller(),
            server=CorpusServer(self.swarm.gate(), unlimited_upload(), self.swarm.log_lines.append),
            node=NodeView(lambda: self.corpora, lambda: self.head, lambda _: FIRST_ROUND, lambda: self.sources),
            folder=state / "corpora",
            scratch=self.mailbox,
            limit_bytes=disk_shards * (SHARD_BYTES + INDEX_BYTES),
            sink=self.events.append,
            scored_corpora=[corpus.digest] if holds_out else [],
            recorded_corpus=corpus.digest,
        )

    async def start_source(self) -> None:
        self.sources.append(await self.swarm.add_source(1, self.corpus))

    async def fetch_one_shard(self) -> bool:
        """Make one step of the supply, and return whether it wants to make the next without a pause."""
        return await self.supply.step() == 0.0

    async def fetch_until_idle(self) -> None:
        while await self.fetch_one_shard():
            pass

    def report_progress(self, *, done: Sequence[int], now: Sequence[int] = (), epoch: int = 0) -> None:
        """Report as the trainer does."""
        progress = TrainerProgress(epoch=epoch, done=shard_ids(self.corpus, done), now=shard_ids(self.corpus, now))
        mailbox.write_progress(self.mailbox, progress)

    def turns(self) -> Sequence[mailbox.Turn]:
        return mailbox.read_offer(self.mailbox).turns

    def offered_shards(self) -> list[int]:
        """Return the numbers of the shards on offer, after checking that their files are complete."""
        assert all(Path(turn.path).stat().st_size == SHARD_BYTES for turn in self.turns())
        return [turn.shard[1] for turn in self.turns()]

    def stored_shards(self) -> set[int]:
        return {number for number in range(SHARDS) if (self.downloads / f"shard-0-{number:06d}.tokens.bin").exists()}

    def events_of(self, event_type: type) -> list:
        return [event for event in self.events if isinstance(event, event_type)]

    def notes(self) -> list[str]:
        return [note.text for note in self.events_of(events.Note)]


async def start_peer_and_source(corpus: CorpusFolder, **options) -> TrainingPeer:
    peer = TrainingPeer(corpus, **options)
    await peer.start_source()
    return peer


@in_virtual_time
async def test_a_peer_gets_spare_shards_and_then_its_portion_as_a_whole(corpus: CorpusFolder) -> None:
    shard_tokens = 1000
    peer = await start_peer_and_source(corpus)
    peer.corpora[0] = replace(peer.corpora[0], tokens=shard_tokens * SHARDS)

    await peer.fetch_until_idle()

    assert len(peer.offered_shards()) == SHARDS_AHEAD
    assert len(peer.events_of(events.ShardReady)) == SHARDS_AHEAD

    # The first round deals it a portion, some of whose shards it lacks.
    queue = ShardQueue(peer.swarm.run.id, dict.fromkeys(shard_ids(corpus, range(SHARDS)), shard_tokens))
    queue.deal({DOWNLOADER.peer_id: 40, PeerId("other"): 40})
    (portion,) = queue.portions(DOWNLOADER.peer_id)
    assert {number for _, number in portion.shards} - peer.stored_shards()
    peer.head = (1, b"first")

    while await peer.fetch_one_shard():
        assert not any(turn.portion for turn in peer.turns()), "no part of the portion is offered early"

    first_turns = peer.turns()[:4]
    assert [turn.shard for turn in first_turns] == list(portion.shards)
    assert all(turn.portion == portion for turn in first_turns)
    assert len(set(peer.offered_shards())) == SHARDS_AHEAD


@pytest.mark.parametrize("disk_shards", [2, 3, 5])
@in_virtual_time
async def test_the_shard_with_the_held_out_text_stays_if_two_others_fit(corpus: CorpusFolder, disk_shards: int) -> None:
    peer = await start_peer_and_source(corpus, disk_shards=disk_shards, holds_out=True)
    trained: list[int] = []

    while len(trained) < SHARDS:
        await peer.fetch_until_idle()

        held_out_name = Path(mailbox.read_offer(peer.mailbox).held_out).name
        if disk_shards > 2:
            assert held_out_name == "shard-0-000000.tokens.bin"
            assert 0 in peer.stored_shards()
        else:
            assert held_out_name == ""
        offer = mailbox.read_offer(peer.mailbox)
        [scored] = offer.scored
        assert scored.path == (offer.held_out or offer.turns[-1].path), "without space, another shard stands in"
        assert len(peer.stored_shards()) <= disk_shards
        assert not peer.notes()

        untrained = [number for number in peer.offered_shards() if number not in trained]
        trained.append(untrained[0])
        peer.report_progress(done=trained)


@in_virtual_time
async def test_training_does_not_wait_for_every_held_out_shard(corpus: CorpusFolder, tmp_path: Path) -> None:
    others = [make_random_corpus(tmp_path / f"other-{seed}", *[SHARD_BYTES] * SHARDS, seed=seed) for seed in (2, 3, 4)]
    peer = TrainingPeer(corpus)
    peer.corpora += [replace(peer.corpora[0], name=other.path.name, digest=other.digest) for other in others]
    charter = peer.swarm.run.charter
    peer.swarm.run = Run(replace(charter, data=replace(charter.data, corpora=tuple(peer.corpora))))
    peer.sources.append(await peer.swarm.add_source(1, corpus, *others))
    peer.supply.caller = peer.swarm.caller()  # The run has a new id.
    peer.supply.scored_corpora = [each.digest for each in peer.corpora]

    await peer.fetch_one_shard()
    await peer.fetch_one_shard()
    first_offer = mailbox.read_offer(peer.mailbox)
    await peer.fetch_until_idle()
    scored = mailbox.read_offer(peer.mailbox).scored

    assert first_offer.turns
    assert first_offer.held_out
    assert len(first_offer.scored) < len(scored) == 4
    assert set(first_offer.scored) < set(scored), "no other shard stands in for one that is on its way"


@in_virtual_time
async def test_trained_shards_are_deleted_to_make_space_for_the_next(corpus: CorpusFolder) -> None:
    peer = await start_peer_and_source(corpus, disk_shards=4)
    await peer.fetch_until_idle()
    trained: list[int] = []

    while len(trained) < SHARDS:
        next_two = [number for number in peer.offered_shards() if number not in trained][:2]
        assert len(next_two) == 2, "the trainer never has to wait"
        peer.report_progress(done=trained, now=next_two)
        await peer.fetch_until_idle()
        assert set(next_two) <= peer.stored_shards()
        assert len(peer.stored_shards()) <= 4
        trained += next_two
    assert sorted(trained) == list(range(SHARDS))

    # Then the second epoch begins.
    peer.report_progress(done=trained)
    await peer.fetch_until_idle()
    assert {turn.epoch for turn in peer.turns()} == {1}


@in_virtual_time
async def test_unavailable_shards_are_reported_after_a_minute_and_retried(corpus: CorpusFolder) -> None:
    peer = TrainingPeer(corpus)
    supplying = asyncio.create_task(peer.supply.run())

    await asyncio.sleep(PATIENCE_S - 1)
    assert not peer.notes()

    await asyncio.sleep(60)
    (note,) = peer.notes()
    assert note.startswith("nobody gives corpus laws so far (0 peers known)")

    await peer.start_source()
    await asyncio.sleep(60)
    assert peer.offered_shards()
    assert peer.notes() == [note]
    supplying.cancel()


@pytest.mark.parametrize("disk_shards", [4, 100])
@in_virtual_time
async def test_peer_reports_that_it_repeats_text_until_a_server_is_back(corpus: CorpusFolder, disk_shards: int) -> None:
    peer = await start_peer_and_source(corpus, disk_shards=disk_shards)
    await peer.fetch_until_idle()
    server = peer.sources.pop()
    shards = peer.offered_shards()
    last_two = shards[-2:]
    supplying = asyncio.create_task(peer.supply.run())

    async def warnings_after(**progress) -> list[str]:
        """Report progress, wait, and return the causes of all warnings so far. An empty cause is an all-clear."""
        peer.report_progress(now=last_two, **progress)
        await asyncio.sleep(300)
        return [event.cause for event in peer.events_of(events.TextSupply)]

    # The warning comes when the stored shards are used up, and is not repeated.
    assert not await warnings_after(done=shards[:-2])
    (warning,) = await warnings_after(done=shards)
    assert "start a server" in warning
    assert await warnings_after(epoch=1, done=last_two) == [warning]

    peer.sources.append(server)
    assert await warnings_after(epoch=1, done=last_two) == [warning, ""]
    assert set(peer.offered_shards()) - set(shards)

    # A second epoch of a corpus that was read whole is no fault.
    assert await warnings_after(epoch=1, done=range(SHARDS)) == [warning, ""]
    supplying.cancel()


@in_virtual_time
async def test_shards_that_are_gone_do_not_keep_others_from_coming(corpus: CorpusFolder) -> None:
    peer = await start_peer_and_source(corpus)
    peers_order = shuffled(list(shard_ids(corpus, range(SHARDS))), f"{DOWNLOADER.peer_id} 0")
    wanted_first = [number for _, number in peers_order[:SHARDS_AHEAD]]
    for number in wanted_first:
        corpus.drop_shard(number)

    supplying = asyncio.create_task(peer.supply.run())
    await asyncio.sleep(60)

    assert sorted(wanted_first + peer.offered_shards()) == list(range(SHARDS))
    supplying.cancel()


@in_virtual_time
async def test_a_corpus_that_nobody_has_does_not_hold_up_another(corpus: CorpusFolder) -> None:
    peer = await start_peer_and_source(corpus)
    peer.corpora.insert(0, replace(peer.corpora[0], name="lost", digest="0" * 64))

    await peer.fetch_until_idle()

    assert len(peer.offered_shards()) == SHARDS_AHEAD


@in_virtual_time
async def test_full_disk_is_reported_and_training_continues(
    corpus: CorpusFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = await start_peer_and_source(corpus)
    assert await peer.fetch_one_shard()

    with monkeypatch.context() as patch:
        patch.setattr("swarm.corpora.folder.write_at", fail_with_full_disk)
        supplying = asyncio.create_task(peer.supply.run())
        await asyncio.sleep(30)

        (note,) = peer.notes()
        assert "No space left on device: this peer trains on with the shards it has" in note
        assert len(peer.offered_shards()) == 1

    # Once there is space again, the downloads resume.
    await asyncio.sleep(120)
    assert len(peer.offered_shards()) == SHARDS_AHEAD
    supplying.cancel()


@in_virtual_time
async def test_a_corpus_that_members_withdraw_is_deleted(corpus: CorpusFolder) -> None:
    peer = await start_peer_and_source(corpus)
    await peer.fetch_until_idle()
    assert peer.downloads.exists()

    peer.corpora.clear()
    await peer.supply.step()

    assert not peer.downloads.exists()
    assert not peer.offered_shards()
    assert "names no corpus any more" in peer.notes()[-1]


@in_virtual_time
async def test_a_withdrawn_corpus_that_is_in_use_is_no_longer_offered_and_is_deleted_later(
    corpus: CorpusFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(folder: Path) -> None:
        raise FileHeldError(errno.EACCES, "another program holds it open", str(folder))

    peer = await start_peer_and_source(corpus)
    await peer.fetch_until_idle()
    peer.corpora.clear()

    with monkeypatch.context() as patch:
        patch.setattr(shard_cache, "remove_tree", refuse)
        await peer.supply.step()
        await peer.supply.step()
    assert not peer.offered_shards()
    assert sum("not deleted yet" in note for note in peer.notes()) == 1

    await peer.supply.step()
    assert not peer.downloads.exists()


@in_virtual_time
async def test_space_for_fewer_than_two_shards_raises_a_data_error(corpus: CorpusFolder) -> None:
    peer = await start_peer_and_source(corpus, disk_shards=1)

    with pytest.raises(DataError, match="--data-disk allows"):
        await peer.supply.run()


@in_virtual_time
async def test_restarted_peer_offers_its_stored_shards_without_downloading(corpus: CorpusFolder) -> None:
    peer = await start_peer_and_source(corpus)
    await peer.fetch_until_idle()

    restarted = TrainingPeer(corpus)  # it has the same state folder, but no source
    await restarted.fetch_until_idle()

    assert len(restarted.offered_shards()) == SHARDS_AHEAD
