"""A simulated swarm with one faulty peer, and the measurement of what that peer achieves.

A swarm is of one of three kinds: four members with a "plain" mean, four members with a "secure" sum, or an "open" run
with the founder's server and eight volunteers.

Honest updates are a common direction plus noise. The *progress* of a round is its committed mean along that direction,
so an honest round has a progress of about 1, and a negative one undoes training.
"""

import asyncio
import math
import re
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from itertools import count, pairwise
from typing import Any

import numpy as np
import pytest

from benchmarks.memory_network import Link
from swarm import events
from swarm.chain.records import Decided
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.round.lead import Leader
from swarm.storage.head import Head
from tests.simulated.chaos.invariants import check_bugs
from tests.simulated.faulty.charters import CHUNK_ELEMENTS, CHUNKS, ROUND_S, founded_charter, shrink_charter
from tests.simulated.swarm_helpers import round_context, voting_peers
from tests.simulation import FakeTrainer, Simulation

MEMBERS = 4
OPEN_RUN_PEERS = 9
SERVER = 0
DIALABLE_PEERS = {0, 1, 2, 3, 4}
"""The other volunteers of an open run are behind NAT."""
UPDATE_RMS = 0.01
UPDATE_COSINE = 0.1
"""The cosine between honest updates, as late in a real run."""
INNER_STEPS = 8
ROUNDS = 6
MAX_PAUSE_S = 160.0
"""Followers give up on a leader that is still connected after 141 s."""
DIRECTION_N = np.random.default_rng(1).standard_normal(CHUNK_ELEMENTS * CHUNKS).astype(np.float32)
"""The direction that all honest updates have in common."""
KINDS = ("plain", "secure", "open")
UNSOLVED = pytest.mark.xfail(strict=True, raises=AssertionError, reason="the protocol does not tolerate this fault yet")


def unsolved(*parameters: object) -> Any:
    """Return a test case in which the faulty participant still has its way."""
    return pytest.param(*parameters, marks=UNSOLVED)


@dataclass
class Outcome:
    """What the honest peers committed and reported while the fault lasted."""

    rounds: int
    mean_progress: float
    min_progress: float
    growth: float
    """The norm of the longest committed mean, as a multiple of an honest update's."""
    forked_rounds: list[int]
    pause_s: float
    """The longest time without a round of updates."""
    accusations: list[str]
    """What honest peers reported about the faulty one."""
    false_accusations: list[str]
    """The kinds of events that blamed an honest peer."""

    def assert_unharmed(self, min_progress: float = 0.6) -> None:
        """Assert that the run has not forked, blamed an honest peer, stalled, or lost its progress in any round."""
        assert not self.forked_rounds, self
        assert not self.false_accusations, self
        assert self.pause_s < MAX_PAUSE_S, self
        assert self.rounds >= ROUNDS // 2, self
        assert self.min_progress > min_progress, self


class Scenario:
    """A swarm whose peer `faulty` a test corrupts with `override` or `spoil_update`, before it calls `observe`."""

    def __init__(self, kind: str, patch: pytest.MonkeyPatch) -> None:
        self.kind = kind
        self.patch = patch
        charter = shrink_charter(founded_charter(kind))
        self.sim = Simulation(charter, link=Link(min_latency_s=0.01, max_latency_s=0.05))
        self.sim.training_s = lambda: ROUND_S if kind == "secure" else ROUND_S / INNER_STEPS
        self.faulty = -1
        """The faulty peer's number, once `start` has chosen it."""
        self.first_round = 0
        """The first round of the fault."""
        self.spoil_update: Callable[[Update], Update] = lambda update: update
        """Is applied to each update of the faulty peer."""
        self._commit_times_s: list[float] = []
        patch.setattr(FakeTrainer, "make_update", lambda trainer, head: self._make_update(trainer, head))

    def _make_update(self, trainer: FakeTrainer, head: Head) -> Update:
        noise_N = trainer._random.standard_normal(DIRECTION_N.size)
        unit_N = math.sqrt(UPDATE_COSINE) * DIRECTION_N + math.sqrt(1 - UPDATE_COSINE) * noise_N
        update_N = np.zeros(head.base_N.size, np.float32)
        update_N[: DIRECTION_N.size] = UPDATE_RMS * unit_N

        training = self.sim.charter.training
        tokens = INNER_STEPS * training.batch_size * training.sequence_length
        update = Update(update_N, tokens, step_s=ROUND_S / INNER_STEPS)
        if trainer is self.sim.trainers.get(self.faulty):
            return self.spoil_update(update)
        return update

    async def start(self) -> None:
        """Run three honest rounds, and then choose a voter other than the server as the faulty peer."""
        is_open = self.kind == "open"
        for number in range(OPEN_RUN_PEERS if is_open else MEMBERS):
            is_server = is_open and number == SERVER
            await self.sim.start(number, trains=not is_server, dialable=number in DIALABLE_PEERS)
        await self.sim.until_round(3)

        dialable_voters = voting_peers(self.sim, 0) & DIALABLE_PEERS
        self.faulty = min(dialable_voters - {SERVER}, default=1)
        self.faulty_ctx = round_context(self.sim, self.faulty)
        self.first_round = self.sim.committed(0) + 1
        self.honest = [number for number in self.sim.peers if number != self.faulty]
        self._commit_times_s.append(asyncio.get_running_loop().time())
        self.sim.peers[0].on_event = self._on_event

    def _on_event(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.RoundCommitted):
            self._commit_times_s.append(asyncio.get_running_loop().time())

    def override(self, owner: Any, name: str, is_faulty: Callable[..., bool], faulty: Callable[..., Any]) -> None:
        """Replace a function of a class or module with `faulty`, in calls whose arguments satisfy `is_faulty`.

        `faulty` receives the honest function before those arguments.
        """
        honest = getattr(owner, name)

        def dispatch(*arguments: Any) -> Any:
            if is_faulty(*arguments):
                return faulty(honest, *arguments)
            return honest(*arguments)

        self.patch.setattr(owner, name, dispatch)

    def override_leader(self, name: str, faulty: Callable[..., Any]) -> None:
        """Replace a method of `Leader` for the faulty peer."""
        self.override(Leader, name, lambda leader, *_: leader._ctx is self.faulty_ctx, faulty)

    async def call_to_own_attempt(self) -> None:
        """Let the faulty voter call all peers to the next attempt that it leads."""
        ctx = self.faulty_ctx
        if ctx.me not in ctx.voter_set.eligible_leaders:
            return
        for attempt in count(max(ctx.open_round.attempt, ctx.inbox.called_attempt) + 1):
            ballot = ctx.ballot(attempt)
            takes_updates = attempt % 8 != 0  # every eighth attempt omits updates
            if ballot.leader == ctx.me and takes_updates:
                break
        ctx.inbox.called_attempt = ballot.attempt
        ctx.inbox.changed.fire()
        honest_ids = [self.sim.peers[number].id for number in self.honest]
        await ctx.peer.push(honest_ids, wire.CallToAttempt(ctx.round, ballot, awaits_steps=True))

    async def keep_calling(self) -> None:
        """Call all peers away from every attempt that another peer leads."""
        ctx = self.faulty_ctx
        while True:
            attempt = max(1, ctx.open_round.attempt, ctx.inbox.called_attempt)
            if ctx.ballot(attempt).leader != ctx.me:
                await self.call_to_own_attempt()
            await asyncio.sleep(0.25)

    def records(self, number: int = 0) -> list[Decided]:
        """Return the records that a peer has committed since the fault began."""
        rounds = range(self.first_round, self.sim.committed(number) + 1)
        return [self.sim.decided(number, round_number) for round_number in rounds]

    async def observe(self, *faults: Coroutine[Any, Any, None], rounds: int = ROUNDS, limit_s: int = 200) -> Outcome:
        """Run `faults` until `rounds` rounds of updates are committed or time is up, and judge by the honest disks."""
        tasks = [asyncio.create_task(fault) for fault in faults]
        for _ in range(limit_s):
            if len(self._commit_times_s) > rounds:
                break
            await asyncio.sleep(1.0)
        for task in tasks:
            if task.done():
                task.result()
            else:
                task.cancel()

        try:
            check_bugs(self.sim)
        except AssertionError as error:
            # A crash must not pass for the expected failure of an unsolved case.
            raise RuntimeError("a peer has crashed") from error
        outcome = self._measure()
        print(outcome)
        return outcome

    def _measure(self) -> Outcome:
        means = self._committed_means()
        honest_projection = float(DIRECTION_N @ DIRECTION_N) * UPDATE_RMS * math.sqrt(UPDATE_COSINE)
        progress = [float(mean_N @ DIRECTION_N) / honest_projection for mean_N in means]
        growths = [float(np.sqrt(np.mean(mean_N**2))) / UPDATE_RMS for mean_N in means]
        times_s = [*self._commit_times_s, asyncio.get_running_loop().time()]
        accusations, false_accusations = self._accusations()
        return Outcome(
            rounds=len(means),
            mean_progress=round(float(np.mean(progress or [0])), 2),
            min_progress=round(min(progress, default=0), 2),
            growth=round(max(growths, default=0), 2),
            forked_rounds=self._forked_rounds(),
            pause_s=round(max(later - earlier for earlier, later in pairwise(times_s))),
            accusations=sorted(accusations),
            false_accusations=sorted(false_accusations),
        )

    def _forked_rounds(self) -> list[int]:
        digests: dict[int, set[bytes]] = {}
        for number in self.honest:
            for record in self.records(number):
                digests.setdefault(record.value.round, set()).add(record.digest)
        return sorted(round_number for round_number, variants in digests.items() if len(variants) > 1)

    def _committed_means(self) -> list[np.ndarray]:
        results = {}
        for peer in self.sim.peers.values():
            results.update(peer.disk.results)
        codec = self.sim.run_info.result_codec
        means = []
        for record in self.records(self.honest[0]):
            if not record.value.keeps_base:
                chunks = [codec.decode(data, CHUNK_ELEMENTS) for data in results[record.digest]]
                means.append(np.concatenate(chunks))
        return means

    def _accusations(self) -> tuple[set[str], set[str]]:
        """Return the honest peers' reports about the faulty peer, and the kinds of events that blame anybody else."""
        accusations: set[str] = set()
        false_accusations: set[str] = set()
        for number in self.honest:
            for event in self.sim.peers[number].event_log:
                is_blame = isinstance(event, events.OwnerRefused | events.OwnerBarred | events.HardwareFault)
                is_remark = isinstance(event, events.FrameRefused | events.Note | events.SecureSumEnded)
                short_id = self.faulty_ctx.me[-8:]
                names_faulty_peer = (is_blame or is_remark) and short_id in repr(event)
                if names_faulty_peer:
                    text = getattr(event, "reason", "") or getattr(event, "text", "is barred")
                    # Ids and numbers are masked, so that reports of one kind collapse into one.
                    accusations.add(re.sub(r"\S*\d\S*", "#", text)[:90])
                elif is_blame:
                    false_accusations.add(type(event).__name__)
        return accusations, false_accusations

    def progress_with_one_opposed(self, share: float | None = None) -> float:
        """Return the least acceptable progress if a share of the weight pulls backwards with twice the usual norm.

        By default the share is that of one trainer among equals.
        """
        if share is None:
            share = 1 / len(self.sim.trainers)
        # Only a part of an honest update points along the common direction, but all of the opposed one does.
        backward_pull = share * 2 / math.sqrt(UPDATE_COSINE)
        margin = 0.3
        return 1 - share - backward_pull - margin


@asynccontextmanager
async def running_scenario(kind: str) -> AsyncGenerator[Scenario]:
    """Start a swarm of one of the `KINDS` and choose its faulty peer. At the end, stop it and undo all overrides."""
    with pytest.MonkeyPatch.context() as patch:
        scenario = Scenario(kind, patch)
        try:
            await scenario.start()
            yield scenario
        finally:
            await scenario.sim.finish()


def opposed_updates(norm: float, claim_factor: int = 1) -> Callable[[Update], Update]:
    """Return a function that turns an update against the honest direction.

    The update gets `norm` times the honest norm, and claims `claim_factor` times the honest tokens.
    """

    def spoil(update: Update) -> Update:
        update.update_N[: DIRECTION_N.size] = -norm * UPDATE_RMS * DIRECTION_N
        return replace(update, tokens=claim_factor * update.tokens)

    return spoil
