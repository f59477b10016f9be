"""Runs one peer on any network: serves other peers, follows the swarm's head, and takes part in rounds.

The engine knows no process, daemon or trainer. The node process gives it libp2p and a trainer link (`process.py`);
tests give it an in-memory network and made-up updates. Every byte that it sends goes through the gate's permits and the
ledger.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from pathlib import Path

from swarm import events
from swarm.chain.run import Run
from swarm.charter.passport import Passport, SignedPassport
from swarm.charter.renewal import OwnPassport
from swarm.clock import WallClock
from swarm.corpora.giving import Giver
from swarm.corpora.uploading import HostedCorpora
from swarm.errors import UsageError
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
from swarm.node.chain_sync import ChainSync, EnterAnew, let_others_follow
from swarm.node.discovery.naming import Naming
from swarm.node.discovery.presence import LookupTransport, Presence
from swarm.node.discovery.reachability import Reach
from swarm.node.membership import Membership
from swarm.node.reporting.evidence import Evidence
from swarm.node.reporting.observatory import Observatory
from swarm.node.reporting.round_reports import BytesOut, LossAlarm
from swarm.node.rollbacks import say_rollback, serve_rollback
from swarm.node.training.interface import Trainer
from swarm.node.training.round_length import is_round_over
from swarm.node.training.updates import SPENT, TOO_OLD, UpdateTracker, most_missed
from swarm.round import ending, handover
from swarm.round.acceptor import Acceptor
from swarm.round.asking import keep_polling
from swarm.round.context import Context
from swarm.round.outcome import Offer
from swarm.round.round import Behind, run_round
from swarm.round.ruling import read_documents
from swarm.round.scorer import Scorer
from swarm.round.service import serve_round
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import Ledger
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.documents import DocumentStore, Rulebook
from swarm.storage.head import Head
from swarm.storage.history import History
from swarm.storage.residual import LeftOver, Residual
from swarm.storage.resume import Restorer
from swarm.storage.store import Store
from swarm.storage.stored_chain import load_restarts
from swarm.sync.donor import Donor
from swarm.sync.partial import Partials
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
        sink: Callable[[events.AnyEvent], None],
        wall_clock: WallClock,
        addresses: Sequence[str] = (),
        is_dialable: bool = True,
        is_part_time: bool = False,
        downloads: Path | None = None,
        evidence: Evidence | None = None,
        observatory: Observatory | None = None,
        throttle: Throttle | None = None,
        ends: relay.Ends | None = None,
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
        self._voters: frozenset[PeerId] = frozenset()
        self._store = store
        store.kept_rounds = run.kept_rounds
        self._upload = Upload(lambda: self._transport.rates_bps[0], run)

        def seen(event: events.AnyEvent) -> None:
            self._upload.see(event)
            sink(event)

        self._sink = seen
        self._wall_clock = wall_clock
        self._relay = relay.Relay(ends)
        audited = AuditedDHT(dht, ledger, gate.standing)
        self._shelf = DocumentStore(store, seen)
        self._rulebook = Rulebook(run, self._shelf)
        own = self.passport = OwnPassport(passport, identity, lambda: self.run_now.rules, wall_clock)
        self._presence = Presence(self._rulebook, identity, own, audited, wall_clock, self._open_round, self._say)
        self._presence.mine.addresses, self._presence.mine.is_dialable = tuple(addresses), is_dialable
        self._presence.needs_all = self._needs_all
        finding = LookupTransport(transport, self._presence)
        self._transport = AuditedTransport(finding, ledger, gate.standing, run.charter.needs, throttle)
        self._gate = gate
        gate.follow(lambda: self.run_now.border)
        self.caller = Caller(self._transport, lambda: wire.Hello(run.id, own.encoded()))
        self._donor = Donor(run, store, self._upload)
        self.giver = Giver(gate, self._upload, self._say)
        """Gives shards to other peers. `swarm.corpora.supply` offers it those that this peer keeps."""
        self.hosted: HostedCorpora | None = None
        """Takes corpora from members, in a member's auxiliary peer."""
        self._evidence = evidence
        self._partials = Partials(run, downloads, self._say, store.chunks)
        self.checkpoints = Checkpoints(run, identity.peer_id, store, sink)
        self._history, self._restorer = history, Restorer(run, store, wall_clock, self._say)
        self._following = ChainSync(
            run, identity.peer_id, store, self.caller, self._presence, self._partials, self._sink
        )
        self._bytes_out = BytesOut(ledger, self._presence.region, self._sink)
        self._work: UpdateTracker | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self.ctx: Context | None = None
        self.membership = Membership(self._rulebook, wall_clock)
        self.naming: Naming | None = None
        """Keeps names for the public page; without it, this peer keeps none."""
        self._server = Server(
            transport=self._transport,
            charter=run.charter,
            run_id=run.id,
            charter_bytes=charter_bytes,
            dispatch=self._dispatch,
            sink=sink,
            wall_clock=wall_clock,
            observe=None if observatory is None else observatory.answer,
            judge=self.membership.judge,
            documents=lambda: self._shelf.held,
        )

    # --- life ---------------------------------------------------------------------------------------------------------

    async def start(self, seeds: Sequence[PeerId], enter_anew: EnterAnew = _knows_no_others) -> Head:
        """Starts to serve other peers, catches up with the swarm's head, and announces this peer.

        Args:
            seeds: peers that are connected to this one.
            enter_anew: looks for other peers while no seed gives a state.

        Raises:
            NetworkError: no peer could give a verified state.
            StateError: the state folder cannot be used.
        """
        await self._shelf.save(self._shelf.look(self.run_info.rules))
        await self._transport.serve(self._server.handle)
        await self._presence.look()
        acceptor = Acceptor(self._store)
        known = load_restarts(self._store) if self._store.snapshots() else None
        head = await self._following.arrive(seeds, enter_anew)
        self.ctx = Context(
            rulebook=self._rulebook,
            identity=self._identity,
            passport=self.passport,
            caller=self.caller,
            gate=self._gate,
            store=self._store,
            acceptor=acceptor,
            head=head,
            sink=self._sink,
            is_dialable=self._presence.mine.is_dialable,
            announced=self.announced,
            wall_clock=self._wall_clock,
            link=self._transport,
            seeds=tuple(seeds),
            is_part_time=self._is_part_time,
        )
        self.membership.ctx, self._donor.on_damage = self.ctx, self.ctx.news.suspect_state
        await lost_votes.settle(self.ctx)
        taken = load_restarts(self._store)
        if taken:
            self.restart(taken)
            if known not in (None, taken):  # it has slept through a rollback to a round that it had not reached
                say_rollback(self.run_info, taken, self._sink)
        self._alarm = LossAlarm(self.run_info, self.ctx.archive, self._sink)
        self._chains = ChainSwitch(self.ctx, self.caller, self._partials, self.checkpoints, self._restorer, self._sink)
        self._tasks = [
            asyncio.create_task(self._presence.keep_looking(self._leads, self._hurry)),
            asyncio.create_task(self._presence.keep_announcing()),
            asyncio.create_task(self.checkpoints.run()),
            *([] if self._evidence is None else [asyncio.create_task(self._evidence.run(self.caller))]),
            asyncio.create_task(self._chains.keep_comparing()),
            asyncio.create_task(self.membership.keep(self.ctx)),
        ]
        if self._history is not None:
            self._sink(self._history.budget)
            self._tasks.append(asyncio.create_task(self._history.keep(lambda: self.run_now)))
        return head

    async def come_up(self) -> None:
        """Follows rounds committed since `start`: trainers import for seconds, and steps on an old base are wasted."""
        await self._following.follow(self._context, self._chains)

    async def run(self, trainer: Trainer | None, max_rounds: int | None) -> None:
        """Takes part in rounds until the head has reached `max_rounds` or the run's last round, or for ever.

        Without a trainer this is an auxiliary peer. Raises UsageError if the run has no such peers.
        """
        if self._following.is_stale:
            await self.come_up()
        self._context.last_round = max_rounds
        if not self.run_info.charter.is_clocked:
            if trainer is None:
                raise UsageError("every peer of this run needs a trainer: its charter has no training.round_seconds")
            await self._train(trainer, max_rounds)
            if ending.ends_as_planned(self._context):
                self._enter("finished")
            return
        self._is_running = True
        try:
            if trainer is None:
                await first_of(self._assist(max_rounds), keep_polling(self._context))
            else:
                ctx = self._context
                await first_of(self._train(trainer, max_rounds), keep_polling(ctx), ending.until_alone(ctx))
            if ending.is_over(self._context):
                self._enter("finished")
        finally:
            self._is_running = False

    async def until_taken_back(self) -> None:
        """Stays in a finished run until founders restart it. Its phase tells them that this peer can vote again."""
        await self.run(None, None)
        self._enter("auxiliary")
        await ending.until_taken_back(self._context)

    async def hand_over(self) -> None:
        """Stays until a record has replaced this peer as a voter, if one can. Call it while `run` is running."""
        if self._is_running:
            await handover.hand_over(self._context)

    async def _assist(self, max_rounds: int | None) -> None:
        ctx = self._context
        ctx.is_auxiliary = True
        self._pending: asyncio.Future[Offer] = asyncio.get_running_loop().create_future()
        while (max_rounds is None or ctx.head.round < max_rounds) and not ending.is_over(ctx):
            read_documents(ctx)
            self._enter("auxiliary")
            await self.checkpoints.keep_head(ctx.head)
            if self._history is not None and self._history.is_due(ctx.head.round):
                self.checkpoints.keep_state(ctx.head)
            await self._round()
            self._report_round()

    async def _train(self, trainer: Trainer, max_rounds: int | None) -> None:
        ctx = self._context
        left = await self.checkpoints.left_over_at(ctx.head)
        is_spent = ctx.masks.spent_before >= ctx.round  # the residual was in a secure sum that may have been opened
        if is_spent or (left.carried_tokens and ctx.head.round - left.round >= most_missed(ctx.run)):
            if left.carried_tokens:
                reason = SPENT if is_spent else TOO_OLD
                late = events.UpdateLate(round=ctx.round, tokens=left.carried_tokens, kept=False, reason=reason)
                self._sink(late)
            left = LeftOver(Residual(ctx.run.fragments, ctx.store.chunks))
        residual = left.residual
        work = self._work = UpdateTracker(self._rulebook, ctx.me, trainer, residual, self._sink, left.carried_tokens)
        work.spent_round = ctx.masks.spent_before
        ctx.trainer.scorer = Scorer(trainer.score)
        ctx.trainer.hurry = work.hurry
        self._drop_if_taken_back(work)
        while (max_rounds is None or ctx.head.round < max_rounds) and not ending.is_over(ctx):
            read_documents(ctx)
            ctx.trainer.train_on = partial(self._train_on, work) if ctx.run.charter.quorum.island else None
            ctx.trainer.start_over = partial(self._start_over, work)
            last = ctx.archive.committed(ctx.head.round)
            work.begin(ctx.head, None if last is None else last.roster, ctx.timer.left_s)
            self._presence.mine.tokens = 0
            self._enter("training")
            await self.checkpoints.keep(ctx.head, residual, work.carried_tokens)
            self._bring(work.bring)
            opened = ctx.round
            try:
                given = await self._round(trainer.pause)
                offer = await work.ended(self._pending, given)
            finally:
                self._pending.cancel()
            if not self._drop_if_taken_back(work):
                decided = ctx.archive.committed(opened)
                await work.end(opened, offer, decided, ctx.reduction, self._presence.mine.tokens)
                if ctx.run.charter.is_clocked and not 0 <= ctx.head.round - opened < most_missed(ctx.run):
                    work.drop_all(ctx.head.round, self._presence.mine.tokens)
            self._report_round()
        await self.checkpoints.keep(ctx.head, residual, work.carried_tokens)

    def _drop_if_taken_back(self, work: UpdateTracker) -> bool:
        has_gone_back, self._chains.has_gone_back = self._chains.has_gone_back, False
        if has_gone_back:
            work.give_up(self.head.round, self._presence.mine.tokens)
        return has_gone_back

    async def _round(self, pause_trainer: Callable[[], None] = lambda: None) -> Offer | None:
        """Returns when the head has moved, with the offer that the open round was given."""
        ctx = self._context
        if ctx.run.charter.is_clocked and ctx.electorate.voters != self._voters:
            self._voters = ctx.electorate.voters
            self._sink(events.VotersChanged(round=ctx.round, voters=tuple(sorted(self._voters))))
            self._presence.roles_changed()
        self._alarm.look(ctx.head)
        await self._store.chunks.trim(ctx.run.fragments, ctx.run.rule.vectors)
        end = await run_round(ctx, self._pending)
        # Other peers claim to be ahead. The inner steps go on until records prove it.
        while isinstance(end, Behind) and not await self._following.follow(ctx, self._chains, pause_trainer):
            ctx.news.doubt_claims()
            end = await run_round(ctx, self._pending)
        return end.offer

    def _report_round(self) -> None:
        ctx = self._context
        last = ctx.archive.committed(ctx.head.round)
        self._bytes_out.report(ctx.head.round, self._presence, last)
        if self._evidence is not None:
            peers = (ctx.electorate.voters | self._presence.known.keys()) - ctx.electorate.undialable
            self._evidence.round_ended(ctx.head.round, peers if last is None else peers - last.roster.undialable)

    def restart(self, documents: tuple[bytes, ...]) -> None:
        """Follows the founders' restarts that this peer's user gave it.

        Raises:
            ProtocolError: they are not valid, or another restart of the same term was taken.
        """
        self._context.told_restarts(documents)

    async def leave(self) -> None:
        """Says goodbye, waits for the last checkpoint, and stops everything."""
        self._enter("leaving")
        if self._work is not None and self.ctx is not None:
            self._work.leave(self.ctx.round, self._presence.mine.tokens)
        if self.ctx is not None:
            self.checkpoints.keep_last(self.ctx.head, 0 if self._work is None else self._work.carried_tokens)
        try:
            await self._presence.announce()
        except (TimeoutError, OSError):
            self._say("could not say goodbye in the DHT; the entry expires by itself")
        try:
            await self.checkpoints.finish()
            if self._evidence is not None:
                await self._evidence.finish(self.caller)
        finally:
            for task in self._tasks:
                task.cancel()
        if self.ctx is not None:
            self.ctx.close()

    def progress(self, tokens: int, tokens_per_s: float) -> None:
        """Notes the trainer's progress in this round, for the next announcement."""
        self._presence.mine.tokens, self._presence.mine.tokens_per_s = tokens, tokens_per_s

    def stand(self, reach: Reach) -> None:
        """Sets how other peers reach this one from now on."""
        mine = self._presence.mine
        mine.is_dialable, mine.addresses, mine.relays = reach.is_dialable, reach.addresses, reach.relays
        mine.is_proxied = reach.is_proxied
        if self.ctx is not None:
            self.ctx.is_dialable = reach.is_dialable
        self._presence.tell()

    def announced(self) -> Mapping[PeerId, wire.Announcement]:
        return self._presence.known

    @property
    def is_sampled(self) -> bool:
        """Whether `announced` is only a sample of a large swarm."""
        return self._presence.is_sampled

    @property
    def keeping(self) -> Sequence[asyncio.Task[None]]:
        """Tasks that run beside the rounds. One ends by itself only after an error that a person must mend."""
        return self._tasks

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

    def _train_on(self, work: UpdateTracker) -> bool:
        is_sent = work.train_on()
        if is_sent:
            self._presence.mine.tokens = 0
        return is_sent

    def _start_over(self, work: UpdateTracker) -> "asyncio.Future[Offer]":
        self._bring(partial(work.bring_anew, lost=self._pending.result()))
        self._enter("training")
        return self._pending

    def _bring(self, bring: Callable[[Head], Coroutine[None, None, Offer]]) -> None:
        """Sets the trainer to work. The round may commit before it has got its base, so the head is pinned."""
        head = self.head.pin()
        self._pending = asyncio.ensure_future(self._offer(bring(head)))
        self._pending.add_done_callback(lambda _: head.release())

    async def _offer(self, coming: Coroutine[None, None, Offer]) -> Offer:
        offer = await coming
        await let_others_follow(self._context, self._donor.gave_s)
        self._presence.mine.tokens = offer.tokens
        self._presence.mine.privacy = None if offer.receipt is None else offer.receipt.spent
        self._enter("ready")
        return offer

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
                await self.giver.answer(stream, request, self.run_now.charter.shared)
            case wire.GiveCorpus() if self.hosted is not None:
                await self.hosted.take(stream, request)
            case wire.Park() | wire.RelayTo() | wire.ForwardTo() | wire.ForwardFrom():
                await self._relay.attend(stream, request, is_observer=passport.role == "observer")
            case _ if self.ctx is None:
                await stream.send(wire.Refusal("joining", "this peer has no state yet"))
            case wire.GetRestorable() | wire.OfferRestart():
                await serve_rollback(self.ctx, self._restorer, stream, request)
            case wire.GetState():
                await self._donor.give_state(stream, request, self.ctx.head)
            case _:
                await serve_round(self.ctx, stream, request, passport.region)

    # --- DHT ----------------------------------------------------------------------------------------------------------

    def _enter(self, phase: str) -> None:
        self._presence.enter(phase)

    def _open_round(self) -> int:
        return 0 if self.ctx is None else self.ctx.round

    def _needs_all(self) -> bool:
        """Voters lead, and auxiliary peers answer for the DHT to peers behind a proxy. Both are few."""
        ctx = self.ctx
        return ctx is not None and (ctx.is_voter or ctx.is_auxiliary)

    def _leads(self) -> bool:
        ctx = self._context
        return ctx.ballot(max(1, ctx.open.attempt)).leader == ctx.me

    def _hurry(self) -> None:
        """Ends this peer's inner steps, whatever their plan, when announcements say that the round is over."""
        if self.ctx is None or self._work is None:
            return
        target = self.run_info.charter.training.target_tokens
        open_round, electors = self.ctx.round, self.ctx.electorate.peers
        if is_round_over(target, open_round, electors, self._presence.known, self._wall_clock()):
            self._work.hurry()

    def _say(self, text: str) -> None:
        self._sink(events.Note(text=text))
