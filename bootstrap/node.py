"""Runs a plain bootstrap node: a server at a known address with the charter, the initial weights and the DHT.

"Plain" means that the node is not a peer, and takes no part in the all-reduce. Nor is it a coordinator. It sees no
update and decides nothing alone, and once two peers know each other, the run continues without it. It also relays
streams, serves corpora and records, and keeps signed hashes of the peers' ledgers as their notary. If the charter names
it as a witness, it votes too, without holding the model (`swarm.round.votes.witness`). After a restart it dials the
peers that it knew (`reconnecting.py`), and after the run's finish it tells late peers of that
(`swarm.node.finish_notices`).

The node keeps a copy of the *chain*, the sequence of the rounds' commit records, and of the run's *documents*, which
are the amendments and revocations that change its rules. A *restart* is the founders' appointment of new voters, and
its *term* is its serial number. During the *opening*, the node itself signs one to start the run (`opening.py`).

In a run made by `tapestry found`, the server is an auxiliary peer instead if its machine is large enough
(`auxiliary.py`).
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import count
from pathlib import Path

from multiaddr import Multiaddr

from bootstrap.invite_secret import SecretAdmission
from bootstrap.listening import Announce, ListeningReport, invite_addresses, sign_addresses
from bootstrap.lost_entries import describe_conflict
from bootstrap.opening import POLL_EVERY_S, Opening
from bootstrap.quorum_log import QuorumLog
from bootstrap.reconnecting import keep_reconnecting
from swarm import events
from swarm.chain.position import check_opening_is_timely
from swarm.chain.restarts import ballot_term, next_term, read_restarts
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.documents import read_document
from swarm.charter.epochs import Rules
from swarm.charter.passport import Passport
from swarm.charter.rules import OPEN_MEMBER
from swarm.charter.signing import check_not_expired, verify_charter
from swarm.clock import unix_s
from swarm.compat.charters import min_release
from swarm.corpora import frozen, model_files
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.errors import PassportError, ProtocolError, StateError
from swarm.governance.awaited import NOTHING_AWAITED, AwaitedReporter, find_absent_members, with_open_matters
from swarm.governance.board import BOARD_NAME, Board
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.nat.relay import Relay
from swarm.net.server import Server
from swarm.net.transport import NodeDHT
from swarm.node.discovery.address_book import ADDRESSES_NAME, AddressBook
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.network import Network, open_network
from swarm.node.finish_notices import FinishNotices, read_notice
from swarm.node.lifecycle.paths import BOOTSTRAP_PASSPORT_NAME
from swarm.node.lifecycle.signals import stop_in_loop
from swarm.node.reporting.ledger_exchange import EvidenceExchange
from swarm.node.reporting.observer_service import ObserverService
from swarm.round.votes.acceptor import Acceptor
from swarm.round.votes.witness import Witness
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.storage.documents import DocumentStore
from swarm.storage.passport_log import PassportLog
from swarm.storage.resume import initial_outer_state, initial_state_leaves, read_initial_weights
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import StoredChain, load_restarts
from swarm.sync.client import ChainClient
from swarm.sync.records import peer_record_source
from swarm.sync.state_server import StateServer
from swarm.sync.upload import unlimited_upload

_PASSPORT_S = 600.0
"""The lifetime of the volunteer's passport that the node signs for its own calls."""
_ASK_LIMIT_S = 5.0
_REPORT_EVERY_S = 10.0


async def adopt_records(chain: StoredChain, caller: Caller, peer: PeerId) -> None:
    """Adopt a peer's records if they lead further or form a better chain.

    The node keeps them so that it can still tell newcomers the newest round while all peers are offline.
    """
    status = await caller.try_ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)
    if status is not None and status.head_digest != chain.position.digest:
        await ChainClient(chain).switch(peer_record_source(caller, peer), status.head)


class BootstrapNode:
    """One plain bootstrap node. The constructor loads its files, and `run` serves them."""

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
        """Read and verify the node's documents.

        Args:
            charter: The charter's file. The initial weights and the node's passport, if any, are stored beside it.
            identity: The node's key file.
            state: The node's state folder.
            listen: The address to listen on.
            chosen: The addresses that others should dial instead of the machine's own.
            forward_port: Whether to ask the router to forward the port.

        Raises:
            CharterError, IdentityError, StateError, UsageError: A document cannot be used.
        """
        self._charter_bytes, signed = files.load(charter)
        self._run = Run(verify_charter(signed))
        self._identity_path = identity
        self._identity = Identity.load(identity)
        self._store = DiskStore(state)
        self._state = state
        self._listen = listen
        self._public_addresses = chosen
        self._forward_port = forward_port
        self._sink = sink

        weights_file = charter.with_suffix(".state0.safetensors")
        base_N = read_initial_weights(weights_file)
        self._initial_state = () if base_N is None else (base_N, *initial_outer_state(self._run))
        """The initial weights stay in their file, so that this node can serve a model larger than its memory."""
        self._leaves = None if base_N is None else initial_state_leaves(self._run, base_N)
        """The Merkle leaves of the initial state, or None if this node does not have it."""
        self._state_server = StateServer(self._run, self._store, unlimited_upload())

        model_folder = model_files.unpack(weights_file, self._run.charter.model.files_digest, state)
        # This node has no data, so its gate gets the strictest label, under which no update could leave.
        self._gate = Gate(region="", label=Label.PRIVATE, min_contributors=self._run.min_members)
        self._corpus_server = CorpusServer(self._gate, unlimited_upload(), self._log)
        if model_folder is not None:
            self._serve_model_files(model_folder)

        self._witness = Witness(self._run, self._identity, Acceptor(self._store), StoredChain(self._run, self._store))
        """Holds this node's chain of records, even if the node does not vote."""
        witnesses = {*self._run.charter.genesis.witnesses, *self._witness.chain.position.voter_set.witnesses}
        self._is_witness = self._identity.peer_id in witnesses
        self._opening = Opening.of(self._run, self._identity.peer_id, self._store, charter, sink)
        """Appoints the peer that begins the run, or is None if the founders have named the first peers themselves."""

        self._issued_passport = _read_passport(charter.with_name(BOOTSTRAP_PASSPORT_NAME))
        self._admission = SecretAdmission.load(charter)
        self._documents = DocumentStore(self._run.rules, self._store, sink)
        self._documents.load()
        self._has_reported_conflict = False
        check_not_expired(self._run_now.charter, unix_s())

        self._address_book = AddressBook(state / ADDRESSES_NAME, self._identity.peer_id, self._log)
        self._address_book.open(self._run_now)
        self._finish_notices = FinishNotices(state)
        self._reported_last_round = 0

        self._board = Board(self._rules_and_next_term, unix_s, self._state / BOARD_NAME)
        self._quorum_log = QuorumLog(self._log)
        self._relay = Relay()
        # These three exist once the node is listening.
        self._signed_addresses: wire.Sealed | None = None
        self._evidence: EvidenceExchange | None = None
        self._dht: NodeDHT | None = None

    def serve(self, corpus: CorpusFolder) -> None:
        """Serve a corpus to peers for as long as the charter names it."""
        self._corpus_server.offer(corpus)

    def _serve_model_files(self, model_folder: CorpusFolder) -> None:
        """Serve the model's tokenizer and other files, and an adapter's frozen weights. Both travel like a corpus."""
        self.serve(model_folder)
        model = self._run.charter.model
        if model.is_adapter:
            self.serve(frozen.folder_in(self._state, model.adapter))

    async def run(self, announce: Announce) -> None:
        """Serve until Ctrl+C, SIGTERM or a closed terminal. `announce` is called once the node is listening."""
        stopping = asyncio.Event()
        stop_in_loop(stopping.set)
        async with open_network(
            self._identity_path,
            [self._listen],
            self._log,
            outside=self._public_addresses,
            forward_port=self._forward_port,
        ) as network:
            own_addresses = await network.transport.addresses()
            offered = invite_addresses(self._identity.peer_id, own_addresses, network.outside)
            self._signed_addresses = sign_addresses(self._identity, self._run.id, offered)
            transport = await self._start_serving(network)
            if self._opening is not None:
                self._start_opening(network, transport, self._opening)

            report = ListeningReport(
                run_id=self._run.id,
                offered=offered,
                serves_state_0=self._leaves is not None,
                is_witness=self._is_witness,
            )
            announce(report)
            self._report_finish()
            reporting = asyncio.create_task(self._keep_reporting_awaited())
            network.stack.callback(reporting.cancel)
            await network.during(stopping.wait())

    async def _start_serving(self, network: Network) -> AuditedTransport:
        """Open the ledger, begin to answer requests and join the DHT. Return the transport that writes the ledger."""
        ledger = network.stack.enter_context(Ledger(self._state / LEDGER_NAME, unix_s))
        self._evidence = EvidenceExchange(
            run_id=self._run.id,
            identity=self._identity,
            ledger=ledger,
            folder=self._state,
            sink=self._sink,
            wall_clock=unix_s,
        )
        transport = AuditedTransport(network.transport, ledger, self._gate.protocol_permit)
        transport.follow_min_release(lambda: min_release(self._run_now.charter))
        server = self._build_server(transport)
        server.priorities = network.transport.priorities
        await transport.serve(server.handle)
        self._dht = await network.join_dht(lambda: self._run_now, ())

        # All peers must be able to dial a bootstrap node, so it must not retreat behind a proxy.
        network.transport.tunnels.stay_direct()
        reconnecting = keep_reconnecting(network.transport, self._dht, self._address_book, lambda: self._run_now)
        network.stack.callback(asyncio.create_task(reconnecting).cancel)
        return transport

    def _start_opening(self, network: Network, transport: AuditedTransport, opening: Opening) -> None:
        """Start the tasks that watch a run which this node has to begin. They end when the network closes."""
        watching = asyncio.create_task(opening.watch(self._announcements, partial(self._send_restart, transport)))
        network.stack.callback(watching.cancel)

        # Asking peers for their records takes a passport.
        if self._issued_passport or self._run.charter.admits_volunteers:
            following = asyncio.create_task(self._keep_records(transport, opening))
            network.stack.callback(following.cancel)

    async def _keep_reporting_awaited(self) -> None:
        """Report the members without a running peer and the open proposals, as a member's peer does."""
        reporter = AwaitedReporter(self._sink, unix_s, self._state)
        try:
            while True:
                await asyncio.sleep(_REPORT_EVERY_S)
                await self._report_awaited(reporter)
        finally:
            reporter.remove_file()

    async def _report_awaited(self, reporter: AwaitedReporter) -> None:
        position = self._witness.chain.position
        self._board.merge()
        rules = self._board.rules
        awaited = NOTHING_AWAITED
        is_over = 0 < position.rules.last_round <= position.round
        if not is_over and self._finish_notices.finish(rules) is None:
            announcements = await self._announcements()
            # A node without records knows only the first round's voters, which may have been replaced long ago.
            voter_set = position.voter_set if position.round else None
            awaited = find_absent_members(rules, announcements, voter_set=voter_set)
            self._quorum_log.update(awaited, announcements, voter_set)
        if len(rules.charter.members) > 1:
            await reporter.report(with_open_matters(awaited, self._board, position.round))

    def _build_server(self, transport: AuditedTransport) -> Server:
        observer_service = ObserverService(
            run_now=lambda: self._run_now,
            gate=self._gate,
            head=lambda: self._witness.chain.position.round,
            load_record=self._witness.chain.record,
            status=None,
            wall_clock=unix_s,
        )
        return Server(
            transport=transport,
            charter=self._run.charter,
            run_id=self._run.id,
            charter_bytes=self._charter_bytes,
            dispatch=self._answer,
            sink=self._sink,
            wall_clock=unix_s,
            observe=observer_service.answer,
            judge=lambda signed, remote: self._run_now.rules.admit(signed, remote, unix_s()),
            documents=self._documents,
            proposals=self._board,
            issue_passport=None if self._admission is None else self._admission.issue_passport,
            on_admitted=PassportLog(self._state).keep,
        )

    def _caller(self, transport: AuditedTransport) -> Caller:
        """Return a caller that shows the passport which the founder issued, or else a fresh volunteer's passport."""
        run = self._run
        passport = self._issued_passport
        if not passport:
            now_s = unix_s()
            country = run.charter.regions[0].jurisdictions[0]
            signed = passports.volunteer(self._identity, run.charter, country, now_s + _PASSPORT_S, now_s, run=run.id)
            passport = passports.encode(signed)
        return Caller(transport, wire.Hello(run.id, passport))

    async def _send_restart(self, transport: AuditedTransport, peer: PeerId, documents: tuple[bytes, ...]) -> None:
        """Send a restart to a peer. Failure is harmless, because a peer that misses it will get it again soon."""
        request = wire.PushRestarts(documents)
        await self._caller(transport).try_ask(peer, request, wire.Missing, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)

    async def _keep_records(self, transport: AuditedTransport, opening: Opening) -> None:
        """Keep asking the peers in turn for their records, unless this node is a witness and gets them from leaders."""
        chain = self._witness.chain
        for turn in count():
            await asyncio.sleep(POLL_EVERY_S)
            peers = opening.peers_with_final_records(await self._announcements())
            if not peers or self._is_witness:
                continue

            try:
                await adopt_records(chain, self._caller(transport), peers[turn % len(peers)])
            except StateError as error:
                self._log(f"{error}: this node keeps no further records until it is started again")
                return
            await self._save_carried_documents()
            if chain.position.round:
                opening.end()

    async def _save_carried_documents(self) -> None:
        """Add the documents in new records to the log, which newcomers ask for here."""
        self._documents.follow_records(self._store.load_record, self._witness.chain.position.rules)
        await self._documents.save()

    async def _answer(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        """Serve an admitted peer's request. Raises ProtocolError for one that only a full peer can answer."""
        match request:
            # Relaying, for peers that cannot be dialled.
            case wire.Park() | wire.RelayTo() | wire.ForwardTo():
                await self._relay.attend(stream, request, is_observer=passport.role == "observer")
            # A peer shows the signed hash of its ledger, which this node keeps as its notary.
            case wire.ShowHead() | wire.GetOwnHead() if self._evidence is not None:
                await self._evidence.serve(stream, request)
            # The charter names this node as the first voter, so the first peers try to join it as their leader.
            case wire.JoinRound() if self._opening is not None:
                await self._answer_first_join(stream, passport, self._opening)

            # Downloads.
            case wire.GetRecords():
                await self._state_server.give_records(stream, request)
            case wire.GetState(round=0) if self._leaves is not None:
                await self._state_server.give_vectors(stream, request, self._initial_state, self._leaves)
            case wire.GetCorpus() | wire.GetCorpusPieces():
                await self._corpus_server.answer(stream, request, self._run_now.charter.shared)
            case wire.GetState() | wire.GetResults() | wire.TellName() | wire.GetNames():
                await stream.send(wire.Missing())

            # The state of the run and its rules.
            case wire.GetStatus():
                await stream.send(self._witness.status(request, stream.remote))
            case wire.GetRestarts():
                await stream.send(wire.RestartsAre(self._witness.chain.restarts))
            case wire.GetAddresses(server):
                signed = self._signed_addresses if server == self._identity.peer_id else None
                await stream.send(wire.Missing() if signed is None else wire.AddressesAre(signed))
            case wire.TellFinish(notice):
                await stream.send(self._take_finish_notice(notice))
            case wire.GetFinish():
                await stream.send(wire.FinishIs(self._finish_notices.signed))
            case wire.PushDocuments(documents, heads):
                self._documents.take(documents, heads)
                self._report_conflict(request, passport)
                await self._documents.save()

            case _:
                await self._answer_as_witness(stream, request)

    def _report_conflict(self, push: wire.PushDocuments, sender: Passport) -> None:
        """Tell the operator once if a member's log conflicts with this node's, unless records will settle that."""
        if self._has_reported_conflict or self._witness.chain.position.round or sender.member == OPEN_MEMBER:
            return
        warning = describe_conflict(self._documents, push, self._state)
        if warning:
            self._has_reported_conflict = True
            self._sink(events.Note(text=warning, is_warning=True))

    def _take_finish_notice(self, signed: wire.Sealed) -> wire.Missing | wire.Refusal:
        """Keep a peer's notice that the run has finished, and return the answer."""
        rules, _ = self._rules_and_next_term()
        try:
            read_notice(signed, rules)
        except ProtocolError as error:
            return wire.Refusal("not_finished", str(error))
        self._finish_notices.add([signed], rules)
        self._report_finish()
        return wire.Missing()

    def _report_finish(self) -> None:
        """Tell the operator once that the run has finished, if it has."""
        rules, _ = self._rules_and_next_term()
        finish = self._finish_notices.finish(rules)
        if finish is not None and finish.round != self._reported_last_round:
            self._reported_last_round = finish.round
            self._log(
                f"the run has finished with round {finish.round}. Leave this node running until every member has the "
                "final model: it tells peers that were off, and connects them to those that have the model"
            )

    async def _answer_first_join(self, stream: AuditedStream, passport: Passport, opening: Opening) -> None:
        """Answer a join with the restart that appoints the run's first leader, who may be the sender."""
        announcements = await self._announcements()
        restarts = await opening.appoint(stream.remote, passport.member, announcements)
        peer = "an admitted peer" if self._run.charter.is_public else "a peer"
        not_yet = wire.Refusal("no_beginning", f"the run begins as soon as {peer} comes that others can dial")
        await stream.send(wire.RestartsAre(restarts) if restarts else not_yet)

    async def _answer_as_witness(self, stream: AuditedStream, request: wire.Request) -> None:
        """Take part in the vote on a round. A node that is no witness refuses to vote, and ignores mere notices."""
        match request:
            case wire.Prepare() if self._is_witness:
                await stream.send(await self._witness.prepare(request, stream.remote))
            case wire.AskEndorsement() if self._is_witness:
                await stream.send(await self._witness.endorse(request, stream.remote))
            case wire.AskVote() if self._is_witness:
                await stream.send(await self._witness.vote(request, stream.remote))
            case wire.CastQuality() | wire.NoQuality():
                if self._is_witness:
                    self._witness.hear(stream.remote, request)
            case wire.PushRecord(record):
                if self._is_witness:
                    await self._witness.learn(record)
                    await self._save_carried_documents()
            case wire.PushRestarts(documents):
                restart = read_restarts(documents, self._run)
                position = self._witness.chain.position
                check_opening_is_timely(self._run, documents[-1], position, load_restarts(self._store))
                rules, _ = self._rules_and_next_term()
                self._finish_notices.drop_before(ballot_term(self._run, restart), rules)
                # A restart can make this node a witness.
                if self._identity.peer_id in restart.witnesses:
                    self._is_witness = True
                if self._is_witness:
                    await self._witness.restart(documents)
            case _:
                raise ProtocolError(f"a bootstrap node does not answer {type(request).__name__}")

    async def _announcements(self) -> list[wire.Announcement]:
        """Return the valid announcements in the DHT."""
        if self._dht is None:
            return []
        signed_entries = await self._dht.announcements()
        run = self._run_now
        entries = [read_announcement(data, run, unix_s()) for data in signed_entries]
        return [entry for entry in entries if entry is not None]

    @property
    def _run_now(self) -> Run:
        """The run under the rules in force. Only a witness knows the round, so other nodes use the newest amendment."""
        if not self._is_witness:
            return self._run.under(self._documents.newest)
        position = self._witness.chain.position
        rules, _ = self._documents.upcoming(position.rules, position.round + 1)
        return self._run.under(rules)

    def _rules_and_next_term(self) -> tuple[Rules, int]:
        """Return the newest known rules and the next restart's term, which new proposals have to build on."""
        position = self._witness.chain.position
        rules = self._documents.newest_after(position.rules) if position.round else self._documents.newest
        return rules, next_term(self._run, position.voter_set.term)

    def _log(self, text: str) -> None:
        self._sink(events.Note(text=text))


def _read_passport(path: Path) -> bytes:
    """Return the passport that a founder has issued to this node, or b"" if there is none."""
    if not path.exists():
        return b""
    return read_document(path, passports.MAX_PASSPORT_BYTES, PassportError)
