"""The engine of a peer, which answers other peers' requests, follows the swarm's head, and takes part in rounds.

The engine connects the components, but knows nothing about processes, daemons or real trainers. The node process gives
it libp2p and a link to the trainer (`lifecycle/process.py`), whereas tests give it an in-memory network and synthetic
updates. It wraps the transport and the DHT, so that everything it sends needs a permit and is written to the ledger.

The *head* is the state after the last commit record, and a *restart* is a document with which the founders make a run
continue from a given record with new voters. A peer's *presence* is its signed announcement in the DHT, together with
its view of the others' announcements.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from swarm import events
from swarm.chain.run import Run
from swarm.charter.passport import Passport, SignedPassport
from swarm.clock import WallClock
from swarm.compat.charters import min_release
from swarm.corpora.giving import CorpusServer
from swarm.corpora.uploading import HostedCorpora
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedDHT, AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.nat import relay
from swarm.net.server import Server
from swarm.net.tasks import first_of
from swarm.net.throttle import Throttle
from swarm.net.transport import DHT, Transport
from swarm.node import lost_votes
from swarm.node.chain_sync import ChainSync, Reconnect
from swarm.node.cleanup import Cleanup
from swarm.node.discovery.announcements import MAX_IDLE_PERIOD_S
from swarm.node.discovery.naming import Naming
from swarm.node.discovery.presence import LookupTransport, Presence
from swarm.node.discovery.reachability import Reach
from swarm.node.membership import Membership
from swarm.node.reporting.ledger_exchange import EvidenceExchange
from swarm.node.reporting.observer_service import ObserverService
from swarm.node.reporting.score_sharing import ScoreSharing
from swarm.node.reporting.traffic import TrafficReporter
from swarm.node.resting import RestWatch
from swarm.node.restore_recovery import RestoreRecovery
from swarm.node.rollbacks import report_rollback, serve_rollback
from swarm.node.round_loop import RoundLoop
from swarm.node.spot_checks.trainer_side import CheckedTrainer, serve_spot_check
from swarm.node.switch_factory import choose_chain_switch
from swarm.node.trainer_rounds import TrainerRounds
from swarm.node.training.interface import Trainer
from swarm.round.context import Context
from swarm.round.local_peer import LocalPeer, OwnPassport
from swarm.round.monitoring.halting import Halting
from swarm.round.monitoring.polling import keep_polling
from swarm.round.replica import Replica
from swarm.round.service import serve_round
from swarm.round.timing import handover
from swarm.round.votes.acceptor import Acceptor
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import Ledger
from swarm.storage.best_base import BestBase
from swarm.storage.checkpoints import Checkpoints, write_limit_s
from swarm.storage.documents import DocumentStore
from swarm.storage.head import Head
from swarm.storage.history import History
from swarm.storage.kept_bases import KeptBases
from swarm.storage.memory_checkpoint import CheckpointMemory
from swarm.storage.restorer import Restorer
from swarm.storage.rulebook import Rulebook
from swarm.storage.store import Store
from swarm.storage.stored_chain import load_restarts
from swarm.sync.partial import DownloadStore
from swarm.sync.state_server import StateServer
from swarm.sync.upload import Upload


async def _never_reconnect(attempt: int) -> Sequence[PeerId]:
    return ()


class Engine:
    """One peer of a swarm. Call `start`, then `run`, and finally `leave`."""

    def __init__(
        self,
        *,
        run: Run,
        identity: Identity,
        passport: SignedPassport,
        charter_bytes: bytes,
        transport: Transport,
        dht: DHT,
        ledger: Ledger,
        gate: Gate,
        store: Store,
        sink: events.Sink,
        wall_clock: WallClock,
        addresses: Sequence[str] = (),
        is_dialable: bool = True,
        is_part_time: bool = False,
        state: Path | None = None,
        evidence: EvidenceExchange | None = None,
        observer_service: ObserverService | None = None,
        throttle: Throttle | None = None,
        ends: relay.Forwarder | None = None,
        history: History | None = None,
        kept_bases: KeptBases | None = None,
        best_base: BestBase | None = None,
        may_defer_writes: bool = False,
        memory: CheckpointMemory | None = None,
    ) -> None:
        """Assemble the peer's components. Nothing is sent before `start`.

        Args:
            is_part_time: Whether this peer runs only at certain hours, in which case others are preferred as voters.
            downloads: The folder in which unfinished downloads survive a restart. Without it, they are lost.
            evidence: Exchanges signed hashes of ledgers, and receipts for messages, with other peers. Without it, no
                other peer can vouch for this one's ledger.
            observer_service: Answers observers. Without it, nobody can watch this peer.
            throttle: Limits the rate at which this peer sends.
            state: The folder of `store`, if it has one.
            ends: Opens and answers streams for peers behind a proxy. Without it, none are forwarded.
            history: Keeps an auxiliary peer's older checkpoints. Without it, only the newest ones are kept.
            kept_bases: Keeps the bases from before this peer's data counted, for a withdrawal of that data.
            best_base: Keeps the base with the best scores.
            may_defer_writes: Whether this peer may keep rounds off its disk while it does not vote.
            memory: Holds the last checkpoint during a short stop.
        """
        self.run_info = run
        """The run as it was when this engine was created. `run_now` also reflects later amendments."""
        self._identity = identity
        self._is_part_time = is_part_time
        self._is_running = False
        self._wall_clock = wall_clock
        self._store = store
        store.kept_rounds = run.kept_rounds
        self._upload = Upload(lambda: self._transport.rates_bps[0], run)

        self.score_sharing: ScoreSharing | None = None
        """Keeps the members' scoreboard. A volunteer has none."""
        self.restore_recovery = None if evidence is None else RestoreRecovery(evidence, store)

        # The upload schedule gives priority to rounds, so it has to see their events.
        def emit(event: events.AnyEvent) -> None:
            self._upload.on_event(event)
            if self.restore_recovery is not None:
                self.restore_recovery.see(event)
            if self.score_sharing is not None:
                self.score_sharing.see(event)
            sink(event)

        self._sink = emit

        # The rules in force, and this peer's passport under them.
        self._document_store = DocumentStore(run.genesis.rules, store, emit)
        self._rulebook = Rulebook(run, self._document_store)
        own_passport = OwnPassport(passport, identity, lambda: self.run_now.rules, wall_clock)
        self.passport = own_passport
        self.membership = Membership(self._rulebook, wall_clock)
        self._gate = gate
        gate.follow_charter(lambda: self.run_now.border)

        # The network. Components get only the audited wrappers, so none of them can bypass the gate and the ledger.
        self._relay = relay.Relay(ends)
        audited_dht = AuditedDHT(dht, ledger, gate.protocol_permit)
        self._presence = Presence(
            self._rulebook, identity, own_passport, audited_dht, wall_clock, self._open_round, self._note
        )
        self._presence.mine.addresses = tuple(addresses)
        self._presence.mine.is_dialable = is_dialable
        self._presence.needs_all = self._needs_whole_dht
        lookup_transport = LookupTransport(transport, self._presence)
        self._transport = AuditedTransport(lookup_transport, ledger, gate.protocol_permit, throttle=throttle)
        self._transport.follow_min_release(lambda: min_release(self.run_now.charter))
        self.release_of = transport.reads
        """Returns the release that a peer runs, or the first release if no direct connection has shown it."""
        self.caller = Caller(self._transport, lambda: wire.Hello(run.id, own_passport.encoded()))

        # What this peer serves to others.
        self._state_server = StateServer(run, store, self._upload)
        self.corpus_server = CorpusServer(gate, self._upload, self._note)
        """Serves shards to other peers. `swarm.corpora.supply` offers it those that this peer keeps."""
        self.hosted: HostedCorpora | None = None
        """Accepts corpora that members upload, if this is a member's auxiliary peer."""
        self.naming: Naming | None = None
        """Keeps peers' display names for the public page. Without it, this peer keeps none."""
        self.server_statement: Callable[[PeerId], wire.Sealed | None] = lambda server: None
        """Returns the addresses that a server has signed, if this peer knows them."""
        self.own_statement: wire.Sealed | None = None
        """This node's own signed addresses, if it is a server."""
        self.checked_trainer: CheckedTrainer | None = None
        """The trainer's side of spot checks, if it trains on the run's shared text."""
        self._evidence = evidence

        # The state on disk, and catching up.
        self.checkpoints = Checkpoints(run, identity.peer_id, store, sink, may_defer=may_defer_writes, memory=memory)
        downloads = None if state is None else state / "download"
        self._cleanup = Cleanup(run, store, self._sink, state)
        self._partials = DownloadStore(run, downloads, self._note, store.chunks, store.deferred)
        self.history = history
        self._kept_bases = kept_bases
        self._best_base = best_base
        self.restorer = Restorer(run, store, wall_clock, self._note)
        self._chain_sync = ChainSync(
            run, identity.peer_id, store, self.caller, self._presence, self._partials, self._sink, memory
        )

        self._traffic_reporter = TrafficReporter(ledger, self._presence.region, self._sink)
        self.background_tasks: list[asyncio.Task[None]] = []
        """The tasks that run beside the rounds. One ends by itself only after an error that a person has to fix."""
        self.ctx: Context | None = None
        """The context of the rounds, which exists once `start` has obtained a state."""
        self.server = Server(
            transport=self._transport,
            charter=run.charter,
            run_id=run.id,
            charter_bytes=charter_bytes,
            dispatch=self._dispatch,
            sink=sink,
            wall_clock=wall_clock,
            observe=None if observer_service is None else observer_service.answer,
            judge=self.membership.judge,
            documents=self._document_store,
        )

    # --- life cycle ---------------------------------------------------------------------------------------------------

    async def start(self, seeds: Sequence[PeerId], reconnect: Reconnect = _never_reconnect) -> Head:
        """Start serving other peers, catch up with the swarm's head, announce this peer, and return that head.

        Args:
            seeds: The peers that this one is already connected to.
            reconnect: Looks for other peers for as long as no seed provides a state.

        Raises:
            NetworkError: No peer could provide a verified state.
            StateError: The state folder cannot be used.
        """
        self._document_store.load()
        await self._document_store.save()
        await self._transport.serve(self.server.handle)
        await self._presence.refresh()

        acceptor = Acceptor(self._store)
        restarts_before = load_restarts(self._store) if self._store.snapshots() else None
        head = await self._chain_sync.arrive(seeds, reconnect)
        has_cleaned_up = await self._cleanup.carry_out()

        peer = LocalPeer(
            identity=self._identity,
            passport=self.passport,
            caller=self.caller,
            link=self._transport,
            gate=self._gate,
            sink=self._sink,
            wall_clock=self._wall_clock,
            announced=self.announced,
            is_view_sampled=lambda: self.is_sampled,
            is_dialable=self._presence.mine.is_dialable,
            seeds=tuple(seeds),
            is_part_time=self._is_part_time,
        )
        halting = Halting(self._store, self._sink, head.voter_set.term)
        ctx = Context(peer, Replica(self._rulebook, self._store, acceptor, head, halting, self.checkpoints))
        self.ctx = ctx
        self._chain_switch = choose_chain_switch(ctx.run)(
            ctx, self.caller, self._partials, self.checkpoints, self.restorer, self._cleanup, self._sink
        )
        # The trainer starts beside the node, so it may have loaded its optimizer's state before that was deleted.
        # A spent update shows that it has trained on the new chain since, and must stay out of further secure sums.
        self._chain_switch.has_rolled_back = has_cleaned_up and not self._store.load_spent()
        self._loop = RoundLoop(
            ctx,
            self._presence,
            self._chain_sync,
            self._chain_switch,
            self.checkpoints,
            self._state_server,
            self.history,
            self._kept_bases,
            self._best_base,
        )
        self.membership.ctx = ctx
        self._state_server.on_damage = ctx.inbox.suspect_state
        await lost_votes.review_suspension(ctx.peer, ctx.replica)
        await ctx.verifier.convictions.resume()

        restarts = load_restarts(self._store)
        if restarts:
            self.restart(restarts)
            # If catching up brought a new restart, this peer was offline during a rollback to a round that it had not
            # reached yet. It loses nothing, but its user should still be told.
            if restarts_before is not None and restarts_before != restarts:
                report_rollback(self.run_info, restarts, self._sink)

        self._start_background_tasks(ctx)
        return head

    def _start_background_tasks(self, ctx: Context) -> None:
        tasks = [
            asyncio.create_task(self._presence.keep_refreshing(self._leads_soon, self._on_dht_read)),
            asyncio.create_task(self._presence.keep_announcing()),
            asyncio.create_task(self.checkpoints.run()),
        ]
        if self._evidence is not None:
            tasks.append(asyncio.create_task(self._evidence.run(self.caller)))
        tasks.append(asyncio.create_task(self._chain_switch.keep_comparing()))
        tasks.append(asyncio.create_task(self.membership.keep(ctx)))
        self.background_tasks = tasks

        if self.history is not None:
            self._sink(self.history.budget)
            self.background_tasks.append(asyncio.create_task(self.history.keep(lambda: self.run_now)))

    async def catch_up(self) -> None:
        """Follow the rounds that were committed since `start`.

        A trainer takes seconds to import its libraries, and any steps that it then made on an old base would be wasted.
        """
        await self._chain_sync.follow(self._context, self._chain_switch)

    async def run(self, trainer: Trainer | None, max_rounds: int | None, *, may_rest: bool = False) -> None:
        """Take part in rounds until the head reaches `max_rounds` or the run's last round, if there is one.

        Args:
            trainer: The source of this peer's updates, or None for an auxiliary peer.
            may_rest: Whether the trainer stops while the run rests.
        """
        if self._chain_sync.is_stale:
            await self.catch_up()

        ctx = self._context
        ctx.stop_after(max_rounds)
        self._is_running = True
        try:
            stopped_by_rest = self._loop.rest.until_last_round_is_unreachable()
            if trainer is None:
                await first_of(self._loop.assist(self._report_round), keep_polling(ctx), stopped_by_rest)
            else:
                rounds = self._loop.train(trainer, self._report_round, may_rest=may_rest)
                await first_of(rounds, keep_polling(ctx), handover.until_alone(ctx), stopped_by_rest)
            if handover.is_over(ctx) or handover.ends_as_planned(ctx):
                self._presence.set_phase("finished")
        finally:
            self._is_running = False

    async def wait_for_restart(self) -> None:
        """Stay in a finished run, and record the members' decisions, until they let it continue."""
        await self.run(None, None)
        # This phase tells the founders that the peer is able to vote again.
        self._presence.set_phase("auxiliary")
        await first_of(self._loop.record_decisions(), keep_polling(self._context))

    async def hand_over(self) -> None:
        """Wait until a record has replaced this peer as a voter, if that is possible. `run` must still be running."""
        if self._is_running:
            await handover.hand_over(self._context)

    def _report_round(self) -> None:
        """Report the last round's traffic, and have other peers (notaries) keep the ledger's new hash."""
        ctx = self._context
        last = ctx.replica.archive.committed(ctx.head.round)
        self._traffic_reporter.report(ctx.head.round, self._presence, last)
        if self._evidence is None:
            return

        notaries = (ctx.voter_set.voters | self._presence.known.keys()) - ctx.voter_set.undialable
        if last is not None:
            notaries = notaries - last.roster.undialable
        self._evidence.round_ended(ctx.head.round, notaries)

    def restart(self, documents: tuple[bytes, ...]) -> None:
        """Follow restarts that the founders have signed, such as those that this peer's user has supplied.

        Raises:
            ProtocolError: They are not valid, or this peer has already accepted another restart of the same term.
        """
        self._context.replica.receive_restarts(documents)

    async def leave(self) -> None:
        """Announce that this peer is leaving, wait for its last checkpoint, and stop all tasks."""
        self._presence.set_phase("leaving")
        if self.ctx is not None:
            self._request_last_checkpoint(self.ctx)

        try:
            await self._presence.announce()
        except TimeoutError, OSError:
            self._note("could not say goodbye in the DHT; the entry expires by itself")

        try:
            await self.checkpoints.finish()
            if self._evidence is not None:
                await self._evidence.finish(self.caller)
        finally:
            for task in self.background_tasks:
                task.cancel()
        if self.ctx is not None:
            self.ctx.close()

    async def save_download(self) -> None:
        """Save an unfinished download for the next start. Call this last, even if `start` was cancelled."""
        if self._partials.has_unsaved_pieces:
            self._sink(events.LastSaveBegan(limit_s=write_limit_s(self.run_info.state_bytes)))
            await self._partials.save_unfinished()

    def _request_last_checkpoint(self, ctx: Context) -> None:
        carried_tokens = 0
        if self.training is not None:
            self.training.updates.leave(ctx.round, self._presence.mine.tokens)
            carried_tokens = self.training.updates.carried_tokens

        # A checkpoint of a chain that the founders have abandoned could replace the one that they go back to.
        head = None if ctx.replica.is_restart_due else ctx.head
        self.checkpoints.queue_unsaved(head, carried_tokens)

    def progress(self, tokens: int, tokens_per_s: float) -> None:
        """Set the trainer's progress in this round, which the next announcement will include."""
        self._presence.mine.tokens = tokens
        self._presence.mine.tokens_per_s = tokens_per_s

    def set_reach(self, reach: Reach) -> None:
        """Change how other peers can reach this one, and announce that."""
        mine = self._presence.mine
        mine.is_dialable = reach.is_dialable
        mine.addresses = reach.addresses
        mine.relays = reach.relays
        mine.is_proxied = reach.is_proxied
        if self.ctx is not None:
            self.ctx.peer.set_dialable(is_dialable=reach.is_dialable)
        self._presence.announce_soon()

    def show_passport(self, signed: SignedPassport) -> None:
        """Replace this peer's passport by another one for the same jurisdiction, and announce that."""
        self.passport.replace(signed)
        self._presence.announce_soon()

    def announced(self) -> Mapping[PeerId, wire.Announcement]:
        """Return the announcements that this peer has read from the DHT."""
        return self._presence.known

    @property
    def is_sampled(self) -> bool:
        """Whether `announced` is only a sample of a large swarm."""
        return self._presence.is_sampled

    @property
    def training(self) -> TrainerRounds | None:
        """The trainer's side of the rounds. It is None before they begin, and in an auxiliary peer."""
        return None if self.ctx is None else self._loop.training

    @property
    def rest(self) -> RestWatch:
        """Knows whether the run rests. `start` comes first."""
        return self._loop.rest

    @property
    def head(self) -> Head:
        """The latest committed state."""
        return self._context.head

    def load_record(self, round_number: int) -> bytes | None:
        """Return a commit record of this peer's chain, or None if it is not stored here."""
        return self._store.load_record(round_number)

    @property
    def run_now(self) -> Run:
        """The run as it admits peers and serves them. That includes the due requests, because a ban must not wait."""
        return self._rulebook.upcoming

    @property
    def _context(self) -> Context:
        assert self.ctx is not None, "start() comes first"
        return self.ctx

    # --- requests -----------------------------------------------------------------------------------------------------

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        """Pass an admitted peer's request to the component that answers it."""
        match request:
            case wire.GetRecords(first, may_refer=True) if self.ctx is not None and self.ctx.head.round == first:
                # For its newest record, this peer may refer the asker to others that hold it, as it does in a round.
                await serve_round(self.ctx, stream, request, passport.region)
            case wire.GetRecords():
                await self._state_server.give_records(stream, request)
            case wire.ShowHead() | wire.GetOwnHead() if self._evidence is not None:
                await self._evidence.serve(stream, request)
            case wire.TellName() | wire.GetNames():
                if self.naming is None:
                    await stream.send(wire.Missing())
                else:
                    await self.naming.answer(stream, request, passport)
            case wire.GetScores():
                if self.score_sharing is None:
                    await stream.send(wire.Missing())
                else:
                    await self.score_sharing.answer(stream, request, passport)
            case wire.GetAddresses(server):
                signed = self.own_statement if server == self._identity.peer_id else self.server_statement(server)
                await stream.send(wire.Missing() if signed is None else wire.AddressesAre(signed))
            # A peer shows the end of a run by its records, so it keeps no notices of that.
            case wire.TellFinish():
                await stream.send(wire.Missing())
            case wire.GetFinish():
                await stream.send(wire.FinishIs())
            case wire.GetCorpus() | wire.GetCorpusPieces():
                await self.corpus_server.answer(stream, request, self.run_now.charter.shared)
            case wire.GetClaim() | wire.OpenAudit() | wire.GetCosines():
                await serve_spot_check(self.run_now, self.checked_trainer, stream, request, passport)
            case wire.GiveCorpus() if self.hosted is not None:
                await self.hosted.take(stream, request)
            case wire.Park() | wire.RelayTo() | wire.ForwardTo() | wire.ForwardFrom():
                await self._relay.attend(stream, request, is_observer=passport.role == "observer")
            # All remaining requests need a state.
            case _ if self.ctx is None:
                await stream.send(wire.Refusal("joining", "this peer has no state yet"))
            case wire.GetRestorable() | wire.OfferRestart():
                await serve_rollback(self.ctx.peer, self.ctx.replica, self.restorer, stream, request)
            case wire.GetState():
                await self._state_server.give_state(stream, request, self.ctx.head)
            case _:
                await serve_round(self.ctx, stream, request, passport.region)

    # --- callbacks of `Presence` --------------------------------------------------------------------------------------

    def _open_round(self) -> int:
        """Return the number of the round in progress, or 0 while this peer has no state."""
        return 0 if self.ctx is None else self.ctx.round

    def _needs_whole_dht(self) -> bool:
        """Return whether a sample of the DHT is not enough for this peer.

        Voters lead rounds, and auxiliary peers answer DHT queries for peers behind a proxy. There are few of either.
        """
        ctx = self.ctx
        return ctx is not None and (ctx.is_voter or ctx.peer.is_auxiliary)

    def _leads_soon(self) -> bool:
        """Return whether this peer will lead a round that may be due before it would normally read the DHT again."""
        ctx = self._context
        is_due_soon = ctx.due.left_s <= MAX_IDLE_PERIOD_S
        return is_due_soon and ctx.ballot(max(1, ctx.open_round.attempt)).leader == ctx.me

    def _on_dht_read(self) -> None:
        self._context.due.note_announcements()
        if self.training is not None:
            self.training.check_token_target()

    def _note(self, text: str) -> None:
        self._sink(events.Note(text=text))
