"""Runs one peer on any network: serves other peers, follows the swarm's head, and takes part in rounds.

The engine knows no process, daemon or trainer. The node process gives it libp2p and a trainer link (`process.py`);
tests give it an in-memory network and made-up updates. Every byte that it sends goes through the gate's permits and the
ledger.
"""

import asyncio
from collections.abc import Mapping, Sequence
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
from swarm.net.audited import AuditedDHT, AuditedStream, AuditedTransport, Throttle
from swarm.net.calls import Caller
from swarm.net.nat import relay
from swarm.net.server import Server
from swarm.net.tasks import first_of
from swarm.net.transport import DHT, Transport
from swarm.node import lost_votes
from swarm.node.chain_switch import ChainSwitch
from swarm.node.chain_sync import ChainSync, Reconnect
from swarm.node.discovery.announcements import LONGEST_REST_S
from swarm.node.discovery.naming import Naming
from swarm.node.discovery.presence import LookupTransport, Presence
from swarm.node.discovery.reachability import Reach
from swarm.node.membership import Membership
from swarm.node.reporting.evidence import EvidenceExchange
from swarm.node.reporting.observer_service import ObserverService
from swarm.node.rollbacks import report_rollback, serve_rollback
from swarm.node.round_loop import RoundLoop, TrafficReporter, TrainerRounds
from swarm.node.spot_checks.trainer_side import CheckedTrainer, serve_spot_check
from swarm.node.training.interface import Trainer
from swarm.round import handover
from swarm.round.acceptor import Acceptor
from swarm.round.context import Context
from swarm.round.local_peer import LocalPeer, OwnPassport
from swarm.round.polling import keep_polling
from swarm.round.replica import Replica
from swarm.round.service import serve_round
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import Ledger
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.documents import DocumentStore, Rulebook
from swarm.storage.head import Head
from swarm.storage.history import History
from swarm.storage.resume import Restorer
from swarm.storage.store import Store
from swarm.storage.stored_chain import load_restarts
from swarm.sync.donor import StateServer
from swarm.sync.partial import DownloadStore
from swarm.sync.upload import Upload


async def _knows_no_others(attempt: int) -> Sequence[PeerId]:
    return ()


class Engine:
    """One peer. Call `start` first, then `run`."""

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
        downloads: Path | None = None,
        evidence: EvidenceExchange | None = None,
        observer_service: ObserverService | None = None,
        throttle: Throttle | None = None,
        ends: relay.Forwarder | None = None,
        history: History | None = None,
    ) -> None:
        """Puts the peer's parts together; nothing is sent before `start`.

        Args:
            is_part_time: whether this peer runs at certain hours only; other peers then vote before it.
            downloads: folder in which unfinished downloads survive a restart; without it, none do.
            evidence: shows this peer's ledger to other peers; without it, nobody witnesses the ledger.
            observatory: answers observers; without it, nobody may watch this peer.
            throttle: limits what this peer sends.
            ends: opens and answers the streams of peers behind a proxy; without it, none are forwarded.
            history: keeps an auxiliary peer's older checkpoints; without it, only the newest stay.
        """
        self.run_info = run
        self._identity = identity
        self._is_part_time = is_part_time
        self._is_running = False
        self._store = store
        store.kept_rounds = run.kept_rounds
        self._upload = Upload(lambda: self._transport.rates_bps[0], run)

        def seen(event: events.AnyEvent) -> None:
            self._upload.see(event)
            sink(event)

        self._sink = seen
        self._wall_clock = wall_clock
        self._relay = relay.Relay(ends)
        audited = AuditedDHT(dht, ledger, gate.protocol_permit)
        self._document_store = DocumentStore(store, seen)
        self._rulebook = Rulebook(run, self._document_store)
        own = self.passport = OwnPassport(passport, identity, lambda: self.run_now.rules, wall_clock)
        self._presence = Presence(self._rulebook, identity, own, audited, wall_clock, self._open_round, self._say)
        self._presence.mine.addresses, self._presence.mine.is_dialable = tuple(addresses), is_dialable
        self._presence.needs_all = self._needs_all
        finding = LookupTransport(transport, self._presence)
        self._transport = AuditedTransport(finding, ledger, gate.protocol_permit, min_release(run.charter), throttle)
        self._gate = gate
        gate.follow_charter(lambda: self.run_now.border)
        self.caller = Caller(self._transport, lambda: wire.Hello(run.id, own.encoded()))
        self._donor = StateServer(run, store, self._upload)
        self.corpus_server = CorpusServer(gate, self._upload, self._say)
        """Gives shards to other peers. `swarm.corpora.supply` offers it those that this peer keeps."""
        self.hosted: HostedCorpora | None = None
        """Takes corpora from members, in a member's auxiliary peer."""
        self._evidence = evidence
        self._partials = DownloadStore(run, downloads, self._say, store.chunks)
        self.checkpoints = Checkpoints(run, identity.peer_id, store, sink)
        self.history, self.restorer = history, Restorer(run, store, wall_clock, self._say)
        self._following = ChainSync(
            run, identity.peer_id, store, self.caller, self._presence, self._partials, self._sink
        )
        self._bytes_out = TrafficReporter(ledger, self._presence.region, self._sink)
        self.background_tasks: list[asyncio.Task[None]] = []
        """Tasks that run beside the rounds. One ends by itself only after an error that a person must mend."""
        self.ctx: Context | None = None
        self.membership = Membership(self._rulebook, wall_clock)
        self.naming: Naming | None = None
        """Keeps names for the public page; without it, this peer keeps none."""
        self.checked_trainer: CheckedTrainer | None = None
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
            documents=lambda: self._document_store.held,
        )

    # --- life ---------------------------------------------------------------------------------------------------------

    async def start(self, seeds: Sequence[PeerId], reconnect: Reconnect = _knows_no_others) -> Head:
        """Starts to serve other peers, catches up with the swarm's head, and announces this peer.

        Args:
            seeds: peers that are connected to this one.
            enter_anew: looks for other peers while no seed gives a state.

        Raises:
            NetworkError: no peer could give a verified state.
            StateError: the state folder cannot be used.
        """
        await self._document_store.save(self._document_store.look(self.run_info.rules))
        await self._transport.serve(self.server.handle)
        await self._presence.look()
        acceptor = Acceptor(self._store)
        known = load_restarts(self._store) if self._store.snapshots() else None
        head = await self._following.arrive(seeds, reconnect)
        peer = LocalPeer(
            identity=self._identity,
            passport=self.passport,
            caller=self.caller,
            link=self._transport,
            gate=self._gate,
            sink=self._sink,
            wall_clock=self._wall_clock,
            announced=self.announced,
            is_dialable=self._presence.mine.is_dialable,
            seeds=tuple(seeds),
            is_part_time=self._is_part_time,
        )
        self.ctx = Context(peer, Replica(self._rulebook, self._store, acceptor, head))
        self._chains = ChainSwitch(self.ctx, self.caller, self._partials, self.checkpoints, self.restorer, self._sink)
        self._loop = RoundLoop(
            self.ctx, self._presence, self._following, self._chains, self.checkpoints, self._donor, self.history
        )
        self.membership.ctx, self._donor.on_damage = self.ctx, self.ctx.inbox.suspect_state
        await lost_votes.review_suspension(self.ctx.peer, self.ctx.replica)
        taken = load_restarts(self._store)
        if taken:
            self.restart(taken)
            if known not in (None, taken):  # it has slept through a rollback to a round that it had not reached
                report_rollback(self.run_info, taken, self._sink)
        self.background_tasks = [
            asyncio.create_task(self._presence.keep_looking(self._leads_soon, self._looked)),
            asyncio.create_task(self._presence.keep_announcing()),
            asyncio.create_task(self.checkpoints.run()),
            *([] if self._evidence is None else [asyncio.create_task(self._evidence.run(self.caller))]),
            asyncio.create_task(self._chains.keep_comparing()),
            asyncio.create_task(self.membership.keep(self.ctx)),
        ]
        if self.history is not None:
            self._sink(self.history.budget)
            self.background_tasks.append(asyncio.create_task(self.history.keep(lambda: self.run_now)))
        return head

    async def catch_up(self) -> None:
        """Follows rounds committed since `start`: trainers import for seconds, and steps on an old base are wasted."""
        await self._following.follow(self._context, self._chains)

    async def run(self, trainer: Trainer | None, max_rounds: int | None) -> None:
        """Takes part in rounds until the head has reached `max_rounds` or the run's last round, or for ever.

        Without a trainer this is an auxiliary peer.
        """
        if self._following.is_stale:
            await self.catch_up()
        ctx, loop = self._context, self._loop
        ctx.last_round, self._is_running = max_rounds, True
        try:
            if trainer is None:
                await first_of(loop.assist(self._report_round), keep_polling(ctx))
            else:
                await first_of(loop.train(trainer, self._report_round), keep_polling(ctx), handover.until_alone(ctx))
            if handover.is_over(self._context) or handover.ends_as_planned(self._context):
                self._presence.enter("finished")
        finally:
            self._is_running = False

    async def wait_for_restart(self) -> None:
        """Stays in a finished run until founders restart it. Its phase tells them that this peer can vote again."""
        await self.run(None, None)
        self._presence.enter("auxiliary")
        await handover.until_taken_back(self._context)

    async def hand_over(self) -> None:
        """Stays until a record has replaced this peer as a voter, if one can. Call it while `run` is running."""
        if self._is_running:
            await handover.hand_over(self._context)

    def _report_round(self) -> None:
        ctx = self._context
        last = ctx.replica.archive.committed(ctx.head.round)
        self._bytes_out.report(ctx.head.round, self._presence, last)
        if self._evidence is not None:
            peers = (ctx.voter_set.voters | self._presence.known.keys()) - ctx.voter_set.undialable
            self._evidence.round_ended(ctx.head.round, peers if last is None else peers - last.roster.undialable)

    def restart(self, documents: tuple[bytes, ...]) -> None:
        """Follows the founders' restarts that this peer's user gave it.

        Raises:
            ProtocolError: they are not valid, or another restart of the same term was taken.
        """
        self._context.replica.receive_restarts(documents)

    async def leave(self) -> None:
        """Says goodbye, waits for the last checkpoint, and stops everything."""
        self._presence.enter("leaving")
        if self.training is not None and self.ctx is not None:
            self.training.updates.leave(self.ctx.round, self._presence.mine.tokens)
        if self.ctx is not None:
            # A checkpoint of a chain that founders give up could replace the one that they go back to.
            head = None if self.ctx.replica.is_restart_due else self.ctx.head
            self.checkpoints.keep_last(head, 0 if self.training is None else self.training.updates.carried_tokens)
        try:
            await self._presence.announce()
        except (TimeoutError, OSError):
            self._say("could not say goodbye in the DHT; the entry expires by itself")
        try:
            await self.checkpoints.finish()
            if self._evidence is not None:
                await self._evidence.finish(self.caller)
        finally:
            for task in self.background_tasks:
                task.cancel()
        if self.ctx is not None:
            self.ctx.close()

    def progress(self, tokens: int, tokens_per_s: float) -> None:
        """Notes the trainer's progress in this round, for the next announcement."""
        self._presence.mine.tokens, self._presence.mine.tokens_per_s = tokens, tokens_per_s

    def set_reach(self, reach: Reach) -> None:
        """Sets how other peers reach this one from now on."""
        mine = self._presence.mine
        mine.is_dialable, mine.addresses, mine.relays = reach.is_dialable, reach.addresses, reach.relays
        mine.is_proxied = reach.is_proxied
        if self.ctx is not None:
            self.ctx.peer.is_dialable = reach.is_dialable
        self._presence.tell()

    def announced(self) -> Mapping[PeerId, wire.Announcement]:
        return self._presence.known

    @property
    def is_sampled(self) -> bool:
        """Whether `announced` is only a sample of a large swarm."""
        return self._presence.is_sampled

    @property
    def training(self) -> TrainerRounds | None:
        """The trainer's side of the rounds; None before they begin, and in an auxiliary peer."""
        return None if self.ctx is None else self._loop.training

    @property
    def head(self) -> Head:
        return self._context.head

    def load_record(self, round_number: int) -> bytes | None:
        """A record of this peer's chain; None if it is not here."""
        return self._store.load_record(round_number)

    # --- rules --------------------------------------------------------------------------------------------------------

    @property
    def run_now(self) -> Run:
        """The run under the rules in force."""
        return self._rulebook.run

    # --- rounds -------------------------------------------------------------------------------------------------------

    @property
    def _context(self) -> Context:
        assert self.ctx is not None, "start() comes first"
        return self.ctx

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        match request:
            case wire.GetRecords(first, may_refer=True) if self.ctx is not None and self.ctx.head.round == first:
                await serve_round(self.ctx, stream, request, passport.region)
            case wire.GetRecords():
                await self._donor.give_records(stream, request)
            case wire.ShowHead() if self._evidence is not None:
                await self._evidence.serve(stream, request)
            case wire.TellName() | wire.GetNames():
                await (self.naming.answer(stream, request, passport) if self.naming else stream.send(wire.Missing()))
            case wire.GetCorpus() | wire.GetCorpusPieces():
                await self.corpus_server.answer(stream, request, self.run_now.charter.shared)
            case wire.GetClaim() | wire.OpenAudit() | wire.GetCosines():
                await serve_spot_check(self.run_now, self.checked_trainer, stream, request, passport)
            case wire.GiveCorpus() if self.hosted is not None:
                await self.hosted.take(stream, request)
            case wire.Park() | wire.RelayTo() | wire.ForwardTo() | wire.ForwardFrom():
                await self._relay.attend(stream, request, is_observer=passport.role == "observer")
            case _ if self.ctx is None:
                await stream.send(wire.Refusal("joining", "this peer has no state yet"))
            case wire.GetRestorable() | wire.OfferRestart():
                await serve_rollback(self.ctx.peer, self.ctx.replica, self.restorer, stream, request)
            case wire.GetState():
                await self._donor.give_state(stream, request, self.ctx.head)
            case _:
                await serve_round(self.ctx, stream, request, passport.region)

    # --- DHT ----------------------------------------------------------------------------------------------------------

    def _open_round(self) -> int:
        return 0 if self.ctx is None else self.ctx.round

    def _needs_all(self) -> bool:
        """Voters lead, and auxiliary peers answer for the DHT to peers behind a proxy. Both are few."""
        ctx = self.ctx
        return ctx is not None and (ctx.is_voter or ctx.peer.is_auxiliary)

    def _leads_soon(self) -> bool:
        ctx = self._context
        return ctx.due.left_s <= LONGEST_REST_S and ctx.ballot(max(1, ctx.open_round.attempt)).leader == ctx.me

    def _looked(self) -> None:
        if self.training is not None:
            self.training.check_token_target()

    def _say(self, text: str) -> None:
        self._sink(events.Note(text=text))
