"""The plain bootstrap node: a well-known address that serves the charter, state 0 and the DHT. It may be a witness.

The node is no coordinator: it sees no update and decides nothing alone. Once two peers know each other, the run goes on
without it. If the charter names the node a witness, it also votes, without holding any state (swarm.round.witness).
In a run that `tapestry found` makes, the node is an auxiliary peer instead, if its machine suffices (`auxiliary.py`).
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path

from multiaddr import Multiaddr

from bootstrap.opening import POLL_EVERY_S, Opening
from swarm import events
from swarm.chain.position import carried_documents
from swarm.chain.restarts import next_term, read_restarts
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.documents import read_document
from swarm.charter.epochs import Rules
from swarm.charter.holdings import in_force_now, newest_of
from swarm.charter.passport import Passport
from swarm.charter.signing import check_not_expired, verify_charter
from swarm.clock import unix_s
from swarm.compat.charters import min_release
from swarm.corpora import frozen, model_files
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.errors import PassportError, ProtocolError, StateError
from swarm.governance.board import BOARD_NAME, Board
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import port_of
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.dht.kademlia import KademliaDHT
from swarm.net.interfaces import bridged_hosts
from swarm.net.nat.relay import Relay
from swarm.net.offered import OfferedAddresses, announced_addresses, offer_addresses
from swarm.net.server import Server
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.network import open_network
from swarm.node.lifecycle.paths import BOOTSTRAP_PASSPORT_NAME
from swarm.node.lifecycle.signals import stop_in_loop
from swarm.node.reporting.evidence import EvidenceExchange
from swarm.node.reporting.observer_service import ObserverService
from swarm.round.acceptor import Acceptor
from swarm.round.witness import Witness
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.storage.documents import DocumentStore
from swarm.storage.resume import initial_outer_state, initial_state_leaves, read_initial_weights
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import StoredChain
from swarm.sync.client import ChainClient
from swarm.sync.donor import StateServer
from swarm.sync.records import donor_source
from swarm.sync.upload import unlimited_upload

_PASSPORT_S = 600.0
_ASK_LIMIT_S = 5.0


@dataclass(frozen=True, kw_only=True)
class Entrance:
    """Facts to announce once the node answers."""

    run_id: str
    offered: OfferedAddresses
    serves_state_0: bool
    is_witness: bool


Announce = Callable[[Entrance], None]


def offered_by(me: PeerId, own: Sequence[Multiaddr], chosen: Sequence[Multiaddr]) -> OfferedAddresses:
    """The addresses for a node's invite: the chosen ones, or else its own."""
    return offer_addresses(announced_addresses(chosen, port_of(own), me) or map(str, own), bridged_hosts())


async def follow(chain: StoredChain, caller: Caller, peer: PeerId) -> None:
    """Takes a peer's records if they lead further or are the better chain, to tell the newest round while all rest."""
    status = await caller.try_ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)
    if status is not None and status.head_digest != chain.mark.digest:
        await ChainClient(chain).switch(donor_source(caller, peer), status.head)


class BootstrapNode:
    """One bootstrap node, from its files to its door."""

    def __init__(
        self,
        *,
        charter: Path,
        identity: Path,
        state: Path,
        listen: Multiaddr,
        chosen: Sequence[Multiaddr] = (),
        forward_port: bool = False,
        sink: events.Sink,
    ) -> None:
        """Reads and verifies the documents. `chosen` are addresses that others dial, instead of the machine's own.

        Raises:
            CharterError, IdentityError, StateError, UsageError: a document cannot be used.
        """
        self._charter_bytes, signed = files.load(charter)
        self._run = Run(verify_charter(signed))
        self._identity_path = identity
        self._identity = Identity.load(identity)
        self._store = DiskStore(state)
        self._state = state
        self._listen = listen
        self._chosen = chosen
        self._forward_port = forward_port
        self._sink = sink
        state0 = charter.with_suffix(".state0.safetensors")
        base_N = read_initial_weights(state0)
        self._zero = () if base_N is None else (base_N, *initial_outer_state(self._run))
        """State 0 stays in its file, so that this node can give a model that is larger than its memory."""
        self._leaves = None if base_N is None else initial_state_leaves(self._run, base_N)
        self._evidence: EvidenceExchange | None = None
        """Checks peers' ledgers. Exists once the node listens."""
        self._donor = StateServer(self._run, self._store, unlimited_upload())
        of_model = model_files.unpack(state0, self._run.charter.model.files_digest, state)
        self._gate = Gate(region="", label=Label.PRIVATE, min_contributors=self._run.min_members)
        self._corpus_server = CorpusServer(self._gate, unlimited_upload(), self._log)
        if of_model is not None:
            self.serve(of_model)
            if self._run.charter.model.is_adapter:
                self.serve(frozen.folder_in(state, self._run.charter.model.adapter))
        self._relay = Relay()
        self._witness = Witness(self._run, self._identity, Acceptor(self._store), StoredChain(self._run, self._store))
        witnesses = self._run.charter.genesis.witnesses
        self._is_witness = self._identity.peer_id in {*witnesses, *self._witness.chain.mark.voter_set.witnesses}
        self._opening = Opening.of(self._run, self._identity.peer_id, self._store, charter, sink)
        issued = charter.with_name(BOOTSTRAP_PASSPORT_NAME)
        self._issued = read_document(issued, passports.MAX_PASSPORT_BYTES, PassportError) if issued.exists() else b""
        self._dht: KademliaDHT | None = None
        self._documents = DocumentStore(self._store, sink)
        self._documents.look(self._witness.chain.mark.rules)
        check_not_expired(self._run_now.charter, unix_s())

    def serve(self, corpus: CorpusFolder) -> None:
        """Gives a corpus to peers as long as the charter names it."""
        self._corpus_server.offer(corpus)

    async def run(self, announce: Announce) -> None:
        """Serves until Ctrl+C, SIGTERM or a closed terminal."""
        stopping = asyncio.Event()
        stop_in_loop(stopping.set)
        async with open_network(
            self._identity_path, [self._listen], self._log, outside=self._chosen, forward_port=self._forward_port
        ) as network:
            transport, stack = network.transport, network.stack
            ledger = stack.enter_context(Ledger(self._state / "ledger.jsonl", unix_s))
            self._evidence = EvidenceExchange(
                run_id=self._run.id,
                identity=self._identity,
                ledger=ledger,
                folder=self._state,
                sink=self._sink,
                wall_clock=unix_s,
            )
            audited = AuditedTransport(transport, ledger, self._gate.protocol_permit, min_release(self._run.charter))
            observer_service = ObserverService(
                run=self._run,
                gate=self._gate,
                head=lambda: self._witness.chain.mark.round,
                load_record=self._witness.chain.record,
                portrait=None,
                wall_clock=unix_s,
            )
            server = Server(
                transport=audited,
                charter=self._run.charter,
                run_id=self._run.id,
                charter_bytes=self._charter_bytes,
                dispatch=self._answer,
                sink=self._sink,
                wall_clock=unix_s,
                observe=observer_service.answer,
                judge=lambda signed, remote: self._run_now.rules.admit(signed, remote, unix_s()),
                documents=lambda: self._documents.held,
                proposals=Board(self._newest, unix_s, self._state / BOARD_NAME),
            )
            await audited.serve(server.handle)
            self._dht = await network.join_dht(lambda: self._run_now, ())
            if self._opening is not None:
                keeping = self._opening.keep(self._present, partial(self._tell, audited))
                stack.callback(asyncio.create_task(keeping).cancel)
                if self._issued or self._run.charter.admits_volunteers:
                    stack.callback(asyncio.create_task(self._keep_records(audited, self._opening)).cancel)
            ways = offered_by(self._identity.peer_id, await transport.addresses(), network.outside)
            has_zero = self._leaves is not None
            announce(Entrance(run_id=self._run.id, offered=ways, serves_state_0=has_zero, is_witness=self._is_witness))
            await network.daemon.during(stopping.wait())

    def _caller(self, door: AuditedTransport) -> Caller:
        """Calls with the passport that the founder issued, or else with a volunteer's."""
        run, now_s = self._run, unix_s()
        code = run.charter.regions[0].jurisdictions[0]
        passport = self._issued or passports.encode(
            passports.volunteer(self._identity, run.charter, code, now_s + _PASSPORT_S, now_s, run=run.id)
        )
        return Caller(door, wire.Hello(run.id, passport))

    async def _tell(self, door: AuditedTransport, peer: PeerId, documents: tuple[bytes, ...]) -> None:
        """Hands a restart to a peer. A peer that misses it gets it again soon."""
        request = wire.PushRestarts(documents)
        await self._caller(door).try_ask(peer, request, wire.Missing, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)

    async def _keep_records(self, door: AuditedTransport, opening: Opening) -> None:
        """Asks the peers in turn for their records. A witness gets them from leaders instead."""
        chain = self._witness.chain
        for turn in count():
            await asyncio.sleep(POLL_EVERY_S)
            peers = opening.with_final_records(await self._present())
            if peers and not self._is_witness:
                try:
                    await follow(chain, self._caller(door), peers[turn % len(peers)])
                except StateError as error:
                    self._log(f"{error}: this node keeps no further records until it is started again")
                    return
                if chain.mark.rules.since != self._documents.carried_since:  # newcomers ask this node for documents
                    since = self._documents.carried_since = chain.mark.rules.since
                    await self._documents.save(self._documents.hold(carried_documents(self._store.load_record, since)))
                    self._documents.drop_outvoted(chain.mark.rules)
                if chain.mark.round:
                    opening.end()

    async def _answer(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        match request:
            case wire.Park() | wire.RelayTo() | wire.ForwardTo():
                await self._relay.attend(stream, request, is_observer=passport.role == "observer")
            case wire.ShowHead() if self._evidence is not None:
                await self._evidence.serve(stream, request)
            case wire.GetRecords():
                await self._donor.give_records(stream, request)
            case wire.GetStatus():
                mark = self._witness.chain.mark
                await stream.send(wire.Status(mark.round, mark.digest, 0, "bootstrap", term=mark.voter_set.term))
            case wire.JoinRound() if self._opening is not None:
                present = await self._present()
                documents = await self._opening.hand_over(stream.remote, passport.member, present)
                not_yet = wire.Refusal("no_beginning", "the run begins as soon as a peer comes that others can dial")
                await stream.send(wire.RestartsAre(documents) if documents else not_yet)
            case wire.GetState(round=0) if self._leaves is not None:
                await self._donor.give_vectors(stream, request, self._zero, self._leaves)
            case wire.GetCorpus() | wire.GetCorpusPieces():
                await self._corpus_server.answer(stream, request, self._run_now.charter.shared)
            case wire.GetState() | wire.GetResults() | wire.TellName() | wire.GetNames():
                await stream.send(wire.Missing())
            case wire.Prepare() if self._is_witness:
                await stream.send(await self._witness.prepare(request, stream.remote))
            case wire.AskVote() if self._is_witness:
                await stream.send(await self._witness.vote(request, stream.remote))
            case wire.CastQuality() | wire.NoQuality():
                if self._is_witness:
                    self._witness.hear(stream.remote, request)
            case wire.PushRecord(record):
                if self._is_witness:
                    await self._witness.learn(record)
            case wire.PushRestarts(documents):
                if self._identity.peer_id in read_restarts(documents, self._run).witnesses:
                    self._is_witness = True
                if self._is_witness:
                    await self._witness.restart(documents)
            case wire.PushDocuments(documents):
                await self._documents.save(self._documents.take(self._witness.chain.mark.rules, documents))
            case wire.GetRestarts():
                await stream.send(wire.RestartsAre(self._witness.chain.restarts))
            case _:
                raise ProtocolError(f"a bootstrap node does not answer {type(request).__name__}")

    async def _present(self) -> list[wire.Announcement]:
        if self._dht is None:
            return []
        found = await self._dht.announcements()
        return [entry for data in found if (entry := read_announcement(data, self._run_now, unix_s())) is not None]

    @property
    def _run_now(self) -> Run:
        """The run under the rules in force. Only a witness knows the round; other nodes use the newest amendment."""
        mark = self._witness.chain.mark
        open_round = mark.round + 1 if self._is_witness else None
        return self._run.under(in_force_now(mark.rules, self._documents.held, open_round))

    def _newest(self) -> tuple[Rules, int]:
        mark = self._witness.chain.mark
        return newest_of(mark.rules, self._documents.held), next_term(self._run, mark.voter_set.term)

    def _log(self, text: str) -> None:
        self._sink(events.Note(text=text))
