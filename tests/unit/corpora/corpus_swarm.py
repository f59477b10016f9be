"""A test swarm with one corpus on the in-memory network: *sources*, which serve its files, and one downloader."""

import errno
from collections.abc import Awaitable, Callable, Coroutine
from functools import wraps
from pathlib import Path

import msgspec
import numpy as np

from benchmarks.memory_network import Link, MemoryNetwork, run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.manifest import Corpus, Data
from swarm.charter.passport import Passport, issue
from swarm.corpora.contents import contents_of, encode
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.server import Server
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Permit
from swarm.sync.upload import unlimited_upload
from swarm.versioning import serialization
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

NOW_S = CREATED_S + 1000.0
DOWNLOADER = peer_identity(40)
INDEX_BYTES = 50
"""The size of the index that accompanies each shard's tokens."""

Answer = Callable[[AuditedStream, wire.Request], Awaitable[bool]]
"""A faulty source's handler. It returns True if it has answered, and False to leave the request to the real code."""


def in_virtual_time(test: Callable[..., Coroutine]) -> Callable[..., None]:
    """Run an async test on an event loop whose clock skips ahead whenever all tasks are waiting."""

    @wraps(test)
    def run_test(*args: object, **kwargs: object) -> None:
        run_virtual(test(*args, **kwargs))

    return run_test


def fail_with_full_disk(*_: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def make_random_corpus(path: Path, *shard_sizes: int, seed: int = 1) -> CorpusFolder:
    """Write a corpus of random bytes: a manifest, a tokenizer, and a shard of each size in bytes with its index."""
    random = np.random.default_rng(seed)
    (path / "tokenizer").mkdir(parents=True)
    common_files = ["corpus.json", "tokenizer/tokenizer.json"]
    for name in common_files:
        (path / name).write_bytes(random.bytes(100))

    stems = [f"shard-0-{number:06d}.tokens" for number in range(len(shard_sizes))]
    for stem in stems:
        (path / f"{stem}.idx").write_bytes(random.bytes(INDEX_BYTES))
    for stem, size in zip(stems, shard_sizes, strict=True):
        (path / f"{stem}.bin").write_bytes(random.bytes(size))

    shard_files = [[f"{stem}.bin", f"{stem}.idx"] for stem in stems]
    return CorpusFolder.begin(path, encode(contents_of(path, common_files, shard_files)))


class CorpusSwarm:
    """A swarm on the in-memory network, whose run's charter names `corpus`."""

    def __init__(self, corpus: CorpusFolder, *, link: Link | None = None) -> None:
        entry = Corpus(name="laws", digest=corpus.digest, bytes=corpus.contents.bytes, tokens=9, licences=("CC0-1.0",))
        charter = legacy_charter(3)
        model = msgspec.structs.replace(charter.model, tokenizer_digest="e" * 64)
        charter = msgspec.structs.replace(
            charter, model=model, data=Data(corpora=(entry,)), needs=serialization.CURRENT_RELEASE
        )
        self.run = Run(charter)
        self.network = MemoryNetwork(1, link or Link(bytes_per_s=20e6))
        self.reports: dict[PeerId, str] = {}
        """The downloader's last complaint about each source."""
        self.refused: list[events.AnyEvent] = []
        """The events of requests that a source has refused."""
        self.log_lines: list[str] = []
        self.ledgers: dict[PeerId, Ledger] = {}

    def gate(self) -> Gate:
        return Gate(region="eu", label=Label.PRIVATE, min_contributors=3)

    def permit(self, corpus: str, recipient: PeerId) -> Permit:
        """Return the permit under which a faulty source sends, since it belongs to the run like any other peer."""
        permit = self.gate().check_corpus(corpus=corpus, shared=[corpus], recipient=recipient)
        assert isinstance(permit, Permit)
        return permit

    def audited(self, identity: Identity, gate: Gate) -> AuditedTransport:
        """Connect a peer to the network, and record what it sends in `ledgers`."""
        ledger = Ledger(None, lambda: 0.0)
        self.ledgers[identity.peer_id] = ledger
        transport = self.network.transport(identity.peer_id)
        return AuditedTransport(transport, ledger, gate.protocol_permit, self.run.charter.needs)

    async def add_source(self, number: int, *folders: CorpusFolder, answer: Answer | None = None) -> PeerId:
        """Add a source peer that serves these folders."""
        identity = peer_identity(number)
        gate = self.gate()
        corpus_server = CorpusServer(gate, unlimited_upload(), self.log_lines.append)
        for folder in folders:
            corpus_server.offer(folder)

        async def dispatch(stream: AuditedStream, request: wire.Request, _: Passport) -> None:
            if answer is not None and await answer(stream, request):
                return
            assert isinstance(request, wire.GetCorpus | wire.GetCorpusPieces)
            await corpus_server.answer(stream, request, self.run.charter.shared)

        transport = self.audited(identity, gate)
        server = Server(
            transport=transport,
            charter=self.run.charter,
            run_id=self.run.id,
            charter_bytes=b"",
            dispatch=dispatch,
            sink=self.refused.append,
            wall_clock=lambda: NOW_S,
        )
        await transport.serve(server.handle)
        return identity.peer_id

    def caller(self, identity: Identity = DOWNLOADER) -> Caller:
        """Return the client through which a peer sends requests to the sources."""
        passport = issue(MEMBER_KEYS[4], self.run.charter, identity.peer_id, "DE", NOW_S + 10**6, CREATED_S)
        return Caller(self.audited(identity, self.gate()), wire.Hello(self.run.id, passports.encode(passport)))

    def report(self, peer: PeerId, reason: str) -> None:
        self.reports[peer] = reason
