"""A member hands a corpus to an auxiliary peer."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.charter import epochs
from swarm.charter.manifest import Data
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.corpora.uploading import HostedCorpora, upload
from swarm.errors import DataError, ProtocolError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sync.upload import unlimited_upload
from tests.governing import make_amendment
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.corpora.corpus_swarm import CorpusSwarm, make_random_corpus


class Host:
    """An auxiliary peer of a run that names one corpus, and a second corpus on a member's machine."""

    def __init__(self, tmp_path: Path) -> None:
        self.town = CorpusSwarm(make_random_corpus(tmp_path / "old", 10))
        self.new = make_random_corpus(tmp_path / "new", 2_500_000, 300, seed=2)
        self.rules, self.kept = self.town.run.rules, tmp_path / "hosted" / self.new.digest
        (old,) = self.rules.charter.data.corpora
        self.data = Data(corpora=(old, replace(old, name="new", digest=self.new.digest, bytes=self.new.contents.bytes)))
        corpus_server = CorpusServer(self.town.gate(), unlimited_upload(), self.town.log_lines.append)
        self.hosted = HostedCorpora(tmp_path / "hosted", corpus_server, lambda: self.rules, self.town.log_lines.append)

    def run(self, work: Callable[[Callable[[bytes], Awaitable[list[int]]]], Awaitable[None]]) -> None:
        async def answer(stream: AuditedStream, request: wire.Request) -> bool:
            assert isinstance(request, wire.GiveCorpus)
            await self.hosted.take(stream, request)
            return True

        async def main() -> None:
            peer = await self.town.add(1, answer=answer)
            caller = self.town.caller()

            async def send(document: bytes) -> list[int]:
                progress: list[int] = []
                await upload(caller, peer, self.new, document, progress.append)
                return progress

            await work(send)

        run_virtual(main())


def test_one_signature_allows_an_upload_and_a_retry_sends_only_missing_files(tmp_path: Path) -> None:
    host = Host(tmp_path)
    document = make_amendment(host.rules, MEMBER_KEYS[:1], data=host.data)

    async def work(send: Callable[[bytes], Awaitable[list[int]]]) -> None:
        assert (await send(document))[-1] == host.new.contents.bytes
        (host.kept / host.new.files[-1].name).unlink()
        assert await send(document) == [host.new.contents.bytes]

    host.run(work)
    assert all((host.kept / one.name).read_bytes() == (host.new.path / one.name).read_bytes() for one in host.new.files)


def test_a_file_that_nobody_has_is_named_and_holds_up_no_other_copy(tmp_path: Path) -> None:
    async def scenario() -> None:
        town = CorpusSwarm(source := make_random_corpus(tmp_path / "source", 10, 20, 30))
        corpus_server, (entry,) = (
            CorpusServer(town.gate(), unlimited_upload(), town.log_lines.append),
            town.run.charter.data.corpora,
        )
        hosted = HostedCorpora(tmp_path / "hosted", corpus_server, lambda: town.run.rules, town.log_lines.append)
        caller = town.caller()
        source_peers = [await town.add(1, source)]
        lost = source.shard_file_numbers(0)[0]
        aside = (path := source.path / source.files[lost].name).rename(tmp_path / "aside")
        for _ in range(2):
            with pytest.raises(DataError, match=path.name):
                await hosted.copy(entry, caller, source_peers)
        copy = CorpusFolder.open(tmp_path / "hosted" / entry.digest, entry.digest)
        assert copy is not None
        assert copy.lacking() == [lost]
        aside.rename(path)
        assert await hosted.copy(entry, caller, source_peers)
        assert not copy.lacking()

    run_virtual(scenario())


@pytest.mark.parametrize("fault", ["no member has signed", "does not hold what", "make room there"])
def test_the_host_says_why_it_refuses(fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(tmp_path)
    signer = peer_identity(7) if fault == "no member has signed" else MEMBER_KEYS[0]
    if fault == "does not hold what":
        (host.new.path / host.new.files[0].name).write_bytes(bytes(100))
    if fault == "make room there":
        monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=10**9, free=10**6))

    async def work(send: Callable[[bytes], Awaitable[list[int]]]) -> None:
        with pytest.raises(ProtocolError, match=fault):
            await send(make_amendment(host.rules, [signer], data=host.data))

    host.run(work)
    found = CorpusFolder.open(host.kept, host.new.digest)
    assert found is None or not found.has(0)


def test_a_withdrawn_corpus_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(tmp_path)
    monkeypatch.setattr(asyncio, "to_thread", lambda work, *given, **named: asyncio.sleep(0, work(*given, **named)))

    async def work(send: Callable[[bytes], Awaitable[list[int]]]) -> None:
        keeping = asyncio.create_task(host.hosted.keep())
        before = host.rules.charter.data
        host.rules = epochs.apply_document(host.rules, make_amendment(host.rules, MEMBER_KEYS[:12], data=host.data))
        await send(b"")
        await asyncio.sleep(100)
        assert host.kept.exists()
        host.rules = epochs.apply_document(host.rules, make_amendment(host.rules, MEMBER_KEYS[:12], data=before))
        await asyncio.sleep(100)
        keeping.cancel()

    host.run(work)
    assert not host.kept.exists()
