"""Brings one peer to the swarm's head: at its start, and whenever other peers are ahead. Chooses the peers to ask.

`swarm.sync.catchup` fetches and verifies the data. `chain_switch.py` switches to another chain.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count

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
from swarm.storage.head import Head
from swarm.storage.resume import resume
from swarm.storage.store import Store
from swarm.sync.catchup import CatchUp, CaughtUp
from swarm.sync.partial import DownloadStore

MAX_DONORS = 8
"""Peers asked at once for their head; the next try asks others."""
_MAX_OF_A_KIND = 3
"""Voters, and auxiliary peers, among the donors."""
_ANY_DONORS = 2
"""Donors that are drawn from all peers, so that every peer is asked sooner or later."""
CATCH_UP_TRIES = 30
"""Tries in a row after which a peer ends, if it has neither a state nor a sign that one will come."""
_RETRY_S = 1.0
_RETRIES_A_ROUND = 20
_PAUSE_AFTER_S = 30.0
"""A catch-up that takes longer than this, and than half a round, pauses the trainer."""
_REMIND_EVERY_S = 300.0
_LONE_ROUND_VECTORS = 2
"""While others follow a lone peer, its rounds last so many times as long as their results take on the slowest link."""
_FOLLOWED_FOR_S = 60.0
Reconnect = Callable[[int], Awaitable[Sequence[PeerId]]]
"""Dials some remembered peers, others for every number, and returns those that answered."""


def choose_donors(
    peers: Sequence[PeerId], voters: frozenset[PeerId], known: Mapping[PeerId, wire.Announcement], salt: str
) -> list[PeerId]:
    """Picks a few of `peers`, others for every `salt`.

    Voters have the newest round, and auxiliary peers have uplink to spare. Dialable peers need no relay.
    """
    auxiliary = [peer for peer in peers if peer in known and known[peer].phase == "auxiliary"]
    chosen = sample_peers(auxiliary, _MAX_OF_A_KIND, salt)
    chosen += sample_peers([peer for peer in peers if peer in voters and peer not in chosen], _MAX_OF_A_KIND, salt)
    dialable = [peer for peer in peers if peer in known and known[peer].dialable]
    for group, most in ((dialable, MAX_DONORS - _ANY_DONORS), (peers, MAX_DONORS)):
        chosen += sample_peers([peer for peer in group if peer not in chosen], most - len(chosen), salt)
    return chosen


async def wait_for_slower_peers(ctx: Context, gave_s: float) -> None:
    """Slows down a lone peer whose rounds have no least time. It would make results faster than others can fetch them.

    Args:
        gave_s: when this peer last served a download. Newcomers announce themselves only once they have a state.
    """
    least_s = _LONE_ROUND_VECTORS * ctx.run.vector_s
    if not least_s or ctx.run.charter.training.round_seconds:
        return
    if others := ctx.voter_set.peers - {ctx.me}:
        # The first round with others needed no vote of theirs, so they may still be receiving its results.
        before = ctx.replica.archive.committed(ctx.head.round - 1)
        while (
            before is not None and before.roster.peers == (ctx.me,) and monotonic_s() < ctx.open_round.began_s + least_s
        ):
            if all(entry.round >= ctx.round for peer, entry in ctx.peer.announced().items() if peer in others):
                return
            await asyncio.sleep(min(_RETRY_S, least_s))
    elif ctx.peer.announced().keys() - {ctx.me} or monotonic_s() - gave_s < _FOLLOWED_FOR_S + least_s:
        await asyncio.sleep(ctx.open_round.began_s + least_s - monotonic_s())


@dataclass
class ChainSync:
    """One peer's way to the head."""

    run: Run
    me: PeerId
    store: Store
    caller: Caller
    presence: Presence
    partials: DownloadStore
    sink: events.Sink
    seeds: Sequence[PeerId] = ()
    """A few of the peers that this one was given at its start."""
    is_stale: bool = field(default=False, init=False)
    """Whether the head from `arrive` lies before a verified record. Then `follow` comes before any training."""
    _reminded_s: float = field(default=-math.inf, init=False)
    _tries: int = field(default=0, init=False)

    async def arrive(self, seeds: Sequence[PeerId], reconnect: Reconnect) -> Head:
        """Returns the swarm's head, from disk or from other peers. Enters the DHT again until a peer gives it.

        A stale head is returned too, so that this peer can serve it, and can take a founders' restart.

        Raises:
            NetworkError: no peer could give a verified state.
            StateError: the state folder cannot be used.
        """
        self.seeds = sample_peers(seeds, MAX_DONORS, self.me)
        began_s = monotonic_s()
        met = list(seeds)
        on_disk = await resume(self.run, self.store, lambda text: self.sink(events.Note(text=text)))
        catching, fruitless = self._catching(met), 0
        for attempt in count():
            received = catching.received_bytes
            try:
                caught = await catching.run(on_disk)
                if on_disk is not None:
                    on_disk.release()
                break
            except NetworkError:
                if on_disk is not None:
                    caught = CaughtUp(on_disk, True, catching.received_bytes)
                    break
                last, answers = catching.records.mark, catching.answers
                is_refused = bool(answers.refusals) and not answers.statuses
                is_waiting = catching.is_queued or (last.round > 0 and not is_refused)
                fruitless = 0 if is_waiting or catching.received_bytes > received else fruitless + 1
                if fruitless == CATCH_UP_TRIES:
                    raise
            pause = self._wait_for(last) if is_waiting else asyncio.sleep(_RETRY_S)
            _, answered = await asyncio.gather(pause, reconnect(attempt))
            met += [peer for peer in answered if peer not in met]
        else:
            raise AssertionError("the tries have no end")
        self.is_stale = caught.head.round < catching.records.mark.round
        head, source = caught.head, "disk"
        if on_disk is None or head.round > on_disk.round:
            source = "replay" if caught.replayed else "download"
        self.sink(
            events.StateReady(
                round=head.round,
                digest=head.state_digest.hex(),
                source=source,
                bytes_received=caught.bytes_received,
                seconds=monotonic_s() - began_s,
            )
        )
        return head

    async def follow(self, ctx: Context, chains: ChainSwitch, pause: Callable[[], None] = lambda: None) -> bool:
        """Follows other peers' verified records, and waits as long as no peer gives their state.

        Returns whether the trainer needs a base: the head has moved, or `pause` was called.
        """
        is_paused = self.is_stale = False

        def stop_training() -> None:
            nonlocal is_paused
            if not is_paused:
                is_paused = True
                pause()

        async def stop_training_when(is_proven: Callable[[], bool]) -> None:
            while not is_paused:
                await asyncio.sleep(max(_PAUSE_AFTER_S, ctx.run.charter.training.round_seconds / 2))
                if is_proven():  # a mere claim of another peer stops no trainer
                    stop_training()

        is_leaving, catching = _must_leave_chain(ctx), self._catching(sorted(ctx.voter_set.peers))
        pausing = asyncio.create_task(
            stop_training_when(lambda: is_leaving or catching.records.mark.round > ctx.head.round)
        )
        try:
            if is_leaving:
                has_moved = await self._go_over(ctx, chains, stop_training)
            else:
                has_moved = await self._catch_up(ctx, catching, stop_training)
        finally:
            pausing.cancel()
        return has_moved or is_paused

    async def _go_over(self, ctx: Context, chains: ChainSwitch, stop_training: Callable[[], None]) -> bool:
        """Tries to leave this chain for as long as it is known to have lost. Returns whether the head has moved."""
        # The seeds include the bootstrap node: only it keeps state 0 for ever, and founders may restart there.
        while not await chains.switch_chain(
            [*await self._donors(sorted(ctx.voter_set.peers), ctx.head.mark), *self.seeds]
        ):
            if not _must_leave_chain(ctx):
                return False
            stop_training()
        return True

    async def _catch_up(self, ctx: Context, catching: CatchUp, stop_training: Callable[[], None]) -> bool:
        """Goes to the last verified record, unless its chain loses meanwhile. Returns whether the head has moved."""
        first = ctx.head.round
        while True:
            with suppress(NetworkError), ctx.head.pin() as head:
                before, caught = head.round, await catching.run(head)
                if caught.head.round > before:
                    ctx.replica.move_head(caught.head)
                    ctx.begin_round()
                    self.sink(events.CaughtUp(from_round=before, to_round=ctx.head.round, replayed=caught.replayed))
                else:
                    caught.head.release()
            if ctx.head.round == catching.records.mark.round:
                break
            for peer, status in catching.answers.statuses.items():
                if status.term > ctx.voter_set.term:
                    ctx.receive_status(peer, status)
            if not _must_leave_chain(ctx):
                stop_training()
                await self._wait_for(catching.records.mark)
            if _must_leave_chain(ctx):  # a donor's restart may have arrived during the wait
                catching.records.cut(ctx.head.mark)
                break
        return ctx.head.round > first

    async def _wait_for(self, last: ChainPosition) -> None:
        """Pauses between two tries, and says why now and then."""
        if monotonic_s() - self._reminded_s >= _REMIND_EVERY_S:
            self._reminded_s = monotonic_s()
            text = (
                f"the run has reached round {last.round}, and no peer gives that state yet. This peer waits, and does "
                "not train. If the peers of that round are gone for good, the founders must restart the run"
            )
            self.sink(events.Note(text=text, is_warning=True, holds_up="peer"))
        await asyncio.sleep(max(_RETRY_S, last.rules.charter.training.round_seconds / _RETRIES_A_ROUND))

    def _catching(self, met: Sequence[PeerId]) -> CatchUp:
        return CatchUp(self.run, self.store, self.caller, partial(self._donors, met), self.partials, self.sink)

    async def _donors(self, met: Sequence[PeerId], last: ChainPosition) -> list[PeerId]:
        await self.presence.look()
        self._tries += 1
        known, voters = self.presence.known, last.voter_set.peers
        # The voters of round 1 say nothing about a run that may be months old.
        named = sorted(voters) if last.round else ()
        others = [peer for peer in dict.fromkeys((*known, *named, *met)) if peer != self.me]
        return choose_donors(others, voters, known, f"{self.me}/{self._tries}")


def _must_leave_chain(ctx: Context) -> bool:
    return ctx.replica.is_restart_due or ctx.inbox.better_chain_peer is not None
