"""Transfer of corpus files between peers: every piece is verified, and a bad source costs only its own part."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from benchmarks.memory_network import run_virtual
from swarm.corpora.contents import PIECE_BYTES, piece_digests, pieces_of
from swarm.corpora.fetching import FileFetch, fetch_contents
from swarm.corpora.folder import CorpusFolder
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sovereignty.permit import Kind, Permit
from tests.unit.corpora.corpus_swarm import Answer, CorpusSwarm, make_random_corpus

SIZE = 5 * PIECE_BYTES + 17
BIG = 2
"""The index of the first shard's token file among all files."""


@pytest.fixture
def source(tmp_path: Path) -> CorpusFolder:
    return make_random_corpus(tmp_path / "source", SIZE, 100)


async def begun(town: CorpusSwarm, source_peers: list[PeerId], source: CorpusFolder, path: Path) -> CorpusFolder:
    folder = await fetch_contents(town.caller(), source_peers, source.digest, path, town.report)
    assert folder is not None
    return folder


def is_same(one: CorpusFolder, other: CorpusFolder, number: int) -> bool:
    name = one.files[number].name
    return (one.path / name).read_bytes() == (other.path / name).read_bytes()


def test_a_corpus_travels_from_one_peer_to_the_next(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        first = await town.add(1, source)
        folder = await begun(town, [first], source, tmp_path / "mine")
        for number in range(len(source.files)):
            assert not folder.has(number)
            assert await FileFetch(town.caller(), folder, number, set(), town.report).run([first])
            assert folder.has(number)
            assert is_same(source, folder, number)
        second = await town.add(2, folder)
        other = await begun(town, [second], source, tmp_path / "other")
        assert await FileFetch(town.caller(), other, BIG, set(), town.report).run([second])
        assert is_same(source, other, BIG)
        sent = town.ledgers[first].totals
        common_bytes = sum(file.bytes for file in source.contents.common)
        assert 0 < sent[Kind.MODEL_FILES] - common_bytes - len(source.encoded) < 400, "only their framing is added"
        assert sent[Kind.CORPUS] > source.contents.bytes - common_bytes
        assert not sent[Kind.STATE]
        assert not sent[Kind.UPDATE]
        assert not town.reports
        assert not town.refused

    run_virtual(scenario())


Bend = Callable[[AuditedStream, Permit], Awaitable[None]]


def showing_digests(town: CorpusSwarm, source: CorpusFolder, bend: Bend) -> Answer:
    """Answers with the right digests, and leaves other requests to `bend`."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetCorpusPieces):
            return False
        permit = town.permit(source.digest, stream.remote)
        path = source.path / source.files[request.file].name
        await stream.send(wire.CorpusFileIs(piece_digests(pieces_of(path))), permit)
        await bend(stream, permit)
        return True

    return answer


async def torn(stream: AuditedStream, permit: Permit) -> None:
    wanted = (await stream.receive(wire.GetCorpusPieces, wire.MAX_REQUEST_BYTES)).wanted
    await stream.send(wire.CorpusPiece(wanted[0], b"half a piece"), permit)


async def silent(stream: AuditedStream, permit: Permit) -> None:
    await asyncio.sleep(100_000)


@pytest.mark.parametrize(
    ("bend", "cause"),
    [(torn, "that is not what its digest says"), (silent, "gave no piece of a shard in time")],
)
def test_other_sources_take_over_after_a_damaged_piece_or_a_silent_source(
    source: CorpusFolder, tmp_path: Path, bend: Bend, cause: str
) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        bad = await town.add(1, source, answer=showing_digests(town, source, bend))
        good = await town.add(2, source)
        folder = await begun(town, [good], source, tmp_path / "mine")
        bad_sources = set[PeerId]()
        assert not await FileFetch(town.caller(), folder, BIG, bad_sources, town.report).run([bad])
        assert cause in town.reports[bad]
        assert (bad in bad_sources) == (bend is torn)
        assert await FileFetch(town.caller(), folder, BIG, set(), town.report).run([bad, good])
        assert is_same(source, folder, BIG)

    run_virtual(scenario())


def test_the_contents_of_another_corpus_are_refused(source: CorpusFolder, tmp_path: Path) -> None:
    other = make_random_corpus(tmp_path / "another", 10, seed=2)

    async def lie(stream: AuditedStream, request: wire.Request) -> bool:
        await stream.send(wire.CorpusIs(other.encoded), town.permit(source.digest, stream.remote))
        return True

    async def scenario() -> None:
        bad = await town.add(1, source, answer=lie)
        assert await fetch_contents(town.caller(), [bad], source.digest, tmp_path / "mine", town.report) is None
        assert "it sent the contents of another corpus" in town.reports[bad]
        assert not (tmp_path / "mine").exists()

    town = CorpusSwarm(source)
    run_virtual(scenario())


def test_corpus_that_the_charter_does_not_name_is_not_served(source: CorpusFolder, tmp_path: Path) -> None:
    other = make_random_corpus(tmp_path / "another", 10, seed=2)

    async def scenario() -> None:
        town = CorpusSwarm(source)
        source_peer = await town.add(1, source, other)
        assert await fetch_contents(town.caller(), [source_peer], other.digest, tmp_path / "mine", town.report) is None
        assert "this run's charter names no such corpus" in town.reports[source_peer]
        assert not town.ledgers[source_peer].totals.keys() & {Kind.CORPUS, Kind.MODEL_FILES}

    run_virtual(scenario())


def test_a_file_that_was_changed_since_it_was_packed_is_given_to_nobody(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        source_peer = await town.add(1, source)
        folder = await begun(town, [source_peer], source, tmp_path / "mine")
        (source.path / source.files[BIG].name).write_bytes(bytes(SIZE))
        fetch = FileFetch(town.caller(), folder, BIG, set(), town.report)
        assert not await fetch.run([source_peer])
        assert fetch.is_refused
        assert "was changed since it was packed" in town.log_lines[0]

    run_virtual(scenario())


def test_restart_resumes_from_the_valid_pieces(source: CorpusFolder, tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        source_peer = await town.add(1, source)
        folder = await begun(town, [source_peer], source, tmp_path / "mine")
        for index in (0, 1, 3):
            folder.put(BIG, index, source.read(BIG, index) if index != 1 else bytes(PIECE_BYTES))
        again = CorpusFolder.open(folder.path, source.digest)
        assert again is not None
        assert not again.has(BIG)
        assert again.held_shards() == [0]
        fetch = FileFetch(town.caller(), again, BIG, set(), town.report)
        assert await fetch.run([source_peer])
        assert is_same(source, again, BIG)
        assert fetch.received_bytes == SIZE - 2 * PIECE_BYTES

    run_virtual(scenario())


def test_a_file_is_whole_only_when_the_disk_has_its_last_piece(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This is also true if another source ends its stream while the last piece is being written."""
    source = make_random_corpus(tmp_path / "source", 100)

    async def slow_disk(work: Callable[..., object], *given: object) -> object:
        if work == folder.put:
            await asyncio.sleep(1.0)
        return work(*given)

    async def has_nothing(stream: AuditedStream, request: wire.Request) -> bool:
        await asyncio.sleep(0.5)
        await stream.send(wire.Missing())
        return True

    async def scenario() -> None:
        nonlocal folder
        good = await town.add(1, source)
        other = await town.add(2, answer=has_nothing)
        folder = await begun(town, [good], source, tmp_path / "mine")
        monkeypatch.setattr(asyncio, "to_thread", slow_disk)
        assert await FileFetch(town.caller(), folder, BIG, set(), town.report).run([good, other])
        assert is_same(source, folder, BIG)

    town = CorpusSwarm(source)
    folder = source
    run_virtual(scenario())


def test_a_full_disk_ends_the_fetch_with_its_cause(
    source: CorpusFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source)
        source_peer = await town.add(1, source)
        folder = await begun(town, [source_peer], source, tmp_path / "mine")

        def full(*_: object) -> int:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr("swarm.corpora.folder.os.pwrite", full)
        with pytest.raises(StateError, match="No space left on device"):
            await FileFetch(town.caller(), folder, BIG, set(), town.report).run([source_peer])

    run_virtual(scenario())
