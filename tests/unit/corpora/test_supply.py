"""A peer's supply of shards: the next ones arrive in time, old ones are deleted, and missing ones are reported."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.corpora import mailbox
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.corpora.mailbox import TrainerProgress
from swarm.corpora.portions import ShardQueue, shuffled
from swarm.corpora.supply import PATIENCE_S, NodeView, ShardSupply
from swarm.errors import DataError
from swarm.identity.peer_id import PeerId
from swarm.storage.tokens import Claims
from swarm.sync.upload import unlimited_upload
from tests.unit.corpora.corpus_swarm import DOWNLOADER, CorpusSwarm, make_random_corpus

SHARD_BYTES = 10_000
SHARDS = 12


@pytest.fixture
def source(tmp_path: Path) -> CorpusFolder:
    return make_random_corpus(tmp_path / "source", *[SHARD_BYTES] * SHARDS)


class Home:
    """One peer that trains on the run's corpora."""

    def __init__(
        self,
        town: CorpusSwarm,
        place: Path,
        source_peers: Sequence[PeerId],
        *,
        room: int = 100,
        scored: str = "",
    ) -> None:
        """`room` is the number of shards that fit on the disk."""
        self.scratch = place / "trainer"
        self.scratch.mkdir(parents=True, exist_ok=True)
        self.folder = place / "corpora"
        self.seen: list[events.AnyEvent] = []
        self.corpora = list(town.run.charter.data.corpora)
        self.head = 0, b""
        first = Claims({DOWNLOADER.peer_id: 40, PeerId("other"): 40}, b"first", b"")
        self.supply = ShardSupply(
            run_id=town.run.id,
            caller=town.caller(),
            server=CorpusServer(town.gate(), unlimited_upload(), town.log_lines.append),
            node=NodeView(lambda: self.corpora, lambda: self.head, lambda _: first, lambda: source_peers),
            folder=self.folder,
            scratch=self.scratch,
            limit_bytes=room * (SHARD_BYTES + 50),
            sink=self.seen.append,
            held_out_corpus=scored,
        )

    async def steps(self) -> None:
        """Runs steps until there is nothing to do."""
        while await self.supply.step() == 0.0:
            pass

    def offered(self) -> list[int]:
        turns = mailbox.read_offer(self.scratch).turns
        assert all(Path(turn.path).stat().st_size == SHARD_BYTES for turn in turns)
        return [turn.shard[1] for turn in turns]

    def held(self, source: CorpusFolder) -> set[int]:
        return {
            number
            for number in range(SHARDS)
            if (self.folder / source.digest / f"shard-0-{number:06d}.tokens.bin").exists()
        }

    def notes(self) -> list[str]:
        return [event.text for event in self.seen if isinstance(event, events.Note)]


def test_a_peer_gets_spare_shards_and_then_its_portion_as_a_whole(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        home = Home(town, tmp_path / "home", [await town.add(1, source)])
        home.corpora[0] = replace(home.corpora[0], tokens=1000 * SHARDS)
        await home.steps()
        assert len(home.offered()) == len([event for event in home.seen if isinstance(event, events.ShardReady)]) == 8
        queue = ShardQueue(town.run.id, dict.fromkeys(_ids(source, range(SHARDS)), 1000))
        queue.deal({DOWNLOADER.peer_id: 40, PeerId("other"): 40})
        (portion,), home.head = queue.portions(DOWNLOADER.peer_id), (1, b"first")
        assert {number for _, number in portion.shards} - home.held(source)
        while await home.supply.step() == 0:
            assert not any(turn.portion for turn in mailbox.read_offer(home.scratch).turns)
        turns = mailbox.read_offer(home.scratch).turns
        assert [(turn.portion, turn.shard) for turn in turns[:4]] == [(portion, shard) for shard in portion.shards]
        assert len(set(home.offered())) == 8

    run_virtual(scenario())


@pytest.mark.parametrize("room", [2, 3, 5])
def test_the_shard_with_the_held_out_text_stays_if_two_others_fit(
    source: CorpusFolder, tmp_path: Path, room: int
) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        home = Home(town, tmp_path / "home", [await town.add(1, source)], room=room, scored=source.digest)
        trained: list[int] = []
        while len(trained) < SHARDS:
            await home.steps()
            path = mailbox.read_offer(home.scratch).held_out
            assert Path(path).name == ("shard-0-000000.tokens.bin" if room > 2 else "")
            assert room == 2 or 0 in home.held(source)
            assert len(home.held(source)) <= room
            assert not home.notes()
            trained.append(next(number for number in home.offered() if number not in trained))
            mailbox.write_progress(home.scratch, TrainerProgress(done=_ids(source, trained)))

    run_virtual(scenario())


def test_trained_shards_are_deleted_to_make_space_for_the_next(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        source_peer = await town.add(1, source)
        home = Home(town, tmp_path / "home", [source_peer], room=4)
        await home.steps()
        trained: list[int] = []
        while len(trained) < SHARDS:
            now = [number for number in home.offered() if number not in trained][:2]
            assert len(now) == 2  # no waiting between two shards
            mailbox.write_progress(home.scratch, TrainerProgress(done=_ids(source, trained), now=_ids(source, now)))
            await home.steps()
            assert set(now) <= home.held(source)
            assert len(home.held(source)) <= 4
            trained += now
        assert sorted(trained) == [*range(SHARDS)]
        mailbox.write_progress(home.scratch, TrainerProgress(done=_ids(source, trained)))
        await home.steps()
        assert {turn.epoch for turn in mailbox.read_offer(home.scratch).turns} == {1}

    run_virtual(scenario())


def _ids(source: CorpusFolder, numbers: Sequence[int]) -> tuple[tuple[str, int], ...]:
    return tuple((source.digest, number) for number in numbers)


def test_unavailable_shards_are_reported_after_a_minute_and_retried(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        home = Home(town, tmp_path / "home", source_peers := list[PeerId]())
        running = asyncio.create_task(home.supply.run())
        await asyncio.sleep(PATIENCE_S - 1)
        assert not home.notes()
        await asyncio.sleep(60)
        (reported,) = home.notes()
        assert reported.startswith("nobody gives corpus laws so far (0 peers known)")
        source_peers.append(await town.add(1, source))
        await asyncio.sleep(60)
        assert home.offered()
        assert len(home.notes()) == 1
        running.cancel()

    run_virtual(scenario())


@pytest.mark.parametrize("room", [4, 100])
def test_peer_reports_that_it_repeats_text_until_a_server_is_back(
    source: CorpusFolder, tmp_path: Path, room: int
) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        home = Home(town, tmp_path / "home", source_peers := [await town.add(1, source)], room=room)

        async def causes_after(trained: TrainerProgress) -> list[str]:
            mailbox.write_progress(home.scratch, trained)
            await asyncio.sleep(300)
            return [event.cause for event in home.seen if isinstance(event, events.TextSupply)]

        await home.steps()
        server = source_peers.pop()
        held = _ids(source, home.offered())
        running = asyncio.create_task(home.supply.run())
        assert not await causes_after(TrainerProgress(done=held[:-2], now=held[-2:]))
        (cause,) = await causes_after(TrainerProgress(done=held, now=held[-2:]))
        assert "start a server" in cause
        assert await causes_after(again := TrainerProgress(epoch=1, done=held[-2:], now=held[-2:])) == [cause]
        source_peers.append(server)
        assert await causes_after(again) == [cause, ""]
        assert set(_ids(source, home.offered())) - set(held)
        # A second epoch of a corpus that was read whole is no fault.
        assert await causes_after(TrainerProgress(epoch=1, done=_ids(source, range(SHARDS)), now=held[-2:])) == [
            cause,
            "",
        ]
        running.cancel()

    run_virtual(scenario())


def test_shards_that_are_gone_do_not_keep_others_from_coming(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        source_peer = await town.add(1, source)
        home = Home(town, tmp_path / "home", [source_peer])
        shards = [(source.digest, number) for number in range(SHARDS)]
        first = [number for _, number in shuffled(shards, f"{DOWNLOADER.peer_id} 0")][:8]
        for number in first:
            source.drop_shard(number)
        running = asyncio.create_task(home.supply.run())
        await asyncio.sleep(60)
        assert sorted((*first, *home.offered())) == [*range(SHARDS)]
        running.cancel()

    run_virtual(scenario())


def test_a_corpus_that_nobody_has_does_not_hold_up_another(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        home = Home(town, tmp_path / "home", [await town.add(1, source)])
        home.corpora.insert(0, replace(home.corpora[0], name="lost", digest="0" * 64))
        await home.steps()
        assert len(home.offered()) == 8

    run_virtual(scenario())


def test_full_disk_is_reported_and_training_continues(
    source: CorpusFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        home = Home(town, tmp_path / "home", [await town.add(1, source)])
        assert await home.supply.step() == 0.0
        put = CorpusFolder.put

        def full(*_: object) -> None:
            raise OSError(28, "No space left on device")

        with monkeypatch.context() as patch:
            patch.setattr("swarm.corpora.folder.os.pwrite", full)
            running = asyncio.create_task(home.supply.run())
            await asyncio.sleep(30)
            (reported,) = home.notes()
            assert "No space left on device: this peer trains on with the shards it has" in reported
            assert len(home.offered()) == 1
        assert CorpusFolder.put is put
        await asyncio.sleep(120)
        assert len(home.offered()) == 8
        running.cancel()

    run_virtual(scenario())


def test_a_corpus_that_members_withdraw_is_deleted(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        home = Home(town, tmp_path / "home", [await town.add(1, source)])
        await home.steps()
        assert (home.folder / source.digest).exists()
        home.corpora.clear()
        await home.supply.step()
        assert not (home.folder / source.digest).exists()
        assert not home.offered()
        assert "names no corpus any more" in home.notes()[-1]

    run_virtual(scenario())


def test_space_for_fewer_than_two_shards_raises_a_data_error(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        home = Home(town, tmp_path / "home", [await town.add(1, source)], room=1)
        with pytest.raises(DataError, match="--data-disk allows"):
            await home.supply.run()

    run_virtual(scenario())


def test_restarted_peer_offers_its_stored_shards_without_downloading(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        await Home(town, tmp_path / "home", [await town.add(1, source)]).steps()
        again = Home(CorpusSwarm(source), tmp_path / "home", [])
        await again.steps()
        assert len(again.offered()) == 8

    run_virtual(scenario())
