"""Brings a peer up to the swarm's head, both when it starts and whenever other peers are ahead.

The head is the state after the last commit record. This module chooses the source peers to download from,
and decides when to retry and when to pause the trainer. `swarm.sync.catchup` fetches and verifies the data.
`chain_switch.py` handles moves to another chain of records, which are needed when this peer's chain has *lost*: the
founders have restarted the run, or the other side of a network partition has got further.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.clock import monotonic_s
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.chain_switch import ChainSwitch
from swarm.node.discovery.presence import Presence
from swarm.round.context import Context
from swarm.round.monitoring.halting import find_halt
from swarm.storage.head import Head
from swarm.storage.memory_checkpoint import CheckpointMemory
from swarm.storage.resume import resume, resume_from_memory
from swarm.storage.store import Store
from swarm.sync.catchup import CatchUp, CaughtUp
from swarm.sync.partial import DownloadStore

MAX_SOURCES = 8
"""The number of peers that are asked for their head at once. The next try asks others."""
_MAX_PER_ROLE = 3
"""The number of those peers that are chosen for being voters, and likewise for being auxiliary peers."""
_UNRESTRICTED_SOURCES = 2
"""The number that are drawn from all peers, so that every peer is asked sooner or later."""
CATCH_UP_TRIES = 30
"""A peer gives up after this many consecutive tries that bring neither a state nor a sign that one will come."""
_RETRY_S = 1.0
_RETRIES_PER_ROUND = 20
"""While a peer waits for a state, it tries at most this often in a round of the charter's `round_seconds`."""
_PAUSE_AFTER_S = 30.0
"""A catch-up pauses the trainer if it takes longer than this, and longer than half a round."""
_REMIND_EVERY_S = 300.0
Reconnect = Callable[[int], Awaitable[Sequence[PeerId]]]
"""A function that dials some remembered peers, others for each attempt number, and returns those that answer."""


def choose_sources(
    peers: Sequence[PeerId], voters: frozenset[PeerId], known: Mapping[PeerId, wire.Announcement], salt: str
) -> list[PeerId]:
    """Choose a few of `peers` to download from. Each `salt` gives a different choice.

    Auxiliary peers are preferred because they have uplink to spare, voters because they have the newest round, and
    dialable peers because they need no relay. `known` has the peers' announcements from the DHT.
    """
    chosen: list[PeerId] = []

    def choose_from(candidates: Sequence[PeerId], limit: int) -> None:
        chosen.extend(sample_peers([peer for peer in candidates if peer not in chosen], limit, salt))

    announced = [peer for peer in peers if peer in known]
    choose_from([peer for peer in announced if known[peer].phase == "auxiliary"], _MAX_PER_ROLE)
    choose_from([peer for peer in peers if peer in voters], _MAX_PER_ROLE)
    choose_from([peer for peer in announced if known[peer].dialable], MAX_SOURCES - _UNRESTRICTED_SOURCES - len(chosen))
    choose_from(peers, MAX_SOURCES - len(chosen))
    return chosen


class _TrainerPause:
    """Pauses a trainer at most once during a catch-up, and remembers whether it has."""

    def __init__(self, pause_trainer: Callable[[], None]) -> None:
        self._pause_trainer = pause_trainer
        self.has_begun = False

    def begin(self) -> None:
        if not self.has_begun:
            self.has_begun = True
            self._pause_trainer()


@dataclass
class ChainSync:
    """Catches one peer up with the swarm: `arrive` at its start, and `follow` whenever it has fallen behind."""

    run: Run
    me: PeerId
    store: Store
    caller: Caller
    presence: Presence
    partials: DownloadStore
    sink: events.Sink
    memory: CheckpointMemory | None = None
    """May hold the checkpoint of a short stop, which is newer than any on the disk."""
    seeds: Sequence[PeerId] = ()
    """A few of the peers that this one was given at its start."""
    is_stale: bool = field(default=False, init=False)
    """Whether the head from `arrive` is older than a verified record. If so, `follow` must precede any training."""
    _reminded_s: float = field(default=-math.inf, init=False)
    _tries: int = field(default=0, init=False)

    async def arrive(self, seeds: Sequence[PeerId], reconnect: Reconnect) -> Head:
        """Return the swarm's head, from disk or from other peers, and keep reconnecting until a peer provides it.

        If nobody provides the latest state, a stale head from disk is returned instead. This peer can then at least
        serve that head, and accept a restart from the founders. A halted peer always keeps its head from disk.

        Raises:
            NetworkError: No peer could provide a verified state.
            StateError: The state folder cannot be used.
        """
        self.seeds = sample_peers(seeds, MAX_SOURCES, self.me)
        began_s = monotonic_s()
        on_disk = await self._resume_from_memory()
        if on_disk is None:
            on_disk = await resume(self.run, self.store, lambda text: self.sink(events.Note(text=text)))

        contacts = list(seeds)
        catch_up = self._make_catch_up(contacts)
        if on_disk is not None and find_halt(self.store, on_disk.voter_set.term) is not None:
            caught_up = CaughtUp(on_disk, replayed=True, bytes_received=0)
        else:
            caught_up = await self._retry_until_state(catch_up, on_disk, contacts, reconnect)
        head = caught_up.head
        self.is_stale = head.round < catch_up.records.position.round

        if on_disk is not None and head.round <= on_disk.round:
            source = "disk"
        elif caught_up.replayed:
            source = "replay"
        else:
            source = "download"
        self.sink(
            events.StateReady(
                round=head.round,
                digest=head.state_digest.hex(),
                source=source,
                bytes_received=caught_up.bytes_received,
                seconds=monotonic_s() - began_s,
            )
        )
        return head

    async def _resume_from_memory(self) -> Head | None:
        inherited = None if self.memory is None else self.memory.take()
        if inherited is None:
            return None
        round_number, vectors = inherited
        return await resume_from_memory(self.run, self.store, round_number, vectors)

    async def _retry_until_state(
        self, catch_up: CatchUp, on_disk: Head | None, contacts: list[PeerId], reconnect: Reconnect
    ) -> CaughtUp:
        """Run `catch_up` until it yields a state. Between tries, add newly reached peers to its `contacts`."""
        fruitless_tries = 0
        attempt = 0
        while True:
            bytes_before = catch_up.received_bytes
            try:
                caught_up = await catch_up.run(on_disk)
            except NetworkError:
                if on_disk is not None:
                    return CaughtUp(on_disk, True, catch_up.received_bytes)

                last = catch_up.records.position  # The newest record that has been verified so far.
                is_waiting = _is_state_expected(catch_up)
                if is_waiting or catch_up.received_bytes > bytes_before:
                    fruitless_tries = 0
                else:
                    fruitless_tries += 1
                if fruitless_tries == CATCH_UP_TRIES:
                    raise
            else:
                if on_disk is not None:
                    on_disk.release()
                return caught_up

            pause = self._pause_before_retry(last) if is_waiting else asyncio.sleep(_RETRY_S)
            _, reached = await asyncio.gather(pause, reconnect(attempt))
            contacts.extend([peer for peer in reached if peer not in contacts])
            attempt += 1

    async def follow(self, ctx: Context, chains: ChainSwitch, pause: Callable[[], None] = lambda: None) -> bool:
        """Follow other peers' verified records, and wait for as long as nobody provides their state.

        Args:
            pause: Stops the trainer. It is called at most once, if catching up stalls or takes long.

        Returns:
            Whether the trainer needs a new base, because the head has moved or `pause` was called.
        """
        self.is_stale = False
        if ctx.replica.is_halted and not ctx.replica.is_restart_due:
            return False
        trainer_pause = _TrainerPause(pause)
        must_switch = _must_leave_chain(ctx)
        catch_up = self._make_catch_up(sorted(ctx.voter_set.peers))

        async def pause_if_slow() -> None:
            while not trainer_pause.has_begun:
                await asyncio.sleep(max(_PAUSE_AFTER_S, ctx.run.charter.training.round_seconds / 2))
                # Only proof that this peer is behind stops its trainer, and never another peer's mere claim.
                if must_switch or catch_up.records.position.round > ctx.head.round:
                    trainer_pause.begin()

        watchdog = asyncio.create_task(pause_if_slow())
        try:
            if must_switch:
                has_moved = await self._leave_chain(ctx, chains, trainer_pause)
            else:
                has_moved = await self._advance_head(ctx, catch_up, trainer_pause)
        finally:
            watchdog.cancel()
        return has_moved or trainer_pause.has_begun

    async def _leave_chain(self, ctx: Context, chains: ChainSwitch, trainer_pause: _TrainerPause) -> bool:
        """Try to leave this chain for as long as it is known to have lost, and return whether the head has moved."""
        while True:
            sources = await self._find_sources(sorted(ctx.voter_set.peers), ctx.head.position)
            # The seeds include the bootstrap node, the only one that keeps the initial weights for a restart from them.
            if await chains.switch_chain([*sources, *self.seeds]):
                return True
            if not _must_leave_chain(ctx):
                return False
            trainer_pause.begin()

    async def _advance_head(self, ctx: Context, catch_up: CatchUp, trainer_pause: _TrainerPause) -> bool:
        """Move the head to the last verified record unless its chain loses meanwhile. Return whether it has moved."""
        first_round = ctx.head.round
        while True:
            with suppress(NetworkError):
                await self._try_catch_up(ctx, catch_up)
            if ctx.head.round == catch_up.records.position.round:
                break

            # Records are ahead, but their state has not come. A later term reveals that the founders have restarted.
            for peer, status in catch_up.answers.statuses.items():
                if status.term > ctx.voter_set.term:
                    ctx.receive_status(peer, status)
            if not _must_leave_chain(ctx) and not ctx.replica.is_halted:
                trainer_pause.begin()
                await self._pause_before_retry(catch_up.records.position)
            # Check again, because a restart may have arrived during the pause.
            if _must_leave_chain(ctx) or ctx.replica.is_halted:
                catch_up.records.cut(ctx.head.position)
                break
        return ctx.head.round > first_round

    async def _try_catch_up(self, ctx: Context, catch_up: CatchUp) -> None:
        """Run `catch_up` once, and adopt its head if that is newer."""
        with ctx.head.pin() as head:
            from_round = head.round
            caught_up = await catch_up.run(head)
            if caught_up.head.round <= from_round or ctx.replica.is_halted:
                caught_up.head.release()
                return
            ctx.replica.move_head(caught_up.head)
            ctx.begin_round()
            self.sink(events.CaughtUp(from_round=from_round, to_round=ctx.head.round, replayed=caught_up.replayed))

    async def _pause_before_retry(self, last: ChainPosition) -> None:
        """Pause between two tries to get the state at `last`, and occasionally tell the user why the peer waits."""
        if monotonic_s() - self._reminded_s >= _REMIND_EVERY_S:
            self._reminded_s = monotonic_s()
            text = (
                f"the run has reached round {last.round}, and no peer gives that state yet. This peer waits, and does "
                "not train. If the peers of that round are gone for good, the founders must restart the run"
            )
            self.sink(events.Note(text=text, is_warning=True, holds_up="peer"))
        await asyncio.sleep(max(_RETRY_S, last.rules.charter.training.round_seconds / _RETRIES_PER_ROUND))

    def _make_catch_up(self, contacts: Sequence[PeerId]) -> CatchUp:
        find_sources = partial(self._find_sources, contacts)
        return CatchUp(self.run, self.store, self.caller, find_sources, self.partials, self.sink)

    async def _find_sources(self, contacts: Sequence[PeerId], last: ChainPosition) -> list[PeerId]:
        """Read the DHT, and choose source peers among the announced peers, the voters at `last` and the contacts."""
        await self.presence.refresh()
        self._tries += 1
        announced = self.presence.known
        voters = last.voter_set.peers
        # The voters of round 1 may have left long ago, because the run could be months old.
        recent_voters = sorted(voters) if last.round else ()
        candidates = [peer for peer in dict.fromkeys((*announced, *recent_voters, *contacts)) if peer != self.me]
        return choose_sources(candidates, voters, announced, f"{self.me}/{self._tries}")


def _is_state_expected(catch_up: CatchUp) -> bool:
    """Return whether a try that brought no state has at least given a sign that one will come."""
    if catch_up.is_queued:
        return True
    # Verified records prove that the run exists, so this peer waits for their state unless all peers refuse it.
    has_records = catch_up.records.position.round > 0
    is_refused = bool(catch_up.answers.refusals) and not catch_up.answers.statuses
    return has_records and not is_refused


def _must_leave_chain(ctx: Context) -> bool:
    """Return whether this peer's chain has lost to a restart or to a better chain."""
    return ctx.replica.is_restart_due or ctx.inbox.better_chain_peer is not None
