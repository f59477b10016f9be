"""Transfer of corpus files between peers: every piece is verified, and a bad source costs only its own part.

A downloader first fetches a corpus's *contents*, the list of its files with their digests. For each file, a *source*
then sends the digests of its 1 MiB pieces, followed by the pieces that the downloader wants.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from swarm.corpora.contents import PIECE_BYTES, piece_digests, pieces_of
from swarm.corpora.fetching import FileFetch, fetch_contents
from swarm.corpora.folder import CorpusFolder
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sovereignty.permit import Kind, Permit
from tests.unit.corpora.corpus_swarm import (
    Answer,
    CorpusSwarm,
    fail_with_full_disk,
    in_virtual_time,
    make_random_corpus,
)

SHARD_BYTES = 5 * PIECE_BYTES + 17
SHARD_FILE = 2
"""The number of the first shard's file of tokens, which follows the manifest and the tokenizer."""


@pytest.fixture
def corpus(tmp_path: Path) -> CorpusFolder:
    return make_random_corpus(tmp_path / "source", SHARD_BYTES, 100)


@pytest.fixture
def swarm(corpus: CorpusFolder) -> CorpusSwarm:
    return CorpusSwarm(corpus)


async def begin_copy(swarm: CorpusSwarm, source: PeerId, corpus: CorpusFolder, name: str = "copy") -> CorpusFolder:
    """Fetch only the contents of a corpus, into a new folder beside it."""
    copy = await fetch_contents(swarm.caller(), [source], corpus.digest, corpus.path.with_name(name), swarm.report)
    assert copy is not None
    return copy


def make_fetch(swarm: CorpusSwarm, copy: CorpusFolder, file_number: int = SHARD_FILE) -> FileFetch:
    return FileFetch(swarm.caller(), copy, file_number, set(), swarm.report)


def read_file(folder: CorpusFolder, file_number: int = SHARD_FILE) -> bytes:
    return (folder.path / folder.files[file_number].name).read_bytes()


@in_virtual_time
async def test_a_corpus_travels_from_one_peer_to_the_next(swarm: CorpusSwarm, corpus: CorpusFolder) -> None:
    source = await swarm.add_source(1, corpus)
    copy = await begin_copy(swarm, source, corpus)
    for number in range(len(corpus.files)):
        assert not copy.has(number)
        assert await make_fetch(swarm, copy, number).run([source])
        assert copy.has(number)
        assert read_file(copy, number) == read_file(corpus, number)

    # The copy can be served in turn.
    second_source = await swarm.add_source(2, copy)
    second_copy = await begin_copy(swarm, second_source, corpus, name="second copy")
    assert await make_fetch(swarm, second_copy).run([second_source])
    assert read_file(second_copy) == read_file(corpus)

    # The source's ledger lists only the shards as text, and the manifest, tokenizer and contents as model files.
    sent_bytes = swarm.ledgers[source].totals
    common_bytes = sum(file.bytes for file in corpus.contents.common)
    framing_bytes = sent_bytes[Kind.MODEL_FILES] - common_bytes - len(corpus.encoded)
    assert 0 < framing_bytes < 400
    assert sent_bytes[Kind.CORPUS] > corpus.contents.bytes - common_bytes
    assert not sent_bytes[Kind.STATE]
    assert not sent_bytes[Kind.UPDATE]
    assert not swarm.reports
    assert not swarm.refused


Misbehaviour = Callable[[AuditedStream, Permit], Awaitable[None]]


def send_digests_and_then(misbehave: Misbehaviour, swarm: CorpusSwarm, corpus: CorpusFolder) -> Answer:
    """Return the handler of a source that sends a file's right digests, but not its pieces."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetCorpusPieces):
            return False
        permit = swarm.permit(corpus.digest, stream.remote)
        path = corpus.path / corpus.files[request.file].name
        await stream.send(wire.CorpusFileIs(piece_digests(pieces_of(path))), permit)
        await misbehave(stream, permit)
        return True

    return answer


async def send_damaged_piece(stream: AuditedStream, permit: Permit) -> None:
    request = await stream.receive(wire.GetCorpusPieces, wire.MAX_REQUEST_BYTES)
    await stream.send(wire.CorpusPiece(request.wanted[0], b"half a piece"), permit)


async def stay_silent(stream: AuditedStream, permit: Permit) -> None:
    await asyncio.sleep(100_000)


@pytest.mark.parametrize(
    ("misbehave", "cause"),
    [(send_damaged_piece, "that is not what its digest says"), (stay_silent, "gave no piece of a shard in time")],
)
@in_virtual_time
async def test_other_sources_take_over_after_a_damaged_piece_or_a_silent_source(
    swarm: CorpusSwarm, corpus: CorpusFolder, misbehave: Misbehaviour, cause: str
) -> None:
    bad = await swarm.add_source(1, corpus, answer=send_digests_and_then(misbehave, swarm, corpus))
    good = await swarm.add_source(2, corpus)
    copy = await begin_copy(swarm, good, corpus)
    banned: set[PeerId] = set()

    assert not await FileFetch(swarm.caller(), copy, SHARD_FILE, banned, swarm.report).run([bad])
    assert cause in swarm.reports[bad]
    assert (bad in banned) == (misbehave is send_damaged_piece), "silence is no proof of a lie"

    assert await make_fetch(swarm, copy).run([bad, good])
    assert read_file(copy) == read_file(corpus)


@in_virtual_time
async def test_the_contents_of_another_corpus_are_refused(
    swarm: CorpusSwarm, corpus: CorpusFolder, tmp_path: Path
) -> None:
    other_corpus = make_random_corpus(tmp_path / "another", 10, seed=2)

    async def send_other_contents(stream: AuditedStream, request: wire.Request) -> bool:
        await stream.send(wire.CorpusIs(other_corpus.encoded), swarm.permit(corpus.digest, stream.remote))
        return True

    liar = await swarm.add_source(1, corpus, answer=send_other_contents)

    assert await fetch_contents(swarm.caller(), [liar], corpus.digest, tmp_path / "copy", swarm.report) is None
    assert "it sent the contents of another corpus" in swarm.reports[liar]
    assert not (tmp_path / "copy").exists()


@in_virtual_time
async def test_corpus_that_the_charter_does_not_name_is_not_served(
    swarm: CorpusSwarm, corpus: CorpusFolder, tmp_path: Path
) -> None:
    unnamed = make_random_corpus(tmp_path / "another", 10, seed=2)
    source = await swarm.add_source(1, corpus, unnamed)

    assert await fetch_contents(swarm.caller(), [source], unnamed.digest, tmp_path / "copy", swarm.report) is None
    assert "this run's charter names no such corpus" in swarm.reports[source]
    assert set(swarm.ledgers[source].totals).isdisjoint({Kind.CORPUS, Kind.MODEL_FILES})


@in_virtual_time
async def test_a_file_that_was_changed_since_packing_is_not_served(swarm: CorpusSwarm, corpus: CorpusFolder) -> None:
    source = await swarm.add_source(1, corpus)
    fetch = make_fetch(swarm, await begin_copy(swarm, source, corpus))

    (corpus.path / corpus.files[SHARD_FILE].name).write_bytes(bytes(SHARD_BYTES))

    assert not await fetch.run([source])
    assert fetch.is_refused
    assert "was changed since it was packed" in swarm.log_lines[0]


@in_virtual_time
async def test_restart_resumes_from_the_valid_pieces(swarm: CorpusSwarm, corpus: CorpusFolder) -> None:
    source = await swarm.add_source(1, corpus)
    copy = await begin_copy(swarm, source, corpus)
    copy.put(SHARD_FILE, 0, corpus.read(SHARD_FILE, 0))
    copy.put(SHARD_FILE, 1, bytes(PIECE_BYTES))  # this piece is wrong
    copy.put(SHARD_FILE, 3, corpus.read(SHARD_FILE, 3))

    reopened = CorpusFolder.open(copy.path, corpus.digest)
    assert reopened is not None
    assert not reopened.has(SHARD_FILE)
    assert reopened.held_shards() == [0]

    fetch = make_fetch(swarm, reopened)
    assert await fetch.run([source])
    assert read_file(reopened) == read_file(corpus)
    assert fetch.received_bytes == SHARD_BYTES - 2 * PIECE_BYTES


@in_virtual_time
async def test_a_file_is_whole_only_when_the_disk_has_its_last_piece(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is also true if another source ends its stream while the last piece is being written."""

    async def report_missing_after_half_a_second(stream: AuditedStream, request: wire.Request) -> bool:
        await asyncio.sleep(0.5)
        await stream.send(wire.Missing())
        return True

    corpus = make_random_corpus(tmp_path / "source", 100)
    swarm = CorpusSwarm(corpus)
    source = await swarm.add_source(1, corpus)
    empty_source = await swarm.add_source(2, answer=report_missing_after_half_a_second)
    copy = await begin_copy(swarm, source, corpus)

    async def take_a_second_to_write(work: Callable[..., object], *args: object) -> object:
        if work == copy.put:
            await asyncio.sleep(1.0)
        return work(*args)

    monkeypatch.setattr(asyncio, "to_thread", take_a_second_to_write)

    assert await make_fetch(swarm, copy).run([source, empty_source])
    assert read_file(copy) == read_file(corpus)


@in_virtual_time
async def test_a_full_disk_ends_the_fetch_with_its_cause(
    swarm: CorpusSwarm, corpus: CorpusFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = await swarm.add_source(1, corpus)
    copy = await begin_copy(swarm, source, corpus)
    monkeypatch.setattr("swarm.corpora.folder.os.pwrite", fail_with_full_disk)

    with pytest.raises(StateError, match="No space left on device"):
        await make_fetch(swarm, copy).run([source])
