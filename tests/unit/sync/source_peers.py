"""Source peers on an in-memory network, from which a newcomer catches up on a run's records and state.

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
from swarm.sovereignty.permit import Permit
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
"""Either handles a request as a faulty source would and returns True, or returns False to leave it to honest code."""


class SourcePeers:
    """A network to which a test adds source peers that hold `chain`, and the newcomer that downloads from them."""

    def __init__(self, run: Run, chain: Sequence[SampleRound], *, link: Link | None = None) -> None:
        self.run = run
        self.chain = chain
        self.network = MemoryNetwork(1, link or Link(bytes_per_s=20e6))
        self.source_events: list[events.AnyEvent] = []
        self.asked: list[PeerId] = []
        """The source peer of each request so far."""
        self.newcomer_events: list[events.AnyEvent] = []
        self.newcomer_store = MemoryStore()
        self.downloads = DownloadStore(run, folder=None, notify=lambda text: None)
        """Where the newcomer keeps an unfinished download."""
        self._gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)

    def transport_for(self, identity: Identity) -> AuditedTransport:
        transport = self.network.transport(identity.peer_id)
        return AuditedTransport(transport, Ledger(path=None, clock=lambda: 0.0), self._gate.protocol_permit)

    async def add(
        self,
        number: int,
        answer: Answer | None = None,
        *,
        chain: Sequence[SampleRound] | None = None,
        run: Run | None = None,
        upload: Upload | None = None,
    ) -> PeerId:
        """Add the source peer `peer_identity(number)`, with a `run` and `chain` of its own if they are given."""
        chain = self.chain if chain is None else chain
        run = run or self.run
        identity = peer_identity(number)
        store = MemoryStore()
        await store.save_snapshot(0, (chain[0].before.base_N, *chain[0].before.outer_VN))
        for sample in chain:
            await save_round(store, sample)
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
                    await stream.send(
                        wire.Status(head.round, head.record_digest, attempt=0, phase="", term=head.voter_set.term)
                    )
                case wire.GetRestarts():
                    await stream.send(wire.RestartsAre(()))
                case _:
                    raise AssertionError(request)

        transport = self.transport_for(identity)
        server = Server(
            transport=transport,
            charter=run.charter,
            run_id=run.id,
            charter_bytes=b"",
            dispatch=dispatch,
            sink=self.source_events.append,
            wall_clock=lambda: NOW_S,
        )
        await transport.serve(server.handle)
        return identity.peer_id

    def permit(self, peer: PeerId) -> Permit:
        """Return a permit to send model data to a peer."""
        permit = self._gate.check_aggregate(members=1, recipient=peer, recipient_region="eu")
        assert isinstance(permit, Permit)
        return permit

    def caller(
        self, identity: Identity = NEWCOMER, *, run: Run | None = None, expires_s: float = NOW_S + 10**6
    ) -> Caller:
        """Return a client that introduces itself with a passport for `run`."""
        run = run or self.run
        passport = issue(MEMBER_KEYS[4], run.charter, identity.peer_id, "DE", expires_s, CREATED_S)
        return Caller(self.transport_for(identity), wire.Hello(run.id, passports.encode(passport)))

    async def catch_up(
        self, source_peers: Sequence[PeerId], head: Head | None = None, caller: Caller | None = None
    ) -> CaughtUp:
        """Let the newcomer catch up from `head`, or from nothing."""
        caller = caller or self.caller()
        catch_up = CatchUp(
            self.run, self.newcomer_store, caller, source_peers, self.downloads, self.newcomer_events.append
        )
        return await catch_up.run(None if head is None else head.pin())

    def dropped(self) -> dict[PeerId, str]:
        """Return the source peers that the newcomer has given up on, each with the last reason."""
        losses = [event for event in self.newcomer_events if isinstance(event, events.PeerLost)]
        return {PeerId(loss.peer): loss.reason for loss in losses}

    def notes(self) -> list[str]:
        """Return the messages that the newcomer has shown to its user."""
        return [event.text for event in self.newcomer_events if isinstance(event, events.Note)]


def assert_same_head(head: Head | None, expected: Head) -> None:
    assert head is not None
    assert head.round == expected.round
    assert head.record_digest == expected.record_digest
    assert head.state_digest == expected.state_digest
    assert head.voter_set == expected.voter_set
    for vector, expected_vector in zip(head.vectors, expected.vectors, strict=True):
        assert vector[:].tobytes() == expected_vector[:].tobytes()
