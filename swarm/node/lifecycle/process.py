"""The node process, which has a peer's key, ledger and network connections, but none of its training data.

`tapestry join` and `swarm.join` start it as `python -m swarm.node`. A node without a trainer is an auxiliary peer, and
`tapestry bootstrap` runs one inside its own process. A node goes through these stages:

    start the daemon -> fetch, verify and pin the charter -> join the DHT -> get a verified state -> run rounds

To *pin* the charter is to save it in the state folder, so that later starts accept no other. The *seeds* are the peers
that answered the first dials.

Everything that happens becomes an event, which is written as a JSON line to stdout and to `STATE/events.jsonl`. The
node stops on SIGTERM or when its trainer goes away, and then reports what it has saved (`stopping.py`).
"""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any

from msgspec.structs import replace
from multiaddr import Multiaddr

from swarm import events
from swarm.chain.run import Run
from swarm.charter import restart as restarts
from swarm.charter.documents import read_document
from swarm.charter.passport import Passport, SignedPassport
from swarm.charter.plugins import check_plugins
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import process_began_s, process_s, unix_s
from swarm.compat.charters import min_release
from swarm.corpora.uploading import HOSTED_NAME, HostedCorpora
from swarm.errors import CharterError, ProtocolError
from swarm.governance.board import BOARD_NAME, Board
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of, port_of
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.daemon import has_daemon
from swarm.net.nat.relayed import RelayedTransport
from swarm.net.offered import parse_announced
from swarm.net.tasks import first_of
from swarm.net.throttle import Throttle
from swarm.net.transport import DHT
from swarm.node import proposals, proposed_states, run_files, upgrade_advice
from swarm.node.admissions import Admissions
from swarm.node.discovery.address_book import ADDRESSES_NAME, AddressBook
from swarm.node.discovery.announcements import idle_period_s
from swarm.node.discovery.charters import apply_documents, ask_documents
from swarm.node.discovery.clocks import ClockCheck
from swarm.node.discovery.contacts import Contacts
from swarm.node.discovery.entry import enter, group_by_peer
from swarm.node.discovery.naming import Naming
from swarm.node.discovery.network import Network, open_peer_network, report_traffic, request_only_transport
from swarm.node.discovery.node_transport import NodeTransport
from swarm.node.discovery.reachability import Reach, ReachabilityCheck
from swarm.node.discovery.server_book import ServerBook
from swarm.node.discovery.server_watch import ServerWatch
from swarm.node.discovery.watched_dht import WatchedDHT
from swarm.node.engine import Engine
from swarm.node.finish_notices import FinishNotices
from swarm.node.finish_watch import FinishWatch
from swarm.node.lifecycle import session
from swarm.node.lifecycle.config import NodeConfig, require_label
from swarm.node.lifecycle.credentials import Credentials, import_initial_weights, read_stored_run
from swarm.node.lifecycle.full_disk import outlast_full_disk
from swarm.node.lifecycle.hosting import Hosting
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.node.lifecycle.startup import Startup
from swarm.node.lifecycle.state_lock import StateLock
from swarm.node.lifecycle.stopping import Stopping, leave
from swarm.node.lifecycle.withdrawals import WithdrawalGuard
from swarm.node.model_downloads import reset_model_offers
from swarm.node.replay import with_replay
from swarm.node.reporting.event_log import EventLog, print_event
from swarm.node.reporting.ledger_exchange import EvidenceExchange
from swarm.node.reporting.observer_service import ObserverService, PeerStatus
from swarm.node.reporting.progress import ProgressReporter
from swarm.node.reporting.score_release import ScoreRelease
from swarm.node.reporting.score_sharing import ScoreSharing
from swarm.node.resting import FIRST_RELEASE_TO_TELL
from swarm.node.retraining import wait_for_retraining
from swarm.node.sinks.services import Services
from swarm.node.spot_checks.coordinator import SpotCheckCoordinator
from swarm.node.training.link import NodeEnd
from swarm.node.training.messages import Account, Restore
from swarm.node.training.own_scores import OwnScores
from swarm.node.training.reports import Reports
from swarm.node.training.shared_vectors import SharedVectors
from swarm.node.training.spending import PrivateTraining
from swarm.platform.loop import run_loop
from swarm.round.timing import handover
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.withdrawn import count_withdrawals
from swarm.storage.memory_checkpoint import CheckpointMemory
from swarm.storage.passport_log import PassportLog
from swarm.storage.save_requests import serve_save_requests
from swarm.storage.store import DiskStore
from swarm.storage.tokens import TOKENS_NAME, TokensOnRecord
from swarm.versioning.serialization import is_newer


class Node:
    """One node process, which builds an `Engine` on the real network and disk, and runs it until it is stopped."""

    def __init__(
        self, config: NodeConfig, on_event: Callable[[float, events.AnyEvent], None], hosting: Hosting | None = None
    ) -> None:
        """Lock the state folder, and open the event log, the ledger and the key in it.

        Args:
            on_event: Receives every event, with its Unix time.
            hosting: The additional duties of a bootstrap node, or None for any other peer.
        """
        self._hosting = hosting
        self._config = config
        self._state = Path(config.state)
        self._stack = contextlib.AsyncExitStack()
        self._server_book = ServerBook(self._state)
        self._join_addresses = [parse_join_address(text) for text in self._server_book.to_dial(config.join)]
        self._announced_hosts = parse_announced(config.announce)

        # The lock comes first, so that nothing touches a folder which another peer is using.
        self._stack.enter_context(StateLock(self._state, config.lock_fd))
        self._checkpoint_memory = CheckpointMemory(self._state, config.shared_fd) if config.has_trainer else None
        self._log = EventLog(self._state, on_event)
        self._startup = Startup(config.began_s or process_began_s(), process_s)
        self._ledger = self._stack.enter_context(Ledger(self._state / LEDGER_NAME, unix_s))
        if config.identity:
            self._identity_path = Path(config.identity)
            self._identity = Identity.load(self._identity_path)
        else:
            self._identity_path = self._state / IDENTITY_NAME
            self._identity = Identity.load_or_make(self._identity_path)

        self._address_book = AddressBook(self._state / ADDRESSES_NAME, self._identity.peer_id, self._note)
        self._entry_addresses: list[Multiaddr] = []
        """The addresses that answered when this node first dialled the swarm."""
        self._clock_check = ClockCheck(unix_s, self._sink)
        self._run_at_start: Run | None = None
        """The run under the amendments and revocations that were known at the start."""
        self._status: PeerStatus | None = None
        """This peer's published figures, once the run is known."""
        self._board: Board | None = None
        """The open proposals, once the engine has started. A volunteer sees none."""
        self._scores = OwnScores(config, self._sink)
        # The loss on the run's shared text is the same for all members, and is in the records already.
        self._score_release = None if config.corpora_bytes else ScoreRelease(config, self._sink)
        self._withdrawals = WithdrawalGuard(config, lambda: self._current_run().rules)
        self._services = Services(config, self._ledger, self._note)
        # `dp` holds the settings for differential privacy, if this peer trains with it.
        self._private = None if config.dp is None else PrivateTraining(config.dp, self._state, self._sink)
        self._reports = Reports(
            self._sink, self._ledger, self._startup, self._private, is_gateway=config.is_gateway, scores=self._scores
        )
        self._tasks: list[asyncio.Task[None]] = []
        """The tasks that run beside the rounds. The node stops as soon as one of them ends."""
        self.stopping = Stopping(self._state, self._sink)

    async def run(self) -> None:
        """Run the node from start to end.

        Raises:
            TapestryError: There is a problem that a person has to fix.
        """
        if self._config.sandbox:
            self._note(self._config.sandbox)

        async with self._stack:
            self._withdrawals.check_unread_text()
            opening = open_peer_network(self._identity_path, self._config, self._address_book.port, self._note)
            network = await self.stopping.unless_stopped(self._stack.enter_async_context(opening))
            if network is None:
                return
            daemon_watch = asyncio.create_task(network.watch())
            self._stack.callback(daemon_watch.cancel)

            with self._clock_check.explain_errors():
                started = await self.stopping.unless_stopped(self._start(network), daemon_watch)
            if started is None:
                self._sink(events.NodeStopped(round=0, saved="nothing new: this peer had not taken part yet"))
                return
            engine, link = started

            if self._hosting is not None and self._hosting.opened is not None:
                addresses = await network.transport.addresses()
                self._spawn(self._hosting.opened(engine, addresses, network.outside))
            assert engine.ctx is not None, "the engine has started"
            servers = list(group_by_peer(self._join_addresses))
            engine.rest.servers = [
                peer for peer in servers if not is_newer(FIRST_RELEASE_TO_TELL, engine.release_of(peer))
            ]
            finish_watch = FinishWatch(engine.ctx, servers, FinishNotices(self._state))
            self._spawn(finish_watch.keep_telling())
            taking_part = self._take_part(engine, link, finish_watch)
            await self.stopping.run_then_stop(taking_part, engine, link, daemon_watch, self._tasks)

    # --- starting -----------------------------------------------------------------------------------------------------

    async def _start(self, network: Network) -> tuple[Engine, NodeEnd | None]:
        """Get from a running daemon to an engine with a verified state. Also return the link to the trainer, if any."""
        await self._reach_swarm(network.transport)
        self._startup.reached()

        credentials = Credentials(self._config, self._state, self._identity, self._note)
        transport = request_only_transport(network.transport, self._ledger)
        # The clock is checked first, because a wrong one may be the reason why the credentials are refused.
        await self._clock_check.check(Caller(transport), self._seeds)
        charter_bytes, charter = await credentials.charter(transport, self._entry_addresses)
        require_label(self._config.policy, charter)
        check_plugins(charter)
        run = Run(charter)
        documents = await ask_documents(Caller(transport), self._entry_addresses, self._note)
        self._run_at_start = await apply_documents(run, documents, DiskStore(self._state))

        # Some settings depend on the charter. It may even supply the data, which the passport check must then see.
        self._config = run_files.with_corpus_policy(self._config, self._run_at_start.charter)
        self._config = with_replay(self._config, self._run_at_start.charter)
        self._scores.follow_corpora(self._config)
        self._config = session.with_placement(self._config, charter, self._sink)
        reset_model_offers(self._config, charter)
        credentials.config = self._config
        passport = credentials.passport(self._run_at_start, outlasts_run=self._hosting is not None)

        link = None
        if self._config.has_trainer:
            link = await self._open_trainer_link(run, charter_bytes)
        charter_path = str(self._state / "charter.toml")
        parameters = charter.model.parameters
        self._sink(
            events.CharterReady(path=charter_path, run_id=run.id, parameters=parameters, trust=credentials.trust)
        )

        store = session.open_store(self._config, None if link is None else link.shared.bases)
        engine = await self._start_engine(network, run, passport, charter_bytes, store)
        self._reports.engine = engine
        return engine, link

    async def _reach_swarm(self, transport: NodeTransport) -> None:
        """Make the first connections, at the addresses that the user gave and those that the folder remembers."""
        transport.tunnels.warn = lambda text: self._sink(events.Note(text=text, is_warning=True))
        if self._hosting is not None:
            # All peers must be able to dial a bootstrap node, so it must not retreat behind a proxy.
            transport.tunnels.stay_direct()

        earlier_run = read_stored_run(self._state)
        if earlier_run is not None:
            self._address_book.open(earlier_run)
        self._entry_addresses, message = await enter(
            transport, self._join_addresses, self._address_book.addresses_by_peer()
        )

        if message:
            is_cut_off = not self._entry_addresses
            is_warning = is_cut_off and bool(transport.obstacle(self._join_addresses))
            self._sink(events.Note(text=message, is_warning=is_warning, holds_up="peer" if is_cut_off else ""))

    @property
    def _seeds(self) -> list[PeerId]:
        return [peer_of(address) for address in self._entry_addresses]

    def _current_run(self) -> Run:
        """Return the run under the newest rules that are known."""
        if self._reports.engine is not None:
            return self._reports.engine.run_now
        assert self._run_at_start is not None, "the charter has been fetched"
        return self._run_at_start

    async def _open_trainer_link(self, run: Run, charter_bytes: bytes) -> NodeEnd:
        config = self._config
        if self._checkpoint_memory is not None and config.kept_checkpoint is not None:
            await asyncio.to_thread(self._checkpoint_memory.read, run, config.kept_checkpoint)
        shared = SharedVectors.lay_out(config.shared_fd, run.fragments, config.placement, config.file_fd, self._state)
        private = None if self._private is None else self._private.link_settings(run.charter)
        return await NodeEnd.open(
            config.control_fd,
            shared,
            charter_bytes.decode(),
            run.charter.model.schema_digest,
            self._reports,
            private,
            declares_optimizer=run.charter.has_declared_optimizer,
        )

    async def _start_engine(
        self, network: Network, run: Run, passport: SignedPassport, charter_bytes: bytes, store: DiskStore
    ) -> Engine:
        """Join the DHT, build the engine, catch up with the swarm, and start the tasks that run beside the rounds."""
        transport = network.transport
        payload = passport.payload
        await import_initial_weights(self._config, run, store, self._note)
        seeds = self._seeds

        # Whether this peer can be dialled determines how it joins the DHT.
        reachability = self._make_reachability_check(network, run)
        reach = await reachability.ask(seeds)
        dht = await network.join_dht(self._current_run, seeds, is_dialable=reach.is_dialable)
        if not self._address_book.port:
            # Only the first port is remembered, because a router may still be forwarding it.
            self._address_book.use_port(port_of(await transport.addresses()))

        gate = self._open_gate(run, payload, store)
        # Peers behind NAT reach each other through relays. This transport and the engine need each other, so the
        # engine's parts are plugged in below, and the lambda runs only after that.
        audited = AuditedTransport(transport, self._ledger, gate.protocol_permit)
        audited.follow_min_release(lambda: min_release(self._current_run().charter))
        relay_caller = Caller(audited, lambda: wire.Hello(run.id, engine.passport.encoded()))
        relayed = RelayedTransport(transport, relay_caller, self._identity, run.id)
        relayed.lost = reachability.doubt
        self._stack.push_async_callback(relayed.close)

        engine = self._make_engine(run, passport, charter_bytes, store, gate, relayed, dht)
        engine.server.priorities = transport.priorities
        has_model_files = False
        if self._hosting is not None:
            has_model_files = self._set_up_hosting(self._hosting, engine, store)
        self._report_started(run, payload, reach)

        relayed.announced = engine.announced
        engine.set_reach(reach)
        contacts = Contacts(
            transport=transport,
            dht=dht,
            engine=engine,
            book=self._address_book,
            joins=self._join_addresses,
            sink=self._sink,
        )
        relayed.dial = contacts.dial
        engine.server_statement = self._server_book.signed_by
        engine.naming = Naming(run, self._identity, payload.jurisdiction, self._state, unix_s(), self._note)
        self._spawn(engine.naming.keep(engine.caller, lambda: engine.ctx))

        self._stack.push_async_callback(engine.save_download)
        if payload.member != OPEN_MEMBER:
            proposed_states.pin_stored(store, self._state / BOARD_NAME)
        await engine.start(seeds, contacts.reconnect)
        self._apply_restart_file(engine)
        self._stack.push_async_callback(leave, engine, self._sink)
        relayed.park_at(reach.relays, reach.host)

        self._spawn_network_tasks(network, engine, contacts, reachability, relayed)
        self._spawn_service_tasks(engine, payload, gate, store, has_model_files=has_model_files)
        return engine

    def _spawn_network_tasks(
        self,
        network: Network,
        engine: Engine,
        contacts: Contacts,
        reachability: ReachabilityCheck,
        relayed: RelayedTransport,
    ) -> None:
        """Start the tasks that keep this peer connected, and that watch its clock, its port and its traffic."""

        def on_reach_changed(new_reach: Reach) -> None:
            engine.set_reach(new_reach)
            relayed.park_at(new_reach.relays, new_reach.host)

        clock_caller = Caller(request_only_transport(network.transport, self._ledger))
        self._spawn(contacts.keep_connected())
        self._spawn(contacts.keep_entered())
        self._spawn(self._clock_check.keep_checking(clock_caller, contacts.everybody))
        self._spawn(reachability.keep(contacts.dialable, on_reach_changed, contacts.undialable))
        self._spawn(report_traffic(network, engine.run_info.charter.training.round_seconds, self._sink))
        self._spawn(contacts.keep_passing_on())
        if self._config.join:
            server_watch = ServerWatch(
                engine=engine,
                book=self._server_book,
                typed=self._config.join,
                answered_at_start=self._seeds,
                connected=network.transport.connected,
                on_addresses=contacts.set_joins,
                sink=self._sink,
            )
            self._spawn(server_watch.run())

    def _spawn_service_tasks(
        self, engine: Engine, passport: Passport, gate: Gate, store: DiskStore, *, has_model_files: bool
    ) -> None:
        """Start the tasks that depend on this peer's role: proposals, downloads, and a server's duties."""
        coroutines: list[Coroutine[Any, Any, None]] = []
        admissions = Admissions(engine, self._state, unix_s, self._sink)
        if passport.member == OPEN_MEMBER:
            coroutines.append(self._serve_once_admitted(engine, admissions, store))
        else:
            coroutines += self._make_member_tasks(engine, admissions, store)
        if session.may_defer_writes(self._config):
            coroutines.append(serve_save_requests(self._state, lambda: engine.checkpoints.ensure_saved(engine.head)))
        if self._withdrawals.is_text_unread:
            coroutines.append(self._withdrawals.end_on_withdrawal())
        if not has_model_files:
            relabel = partial(self._relabel, gate, store, passport)
            coroutines += run_files.make_tasks(self._config, engine, self._seeds, self._sink, relabel)
        if self._hosting is not None and self._hosting.watch is not None:
            coroutines.append(self._hosting.watch(engine))
        for coroutine in coroutines:
            self._spawn(coroutine)

    def _make_member_tasks(
        self, engine: Engine, admissions: Admissions, store: DiskStore
    ) -> list[Coroutine[Any, Any, None]]:
        """Return the tasks of a peer that a member has admitted."""
        board = proposals.open_board(engine, self._state / BOARD_NAME)
        self._board = board
        assert engine.ctx is not None, "the engine has started"
        engine.score_sharing = ScoreSharing(engine.ctx, engine.load_record, self._state, self._score_release)
        coroutines: list[Coroutine[Any, Any, None]] = [
            proposals.keep_sharing(engine, board, self._state),
            proposed_states.keep_pinned(engine.ctx, board, partial(session.free_disk_bytes, store)),
            upgrade_advice.keep_advising(engine.ctx, self._state, engine.release_of),
            admissions.keep_delivering(),
            engine.score_sharing.keep_sharing(),
        ]
        if not self._config.has_trainer:
            coroutines += self._make_server_tasks(engine)
        return coroutines

    async def _serve_once_admitted(self, engine: Engine, admissions: Admissions, store: DiskStore) -> None:
        """Wait until a member admits this volunteer, and then run the tasks of an admitted peer."""
        await admissions.became_admitted.wait()
        await first_of(*self._make_member_tasks(engine, admissions, store))

    def _make_reachability_check(self, network: Network, run: Run) -> ReachabilityCheck:
        return ReachabilityCheck(
            network.transport,
            self._sink,
            self._announced_hosts,
            router_port=network.router_port,
            is_entry=self._hosting is not None,
            idle_period_s=idle_period_s(run),
        )

    def _open_gate(self, run: Run, passport: Passport, store: DiskStore) -> Gate:
        """Create the policy gate, record the data that this session trains on, and start the permitted metrics."""
        budget = None if self._private is None else self._private.budget(run.charter)
        gate = session.make_gate(self._config, run, passport.region, self._ledger, budget)
        self._reports.attach_gate(gate)
        self._withdrawals.note_in_ledger(self._ledger)
        if self._config.has_trainer:
            session.begin(self._config, self._ledger, store, passport.member, self._sink)
        if self._config.has_trainer and not self._config.corpora_bytes:
            self._withdrawals.begin(passport.member, self._identity.peer_id, self._sink)
            gate.follow_withdrawals(self._withdrawals.objection)

        self._services.open(gate, run, self._identity.peer_id, passport.region)
        self._stack.push_async_callback(self._services.close)
        return gate

    def _make_engine(
        self,
        run: Run,
        passport: SignedPassport,
        charter_bytes: bytes,
        store: DiskStore,
        gate: Gate,
        transport: RelayedTransport,
        dht: DHT,
    ) -> Engine:
        self._status = PeerStatus(run, self._identity)
        observer_service = ObserverService(
            run_now=self._current_run,
            gate=gate,
            head=lambda: 0 if engine.ctx is None else engine.head.round,
            load_record=store.load_record,
            status=self._status,
            wall_clock=unix_s,
            is_resting=lambda: engine.ctx is not None and engine.rest.is_undisturbed,
        )

        def remember_addresses(announcements: Sequence[bytes]) -> None:
            self._address_book.learn(announcements, run, unix_s())

        watched_dht = WatchedDHT(dht, self._identity.peer_id, unix_s, self._note, remember_addresses)
        evidence = EvidenceExchange(
            run_id=run.id,
            identity=self._identity,
            ledger=self._ledger,
            folder=self._state,
            sink=self._sink,
            wall_clock=unix_s,
        )
        engine = Engine(
            run=run,
            identity=self._identity,
            passport=passport,
            charter_bytes=charter_bytes,
            transport=transport,
            dht=watched_dht,
            ledger=self._ledger,
            gate=gate,
            store=store,
            sink=self._sink,
            wall_clock=unix_s,
            state=self._state,
            evidence=evidence,
            observer_service=observer_service,
            throttle=Throttle(self._config.upload_bps) if self._config.upload_bps else None,
            # Undialable peers can vote too, but a PC that its owner may switch off should be the last choice.
            is_part_time=self._config.is_part_time or not has_daemon(),
            ends=transport,
            history=session.make_history(self._config, self._current_run(), store, self._sink),
            best_base=session.make_best_base(self._config, run, store, self._sink),
            may_defer_writes=session.may_defer_writes(self._config),
            memory=self._checkpoint_memory,
            kept_bases=session.make_kept_bases(self._config, run, self._identity.peer_id, store, self._sink),
        )
        engine.server.on_admitted = PassportLog(self._state).keep
        return engine

    def _set_up_hosting(self, hosting: Hosting, engine: Engine, store: DiskStore) -> bool:
        """Give the engine a bootstrap node's duties, and return whether its corpora include the model's files."""
        store.keeps_initial_state = True
        engine.membership.outlasts_run = True
        has_model_files = hosting.keep_tokenizer(self._current_run().charter, self._state)
        for corpus in hosting.corpora:
            engine.corpus_server.offer(corpus)
        return has_model_files

    def _make_server_tasks(self, engine: Engine) -> list[Coroutine[Any, Any, None]]:
        """Return the tasks of a member's auxiliary peer, which hosts uploaded corpora and coordinates spot checks."""
        assert engine.ctx is not None, "the engine has started"
        engine.hosted = HostedCorpora(
            self._state / HOSTED_NAME, engine.corpus_server, lambda: self._current_run().rules, self._note
        )
        coordinator = SpotCheckCoordinator(engine.ctx, engine.corpus_server, SystemRandom())
        return [engine.hosted.keep(), coordinator.run()]

    def _report_started(self, run: Run, passport: Passport, reach: Reach) -> None:
        self._sink(
            events.NodeStarted(
                peer=self._identity.peer_id,
                run_id=run.id,
                region=passport.region,
                member=passport.member,
                address=reach.shown_address,
                min_contributors=run.charter.reduce.min_members,
                electors=len(run.charter.genesis.peers),
                witnesses=len(run.charter.genesis.witnesses),
                admission=run.charter.admission.kind,
                is_auxiliary=not self._config.has_trainer,
            )
        )

    def _apply_restart_file(self, engine: Engine) -> None:
        """Follow the founders' restart that this peer was started with, or raise `CharterError` if it is invalid."""
        if self._config.restart is None:
            return
        data = read_document(Path(self._config.restart), restarts.MAX_RESTART_BYTES, CharterError)
        try:
            engine.restart((data,))
        except ProtocolError as error:
            raise CharterError(f"{self._config.restart}: {error}") from None

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a task beside the rounds until the node ends."""
        task = asyncio.create_task(coroutine)
        self._tasks.append(task)
        self._stack.callback(task.cancel)

    # --- running ------------------------------------------------------------------------------------------------------

    async def _take_part(self, engine: Engine, link: NodeEnd | None, finish_watch: FinishWatch) -> None:
        """Run rounds until the last one, or until it turns out that the run has finished without this peer."""

        async def stop_if_missed() -> None:
            self.stopping.missed_finish = await finish_watch.wait_until_missed()

        self.stopping.missed_finish = await finish_watch.check_at_start()
        if self.stopping.missed_finish is None:
            await first_of(self._recover_and_run(engine, link), stop_if_missed())

    async def _recover_and_run(self, engine: Engine, link: NodeEnd | None) -> None:
        """Run the rounds, but first recover if the state folder turns out to be an older copy."""
        ctx = engine.ctx
        recovery = engine.restore_recovery
        assert ctx is not None and recovery is not None, "the engine has started, with a ledger"
        await recovery.check_and_recover(ctx, engine.catch_up)
        await first_of(self._run_rounds(engine, link, recovery.for_trainer), recovery.keep_watching(ctx))

    async def _run_rounds(self, engine: Engine, link: NodeEnd | None, restore: Restore | None) -> None:
        """Run rounds until the last one. An auxiliary peer may then stay, to serve the model and await a restart."""
        ctx = engine.ctx
        assert ctx is not None, "the engine has started"

        withdrawals = count_withdrawals(self._state)  # before the trainer's first step

        def account() -> Account:
            of_rounds = Account() if engine.training is None else engine.training.account()
            return replace(of_rounds, restore=restore, withdrawals=withdrawals)

        # A bootstrap node that is started in a finished run has no other purpose than to serve the model.
        serves_model = self._hosting is not None
        if self._board is not None and not (serves_model or self._config.stays):
            await wait_for_retraining(ctx, self._board, self._config.max_rounds)
        while True:
            if serves_model and handover.is_over(ctx):
                text = f"the run has finished with round {engine.head.round}: this node gives its model until Ctrl+C"
                self._sink(events.Note(text=text, holds_up="peer"))
                await engine.wait_for_restart()
                if self._hosting is None:
                    text = "the run goes on. To train in it, stop this peer, and start it with your usual `join` line"
                    self._sink(events.Note(text=text, is_warning=True))
            if link is not None and not handover.is_over(ctx):
                charter = engine.run_info.genesis.charter
                link.tokens_at = TokensOnRecord(charter, engine.load_record, self._state / TOKENS_NAME).at
                link.account = account
                await link.hello

            await engine.catch_up()
            if self._private is not None:
                await self._private.recover_from_records(engine.load_record, engine.head.round, self._identity.peer_id)
            rounds = engine.run(link, self._config.max_rounds, may_rest=self._config.may_rest)
            await first_of(rounds, ProgressReporter(engine, self._state / TOKENS_NAME).keep_reporting())

            if not self._config.stays:
                return
            run_ended = handover.run_ended_event(ctx)
            if run_ended is None:
                return
            engine.checkpoints.queue_head(engine.head)
            self._sink(run_ended)
            serves_model = True

    def _relabel(self, gate: Gate, store: DiskStore, passport: Passport, config: NodeConfig) -> None:
        """Record the run's changed corpora as this peer's data, before it trains on them."""
        session.begin(config, self._ledger, store, passport.member, self._sink)
        gate.set_policy(session.policy_of(config))
        self._scores.follow_corpora(config)

    def _sink(self, event: events.AnyEvent) -> None:
        """Log an event, and pass it to everything that derives figures from events."""
        self._scores.see(event)
        self._log(event)
        if self._score_release is not None:
            self._score_release.see(event)
        if self._status is not None:
            self._status.see(unix_s(), event)
        self._services.see(event)
        first_counted = self._startup.see(event)
        if first_counted is not None:
            self._log(first_counted)

    def _note(self, text: str) -> None:
        self._sink(events.Note(text=text))


def run_node(config: NodeConfig) -> None:
    """Run a node for the program that has started this process. An auxiliary peer also recovers from a full disk."""

    async def run_once(config: NodeConfig, on_stop: Callable[[], None] = lambda: None) -> None:
        node = Node(config, print_event)

        def stop() -> None:
            on_stop()
            node.stopping.ask()

        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop)
        await node.run()

    if config.has_trainer:
        run_loop(run_once(config))
    else:
        outlast_full_disk(config, run_once, lambda event: print_event(unix_s(), event))
