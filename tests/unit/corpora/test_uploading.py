"""A member uploads a corpus to a *host*, an auxiliary peer that stores the run's text and serves it to the others.

If the charter does not name the corpus yet, the upload comes with a draft of the amendment that will add it.
"""

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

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
from tests.unit.corpora.corpus_swarm import CorpusSwarm, in_virtual_time, make_random_corpus

ENOUGH_MEMBERS = MEMBER_KEYS[:12]


class Upload:
    """The host of a run that names one corpus, and a member that has a new one."""

    def __init__(self, tmp_path: Path) -> None:
        self.swarm = CorpusSwarm(make_random_corpus(tmp_path / "old", 10))
        self.rules = self.swarm.run.rules
        self.corpus = make_random_corpus(tmp_path / "new", 2_500_000, 300, seed=2)
        self.hosts_copy = tmp_path / "hosted" / self.corpus.digest

        (old_entry,) = self.rules.charter.data.corpora
        new_entry = replace(old_entry, name="new", digest=self.corpus.digest, bytes=self.corpus.contents.bytes)
        self.amended_data = Data(corpora=(old_entry, new_entry))

        log = self.swarm.log_lines.append
        server = CorpusServer(self.swarm.gate(), unlimited_upload(), log)
        self.hosted = HostedCorpora(tmp_path / "hosted", server, lambda: self.rules, log)

    async def start_host(self) -> None:
        async def take_upload(stream: AuditedStream, request: wire.Request) -> bool:
            assert isinstance(request, wire.GiveCorpus)
            await self.hosted.take(stream, request)
            return True

        self._host = await self.swarm.add_source(1, answer=take_upload)
        self._caller = self.swarm.caller()

    async def send(self, amendment: bytes) -> list[int]:
        """Upload the new corpus, and return the byte counts that were reported as progress."""
        progress: list[int] = []
        await upload(self._caller, self._host, self.corpus, amendment, progress.append)
        return progress

    def amend_corpora(self, data: Data) -> None:
        self.rules = epochs.apply_document(self.rules, make_amendment(self.rules, ENOUGH_MEMBERS, data=data))


@in_virtual_time
async def test_one_signature_allows_an_upload_and_a_retry_sends_only_missing_files(tmp_path: Path) -> None:
    member = Upload(tmp_path)
    await member.start_host()
    draft = make_amendment(member.rules, MEMBER_KEYS[:1], data=member.amended_data)
    corpus = member.corpus

    first_progress = await member.send(draft)
    (member.hosts_copy / corpus.files[-1].name).unlink()
    retry_progress = await member.send(draft)

    assert first_progress[-1] == corpus.contents.bytes
    assert retry_progress == [corpus.contents.bytes], "a single piece completes the corpus"
    for file in corpus.files:
        assert (member.hosts_copy / file.name).read_bytes() == (corpus.path / file.name).read_bytes()


@in_virtual_time
async def test_a_host_names_a_file_that_nobody_has_and_copies_all_others(tmp_path: Path) -> None:
    corpus = make_random_corpus(tmp_path / "source", 10, 20, 30)
    swarm = CorpusSwarm(corpus)
    (entry,) = swarm.run.charter.data.corpora
    server = CorpusServer(swarm.gate(), unlimited_upload(), swarm.log_lines.append)
    hosted = HostedCorpora(tmp_path / "hosted", server, lambda: swarm.run.rules, swarm.log_lines.append)
    caller = swarm.caller()
    sources = [await swarm.add_source(1, corpus)]
    lost_number = corpus.shard_file_numbers(0)[0]
    lost_path = corpus.path / corpus.files[lost_number].name
    backup = lost_path.rename(tmp_path / "backup")

    for _ in range(2):
        with pytest.raises(DataError, match=lost_path.name):
            await hosted.copy(entry, caller, sources)

    copy = CorpusFolder.open(tmp_path / "hosted" / entry.digest, entry.digest)
    assert copy is not None
    assert copy.lacking() == [lost_number]

    backup.rename(lost_path)
    assert await hosted.copy(entry, caller, sources)
    assert not copy.lacking()


@pytest.mark.parametrize(
    ("fault", "message"),
    [("stranger", "no member has signed"), ("changed file", "does not hold what"), ("full disk", "make room there")],
)
@in_virtual_time
async def test_the_host_says_why_it_refuses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, message: str
) -> None:
    member = Upload(tmp_path)
    await member.start_host()
    signer = peer_identity(7) if fault == "stranger" else MEMBER_KEYS[0]
    if fault == "changed file":
        (member.corpus.path / member.corpus.files[0].name).write_bytes(bytes(100))
    if fault == "full disk":
        monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=10**9, free=10**6))

    with pytest.raises(ProtocolError, match=message):
        await member.send(make_amendment(member.rules, [signer], data=member.amended_data))

    copy = CorpusFolder.open(member.hosts_copy, member.corpus.digest)
    assert copy is None or not copy.has(0), "the host has not kept even the first file"


@in_virtual_time
async def test_a_withdrawn_corpus_is_deleted(tmp_path: Path) -> None:
    member = Upload(tmp_path)
    await member.start_host()
    original_data = member.rules.charter.data
    housekeeping = asyncio.create_task(member.hosted.keep())

    member.amend_corpora(member.amended_data)
    await member.send(amendment=b"")  # the charter names the corpus, so no draft is needed
    await asyncio.sleep(100)
    assert member.hosts_copy.exists()

    member.amend_corpora(original_data)
    await asyncio.sleep(100)
    assert not member.hosts_copy.exists()
    housekeeping.cancel()
