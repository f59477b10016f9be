"""The node process: network and ledger, no data. `tapestry join` and `swarm.join` start it as `python -m swarm.node`.

    daemon up -> charter fetched, verified, pinned -> DHT joined -> state verified -> rounds until told to stop

Everything that happens is an event: one JSON line each on stdout and in STATE/events.jsonl. The node stops when its
trainer goes away or on SIGTERM, and says what was saved (`stopping.py`).

A node without a trainer is an auxiliary peer. `tapestry bootstrap` runs one in its own process.
"""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any

import uvloop
from multiaddr import Multiaddr

from swarm import events
from swarm.chain.run import Run
from swarm.charter import restart as restarts
from swarm.charter.documents import read_document
from swarm.charter.passport import Passport, SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import process_began_s, process_s, unix_s
from swarm.compat.charters import min_release
from swarm.corpora.uploading import HOSTED_NAME, HostedCorpora
from swarm.errors import CharterError, ProtocolError
from swarm.governance.board import BOARD_NAME
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.audited import AuditedTransport, Throttle
from swarm.net.calls import Caller
from swarm.net.libp2p import LibP2PTransport
from swarm.net.nat.relayed import RelayedTransport
from swarm.net.offered import parse_announced
from swarm.node import proposals, run_files
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.announcements import rest_s
from swarm.node.discovery.charters import ask_documents, governed
from swarm.node.discovery.clocks import ClockCheck
from swarm.node.discovery.contacts import Contacts
from swarm.node.discovery.entry import enter
from swarm.node.discovery.naming import Naming
from swarm.node.discovery.network import Network, open_peer_network, report_traffic, strangers_door
from swarm.node.discovery.reachability import Reach, Reaching
from swarm.node.discovery.watched_dht import WatchedDHT
from swarm.node.engine import Engine
from swarm.node.lifecycle import session
from swarm.node.lifecycle.config import NodeConfig, require_label
from swarm.node.lifecycle.credentials import Credentials, adopt_state_zero, run_before
from swarm.node.lifecycle.full_disk import outlast_full_disk
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.node.lifecycle.startup import Startup
from swarm.node.lifecycle.state_lock import StateLock
from swarm.node.lifecycle.stopping import Stopping, leave
from swarm.node.reporting.event_log import EventLog, print_event
from swarm.node.reporting.evidence import EvidenceExchange
from swarm.node.reporting.observer_service import ObserverService, PeerStatus
from swarm.node.run_files import Hosting
from swarm.node.sinks.services import Services
from swarm.node.spot_checks.coordinator import SpotCheckCoordinator
from swarm.node.training.link import NodeEnd
from swarm.node.training.messages import Account
from swarm.node.training.reports import Reports
from swarm.node.training.shared_vectors import SharedVectors
from swarm.node.training.spending import PrivateTraining
from swarm.round import handover
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.storage.store import DiskStore
from swarm.storage.tokens import TOKENS_NAME, TokensOnRecord


class Node:
    """The parts of one node process, in the order in which they come up."""

    def __init__(
        self, config: NodeConfig, tell: Callable[[float, events.AnyEvent], None], hosting: Hosting | None = None
    ) -> None:
        """`tell` gets every event with its time. `hosting` is for a bootstrap node."""
        self._hosting = hosting
        self._config = config
        self._state = Path(config.state)
        self._stack = contextlib.AsyncExitStack()
        self._joins = [parse_join_address(text) for text in config.join]
        self._announce = parse_announced(config.announce)
        self._stack.enter_context(StateLock(self._state, config.lock_fd))
        self._log = EventLog(self._state, tell)
        self._startup = Startup(config.began_s or process_began_s(), process_s)
        self._ledger = self._stack.enter_context(Ledger(self._state / LEDGER_NAME, unix_s))
        self._identity_path = Path(config.identity or self._state / IDENTITY_NAME)
        self._identity = (Identity.load if config.identity else Identity.load_or_make)(self._identity_path)
        self._book = AddressBook(self._state / "addresses", self._identity.peer_id, self._say)
        self._entries: list[Multiaddr] = []
        """Addresses to join through that answered."""
        self._clocks = ClockCheck(unix_s, self._sink)
        self._run_at_start: Run | None = None
        """The run under the amendments and revocations that were known at the start."""
        self._portrait: PeerStatus | None = None
        """This peer's published figures, once there is a run."""
        self._services = Services(config, self._ledger, self._say)
        self._private = None if config.dp is None else PrivateTraining(config.dp, self._state, self._sink)
        self._reports = Reports(self._sink, self._ledger, self._startup, self._private, is_gateway=config.is_gateway)
        self._keeping: list[asyncio.Task[None]] = []
        self.stopping = Stopping(self._state, self._sink)

    async def run(self) -> None:
        """Runs the node from start to end. Raises TapestryError for a problem that a person must mend."""
        if self._config.sandbox:
            self._say(self._config.sandbox)
        async with self._stack:
            opening = open_peer_network(self._identity_path, self._config, self._book.port, self._say)
            network = await self.stopping.unless_asked(self._stack.enter_async_context(opening))
            if network is None:
                return
            watching = asyncio.create_task(network.daemon.watch())
            self._stack.callback(watching.cancel)
            with self._clocks.blamed():
                ready = await self.stopping.unless_asked(self._come_up(network), watching)
            if ready is None:
                self._sink(events.NodeStopped(round=0, saved="nothing new: this peer had not taken part yet"))
                return
            engine, link = ready
            if self._hosting is not None and self._hosting.opened is not None:
                serving = self._hosting.opened(engine, await network.transport.addresses(), network.outside)
                self._keeping.append(asyncio.create_task(serving))
                self._stack.callback(self._keeping[-1].cancel)
            await self.stopping.after(self._rounds(engine, link), engine, link, watching, self._keeping)

    async def _come_up(self, network: Network) -> tuple[Engine, NodeEnd | None]:
        """Goes from a running daemon to a verified state."""
        await self._reach_swarm(network.transport)
        self._startup.reached()
        credentials = Credentials(self._config, self._state, self._identity, self._say)
        door = strangers_door(network.transport, self._ledger)
        # Before the papers: a wrong clock may be why they are refused.
        await self._clocks.check(Caller(door), [peer_of(address) for address in self._entries])
        charter_bytes, charter = await credentials.charter(door, self._entries)
        require_label(self._config.policy, charter)
        run = Run(charter)
        documents = await ask_documents(Caller(door), self._entries, self._say)
        self._run_at_start = await governed(run, documents, DiskStore(self._state))
        self._config = run_files.with_corpus_policy(self._config, self._run_at_start.charter)
        self._config = session.placed(self._config, charter, self._sink)
        run_files.reset_model_offers(self._config, charter)
        credentials.config = self._config  # the charter may have added the data that this peer trains on
        passport = credentials.passport(self._run_at_start, outlasts_run=self._hosting is not None)
        config, link = self._config, None
        if config.has_trainer:
            shared = SharedVectors.lay_out(
                config.shared_fd, run.fragments, config.placement, config.file_fd, self._state
            )
            private = None if self._private is None else self._private.link_settings(charter)
            link = await NodeEnd.open(
                config.control_fd, shared, charter_bytes.decode(), charter.model.schema_digest, self._reports, private
            )
        path, parameters = str(self._state / "charter.toml"), charter.model.parameters
        self._sink(events.CharterReady(path=path, run_id=run.id, parameters=parameters, trust=credentials.trust))
        store = session.open_store(self._config, None if link is None else link.shared.bases)
        engine = await self._engine(network, run, passport, charter_bytes, store)
        self._reports.engine = engine
        return engine, link

    async def _reach_swarm(self, transport: LibP2PTransport) -> None:
        transport.tunnels.warn = lambda text: self._sink(events.Note(text=text, is_warning=True))
        if self._hosting is not None:  # all peers must be able to dial it
            transport.tunnels.stay_direct()
        before = run_before(self._state)
        if before is not None:
            self._book.open(before)
        self._entries, told = await enter(transport, self._joins, self._book.ways())
        if told:
            is_warning = not self._entries and bool(transport.obstacle(self._joins))
            self._sink(events.Note(text=told, is_warning=is_warning, holds_up="" if self._entries else "peer"))

    async def _engine(
        self, network: Network, run: Run, passport: SignedPassport, charter_bytes: bytes, store: DiskStore
    ) -> Engine:
        transport = network.transport
        await adopt_state_zero(self._config, run, store, self._say)
        seeds = [peer_of(address) for address in self._entries]

        def run_now() -> Run:
            engine = self._reports.engine
            return (self._run_at_start if engine is None else engine.run_now) or run

        reaching = Reaching(
            transport,
            self._sink,
            self._announce,
            router_port=network.router_port,
            is_entry=self._hosting is not None,
            rest_s=rest_s(run),
        )
        reach = await reaching.ask(seeds)
        dht = await network.join_dht(run_now, seeds, is_dialable=reach.is_dialable)
        self._book.use_port(self._book.port or transport.port.number)  # a router may still forward the first one
        payload = passport.payload
        budget = None if self._private is None else self._private.budget(run.charter)
        gate = session.make_gate(self._config, run, payload.region, self._ledger, budget)
        self._reports.attach_gate(gate)
        if self._config.has_trainer:
            session.begin(self._config, self._ledger, store, payload.member, self._sink)
        self._services.open(gate, run, self._identity.peer_id, payload.region)
        self._stack.push_async_callback(self._services.close)
        door = AuditedTransport(transport, self._ledger, gate.protocol_permit, min_release(run.charter))
        caller = Caller(door, lambda: wire.Hello(run.id, engine.passport.encoded()))
        relayed = RelayedTransport(transport, caller, self._identity, run.id)
        relayed.lost = reaching.doubt
        self._stack.push_async_callback(relayed.close)
        self._portrait = PeerStatus(run, self._identity)
        observer_service = ObserverService(
            run=run,
            gate=gate,
            head=lambda: 0 if engine.ctx is None else engine.head.round,
            load_record=store.load_record,
            portrait=self._portrait,
            wall_clock=unix_s,
        )
        engine = Engine(
            run=run,
            identity=self._identity,
            passport=passport,
            charter_bytes=charter_bytes,
            transport=relayed,
            dht=WatchedDHT(
                dht, self._identity.peer_id, unix_s, self._say, lambda found: self._book.learn(found, run, unix_s())
            ),
            ledger=self._ledger,
            gate=gate,
            store=store,
            sink=self._sink,
            wall_clock=unix_s,
            downloads=self._state / "download",
            evidence=EvidenceExchange(
                run_id=run.id,
                identity=self._identity,
                ledger=self._ledger,
                folder=self._state,
                sink=self._sink,
                wall_clock=unix_s,
            ),
            observer_service=observer_service,
            throttle=Throttle(self._config.upload_bps) if self._config.upload_bps else None,
            is_part_time=self._config.is_part_time,
            ends=relayed,
            history=session.history(self._config, run_now(), store, self._sink),
        )
        has_model_files = False
        if self._hosting is not None:
            store.keeps_zero = engine.membership.outlasts_run = True
            has_model_files = self._hosting.keep_tokenizer(run_now().charter, self._state)
            for corpus in self._hosting.corpora:
                engine.corpus_server.offer(corpus)
        self._sink(
            events.NodeStarted(
                peer=self._identity.peer_id,
                run_id=run.id,
                region=payload.region,
                member=payload.member,
                address=reach.shown_address,
                min_contributors=run.charter.reduce.least_members,
                electors=len(run.charter.genesis.peers),
                witnesses=len(run.charter.genesis.witnesses),
                admission=run.charter.admission.kind,
                is_auxiliary=not self._config.has_trainer,
            )
        )
        relayed.announced = engine.announced
        engine.set_reach(reach)
        contacts = Contacts(
            transport=transport, dht=dht, engine=engine, book=self._book, joins=self._joins, sink=self._sink
        )
        relayed.dial = contacts.dial
        engine.naming = Naming(run, self._identity, payload.jurisdiction, self._state, unix_s(), self._say)
        self._keeping.append(asyncio.create_task(engine.naming.keep(engine.caller, lambda: engine.ctx)))
        self._stack.callback(self._keeping[-1].cancel)
        await engine.start(seeds, contacts.enter_anew)
        self._hand_restart(engine)
        self._stack.push_async_callback(leave, engine, self._sink)
        relayed.park_at(reach.relays, reach.host)
        asking = self._clocks.keep_checking(Caller(strangers_door(transport, self._ledger)), contacts.everybody)

        def stand(reach: Reach) -> None:
            engine.set_reach(reach)
            relayed.park_at(reach.relays, reach.host)

        standing = reaching.keep(contacts.dialable, stand, contacts.undialable)
        works: list[Coroutine[Any, Any, None]] = [contacts.keep_connected(), contacts.keep_entered(), asking, standing]
        works.append(report_traffic(network, run.charter.training.round_seconds, self._sink))
        works.append(contacts.keep_passing_on())
        if payload.member != OPEN_MEMBER:
            works.append(proposals.keep_sharing(engine, proposals.open_board(engine, self._state / BOARD_NAME)))
        if not has_model_files:
            works += run_files.make_tasks(
                self._config, engine, seeds, self._sink, partial(self._relabel, gate, store, payload)
            )
        if not self._config.has_trainer and payload.member != OPEN_MEMBER:
            engine.hosted = HostedCorpora(
                self._state / HOSTED_NAME, engine.corpus_server, lambda: run_now().rules, self._say
            )
            works.append(engine.hosted.keep())
            assert engine.ctx is not None, "it has started"
            works.append(SpotCheckCoordinator(engine.ctx, engine.corpus_server, SystemRandom()).run())
        if self._hosting is not None and self._hosting.watch is not None:
            works.append(self._hosting.watch(engine))
        for work in works:
            self._keeping.append(asyncio.create_task(work))
            self._stack.callback(self._keeping[-1].cancel)
        return engine

    def _relabel(self, gate: Gate, store: DiskStore, passport: Passport, config: NodeConfig) -> None:
        """Puts other corpora of the run on record as this peer's data, before it trains on them."""
        session.begin(config, self._ledger, store, passport.member, self._sink)
        gate.set_policy(session.policy_of(config))

    def _hand_restart(self, engine: Engine) -> None:
        """Takes the founders' restart this peer was started with. Raises CharterError if it is not good."""
        if self._config.restart is None:
            return
        data = read_document(Path(self._config.restart), restarts.MAX_RESTART_BYTES, CharterError)
        try:
            engine.restart((data,))
        except ProtocolError as error:
            raise CharterError(f"{self._config.restart}: {error}") from None

    async def _rounds(self, engine: Engine, link: NodeEnd | None) -> None:
        assert engine.ctx is not None, "it has started"
        if self._hosting is not None and handover.is_over(engine.ctx):
            self._say(f"the run has finished with round {engine.head.round}: this node gives its model until Ctrl+C")
            await engine.wait_for_restart()
        if link is not None and not handover.is_over(engine.ctx):
            charter = engine.run_info.genesis.charter
            link.tokens_at = TokensOnRecord(charter, engine.load_record, self._state / TOKENS_NAME).at
            link.account = lambda: Account() if engine.training is None else engine.training.account()
            await link.hello
        await engine.catch_up()
        if self._private is not None:
            await self._private.recover_from_records(engine.load_record, engine.head.round, self._identity.peer_id)
        await engine.run(link, self._config.max_rounds)
        if (
            self._hosting is not None
            and self._hosting.stays
            and (ended := handover.run_ended_event(engine.ctx)) is not None
        ):
            engine.checkpoints.keep_state(engine.head)
            self._sink(ended)
            await self._rounds(engine, link)

    def _sink(self, event: events.AnyEvent) -> None:
        self._log(event)
        if self._portrait is not None:
            self._portrait.see(unix_s(), event)
        self._services.see(event)
        counted = self._startup.see(event)
        if counted is not None:
            self._log(counted)

    def _say(self, text: str) -> None:
        self._sink(events.Note(text=text))


def run_node(config: NodeConfig) -> None:
    """Runs a node for the program that has started this process."""

    async def life(config: NodeConfig, on_stop: Callable[[], None] = lambda: None) -> None:
        node = Node(config, print_event)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, lambda: (on_stop(), node.stopping.ask()))
        await node.run()

    if config.has_trainer:
        uvloop.run(life(config))
    else:
        outlast_full_disk(config, life, lambda event: print_event(unix_s(), event))
