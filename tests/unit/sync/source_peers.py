"""A test fixture for catching up: source peers on an in-memory network, and a client that downloads from them.

The source peers are honest unless a test overrides their answers.
"""

from collections.abc import Awaitable, Callable, Sequence

from benchmarks.memory_network import Link, MemoryNetwork
from swarm import events
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import Passport, issue
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.server import Server
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.storage.head import Head
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import Archive
from swarm.sync.catchup import CatchUp, CaughtUp
from swarm.sync.partial import DownloadStore
from swarm.sync.state_server import StateServer
from swarm.sync.upload import Upload, unlimited_upload
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import SampleRound, save_round

NEWCOMER = peer_identity(40)
NOW_S = CREATED_S + 1000.0

Answer = Callable[[AuditedStream, wire.Request], Awaitable[bool]]
"""Either handles a request as a faulty source would and returns True, or leaves it to the honest code."""


class SourcePeers:
    """A set of source peers, which by default all hold `chain` of `run`."""

    def __init__(self, run: Run, chain: Sequence[SampleRound], *, link: Link | None = None) -> None:
        self.run = run
        self.chain = chain
        self.network = MemoryNetwork(1, link or Link(bytes_per_s=20e6))
        self.seen: list[events.AnyEvent] = []
        """Events of the caller."""
        self.refused: list[events.AnyEvent] = []
        """Events of the source peers."""
        self.said: list[str] = []
        self.asked: list[PeerId] = []
        self.store = MemoryStore()
        self.partials = DownloadStore(run, None, self.said.append)
        self._gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)

    def audited(self, identity: Identity) -> AuditedTransport:
        transport = self.network.transport(identity.peer_id)
        return AuditedTransport(transport, Ledger(None, lambda: 0.0), self._gate.protocol_permit)

    async def add(
        self,
        number: int,
        answer: Answer | None = None,
        *,
        chain: Sequence[SampleRound] | None = None,
        run: Run | None = None,
        upload: Upload | None = None,
    ) -> PeerId:
        """Adds a source peer, with `run` and `chain` of its own if they are given."""
        chain = self.chain if chain is None else chain
        run = run or self.run
        identity = peer_identity(number)
        store = MemoryStore()
        await store.save_snapshot(0, (chain[0].before.base_N, *chain[0].before.outer_VN))
        for made in chain:
            await save_round(store, made)
        source = StateServer(run, store, upload or unlimited_upload())
        archive = Archive(run, store)
        head = chain[-1].after

        async def dispatch(stream: AuditedStream, request: wire.Request, _: Passport) -> None:
            self.asked.append(identity.peer_id)
            if answer is not None and await answer(stream, request):
                return
            match request:
                case wire.GetRecords():
                    await source.give_records(stream, request)
                case wire.GetState():
                    await source.give_state(stream, request, head)
                case wire.GetResults(round_number, digest, chunks):
                    value = chain[round_number - 1].value
                    for chunk in chunks:
                        data = archive.result(value, digest, chunk)
                        assert data is not None
                        result = wire.ChunkResult(chunk, value.contributors[chunk], data)
                        await stream.send(result, self.permit(stream.remote))
                case wire.GetStatus():
                    await stream.send(wire.Status(head.round, head.record_digest, 0, "", head.voter_set.term))
                case wire.GetRestarts():
                    await stream.send(wire.RestartsAre(()))
                case _:
                    raise AssertionError(request)

        transport = self.audited(identity)
        server = Server(
            transport=transport,
            charter=run.charter,
            run_id=run.id,
            charter_bytes=b"",
            dispatch=dispatch,
            sink=self.refused.append,
            wall_clock=lambda: NOW_S,
        )
        await transport.serve(server.handle)
        return identity.peer_id

    def permit(self, peer: PeerId):
        return self._gate.check_aggregate(members=1, recipient=peer, recipient_region="eu")

    def caller(
        self, identity: Identity = NEWCOMER, *, run: Run | None = None, expires_s: float = NOW_S + 10**6
    ) -> Caller:
        """A caller with a passport of its own."""
        run = run or self.run
        passport = issue(MEMBER_KEYS[4], run.charter, identity.peer_id, "DE", expires_s, CREATED_S)
        return Caller(self.audited(identity), wire.Hello(run.id, passports.encode(passport)))

    async def catch_up(
        self, source_peers: Sequence[PeerId], head: Head | None = None, caller: Caller | None = None
    ) -> CaughtUp:
        caller = caller or self.caller()
        catching = CatchUp(self.run, self.store, caller, source_peers, self.partials, self.seen.append)
        return await catching.run(head and head.pin())

    def lost(self) -> dict[PeerId, str]:
        """Source peers that were dropped or left, with the last reason."""
        return {PeerId(event.peer): event.reason for event in self.seen if isinstance(event, events.PeerLost)}


def assert_same_head(head: Head, wanted: Head) -> None:
    assert (head.round, head.record_digest, head.state_digest, head.voter_set) == (
        wanted.round,
        wanted.record_digest,
        wanted.state_digest,
        wanted.voter_set,
    )
    for one, other in zip((head.base_N, *head.outer_VN), (wanted.base_N, *wanted.outer_VN), strict=True):
        assert one[:].tobytes() == other[:].tobytes()
