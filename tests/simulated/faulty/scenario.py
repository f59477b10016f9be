"""A simulated swarm with one faulty peer, and the measurement of what that peer achieves.

A swarm is of one of three kinds: four members with a "plain" mean, four members with a "secure" sum, or an "open" run
with the founder's server and four volunteers, which is founded as public. A `Layout` varies these.

Honest updates are a common direction plus noise. The *progress* of a round is its committed mean along that direction,
so an honest round has a progress of about 1, and a negative one undoes training.
"""

import asyncio
import math
import re
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import count, pairwise
from typing import Any

import numpy as np
import pytest

from benchmarks.memory_network import Link
from peers.founding.faults import with_faults
from swarm import events
from swarm.chain.fault_proofs import Examined
from swarm.chain.records import Decided
from swarm.charter.manifest import Charter
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.round.attempts.lead import Leader
from swarm.round.checking.examination import examine_evidence
from swarm.round.context import Context
from swarm.storage.head import Head
from tests.charters import (
    CHUNK_ELEMENTS,
    CHUNKS,
    FOUR_MEMBERS,
    ROUND_S,
    founded_charter,
    shrink_charter,
)
from tests.governing import change_charter
from tests.simulated.chaos.invariants import check_bugs
from tests.simulated.swarm_helpers import id_of, number_of, round_context, swarm_events
from tests.simulation import FakeTrainer, Simulation

MEMBERS = len(FOUR_MEMBERS)
OPEN_RUN_PEERS = 5
SERVER = 0
WITNESS = 90
DIALABLE_PEERS = {0, 1, 2, 3}
"""The other volunteers of an open run are behind NAT."""
UPDATE_RMS = 0.01
UPDATE_COSINE = 0.1
"""The cosine between honest updates, as late in a real run."""
INNER_STEPS = 8
MIN_ROUNDS = 3
"""An unharmed run commits at least this many rounds. That is enough for a fault that strikes in the first one."""
MAX_PAUSE_S = 160.0
"""Followers give up on a leader that is still connected after 141 s."""
WITHHOLDING_WARNING = "has again not shown how it computed a mean"
TWO_REGIONS = ("DE",) * 3 + ("JP",) * 3
LOSS_PER_ROUND = 0.1
"""The share by which a step of one honest mean lowers the held-out loss."""


def common_direction(chunks: int) -> np.ndarray:
    """Return the direction that all honest updates have in common."""
    return np.random.default_rng(1).standard_normal(CHUNK_ELEMENTS * chunks).astype(np.float32)


@dataclass(frozen=True)
class Layout:
    """A swarm of one of the three kinds, and how it differs from the usual one."""

    kind: str = "plain"
    countries: tuple[str, ...] = FOUR_MEMBERS
    """The country of each member's peer. The faulty peer is in the first one. An open run has `open_peers` instead."""
    has_witness: bool = False
    """Whether a witness votes too, with which the run tolerates one fault."""
    is_faulty_peer_auxiliary: bool = False
    open_peers: int = OPEN_RUN_PEERS
    admitted: frozenset[int] = frozenset()
    """The peers of an open run that have the founder's passport instead of being volunteers."""
    chunks: int = CHUNKS
    tables: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Changes to the charter, as for `change_charter`."""
    honest_rounds: int = 1
    """How many rounds precede the fault, at least. A volunteer owns chunks only after three."""
    seed: int = 0

    def make_charter(self) -> Charter:
        charter = founded_charter(self.kind, countries=self.countries)
        if self.has_witness:
            charter = with_faults(change_charter(charter, genesis={"witnesses": (id_of(WITNESS),)}), 1)
        if self.seed:  # the order of leaders and the voters' samples follow from the run's id
            charter = change_charter(charter, run={"name": f"{self.kind}-{self.seed}"})
        return shrink_charter(change_charter(charter, **self.tables), self.chunks)


# Each chunk costs time, so the members of the usual layouts own only one each.
PLAIN = Layout(chunks=MEMBERS)
SECURE = Layout("secure", chunks=MEMBERS)
OPEN = Layout("open", honest_rounds=3)
EACH_KIND = [pytest.param(layout, id=layout.kind) for layout in (PLAIN, SECURE, OPEN)]
THREE_MEMBERS = Layout(countries=("DE",) * 3, chunks=3)
THREE_AND_A_WITNESS = replace(THREE_MEMBERS, has_witness=True)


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
    """The kinds of events and of evidence that blamed an honest peer."""
    named_by: list[int]
    """The honest peers that have reported the faulty one as a forger."""
    proofs: dict[int, list[str]]
    """For each honest peer that has evidence against the faulty one, the kinds of its files, which all verify."""

    def assert_unharmed(self, min_progress: float = 0.6) -> None:
        """Assert that the run has not forked, blamed an honest peer, stalled, or lost its progress in any round."""
        assert not self.forked_rounds, self
        assert not self.false_accusations, self
        assert self.pause_s < MAX_PAUSE_S, self
        assert self.rounds >= MIN_ROUNDS, self
        assert self.min_progress > min_progress, self

    def assert_convicted(self, kind: str = "forged_mean") -> None:
        """Assert that an honest peer has named the faulty one, and keeps a file of this kind that proves its fault."""
        assert any(kind in self.proofs.get(number, ()) for number in self.named_by), self

    def has_accusation(self, text: str) -> bool:
        """Return whether an honest peer's report about the faulty one contains this text."""
        return any(text in accusation for accusation in self.accusations)


class Scenario:
    """A swarm whose peer `faulty` a test corrupts with `override` or `spoil_update`, before it calls `observe`."""

    def __init__(self, layout: Layout, patch: pytest.MonkeyPatch) -> None:
        self.layout = layout
        self.patch = patch
        link = Link(min_latency_s=0.01, max_latency_s=0.05)
        self.sim = Simulation(layout.make_charter(), seed=layout.seed, link=link)
        self.sim.training_s = lambda: ROUND_S if layout.kind == "secure" else ROUND_S / INNER_STEPS
        self.direction_N = common_direction(layout.chunks)
        self.faulty = -1
        """The faulty peer's number, once `start` has chosen it."""
        self.first_round = 0
        """The first round of the fault."""
        self.spoil_update: Callable[[Update], Update] = lambda update: update
        """Is applied to each update of the faulty peer."""
        self.strikes = Counter[str]()
        """How often each overridden function has taken its faulty path."""
        self.calls: set[tuple[int, int]] = set()
        """The rounds and attempts to which the faulty peer has called the others."""
        self._commit_times_s: list[float] = []
        patch.setattr(FakeTrainer, "make_update", lambda trainer, head: self._make_update(trainer, head))

    def _make_update(self, trainer: FakeTrainer, head: Head) -> Update:
        noise_N = trainer._random.standard_normal(self.direction_N.size)
        unit_N = math.sqrt(UPDATE_COSINE) * self.direction_N + math.sqrt(1 - UPDATE_COSINE) * noise_N
        update_N = np.zeros(head.base_N.size, np.float32)
        update_N[: self.direction_N.size] = UPDATE_RMS * unit_N

        training = self.sim.charter.training
        tokens = INNER_STEPS * training.batch_size * training.sequence_length
        update = Update(update_N, tokens, step_s=ROUND_S / INNER_STEPS)
        if trainer is self.sim.trainers.get(self.faulty):
            return self.spoil_update(update)
        return update

    async def start(self, *, leads: bool) -> None:
        """Run the honest rounds, and choose a faulty peer that does or does not lead the next round's first attempt."""
        layout = self.layout
        await self._start_peers()
        await self.sim.until_round(layout.honest_rounds)

        # Peer 0 observes the run, so it is never the faulty one.
        candidates = [number for number in range(1, len(layout.countries)) if self.is_near(number)]
        if layout.kind == "open" or layout.is_faulty_peer_auxiliary:
            candidates = [1]
        while self.faulty < 0:
            leader = self.first_leader()
            self.faulty = next((number for number in candidates if (number == leader) == leads), -1)
            if self.faulty < 0:
                await self.sim.until_round(self.sim.committed(0) + 1)

        self.faulty_id = id_of(self.faulty)
        self.faulty_ctx = round_context(self.sim, self.faulty)
        self.first_round = self.sim.committed(0) + 1
        self.honest = [number for number in self.sim.peers if number not in (self.faulty, WITNESS)]
        self._commit_times_s.append(asyncio.get_running_loop().time())
        self.sim.peers[0].on_event = self._on_event

    async def _start_peers(self) -> None:
        layout = self.layout
        if layout.kind == "open":
            for number in range(layout.open_peers):
                is_admitted = number in layout.admitted
                dialable = number in DIALABLE_PEERS
                await self.sim.start(number, trains=number != SERVER, dialable=dialable, is_admitted=is_admitted)
            return

        for number, country in enumerate(layout.countries):
            is_auxiliary = layout.is_faulty_peer_auxiliary and number == 1
            await self.sim.start(number, jurisdiction=country, trains=not is_auxiliary)
        if layout.has_witness:
            await self.sim.start_witness(WITNESS)

    def is_near(self, number: int) -> bool:
        """Return whether a member's peer is in the faulty peer's region."""
        return self.layout.countries[number] == self.layout.countries[0]

    def first_leader(self) -> int:
        """Return the leader of the open round's first attempt."""
        return number_of(self.sim, round_context(self.sim, 0).ballot(1).leader)

    def is_faulty(self, ctx: Context, *_: Any) -> bool:
        """Return whether a context is the faulty peer's. This suits `override` for functions that take it first."""
        return ctx is self.faulty_ctx

    def _on_event(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.RoundCommitted):
            self._commit_times_s.append(asyncio.get_running_loop().time())

    def override(self, owner: Any, name: str, is_faulty: Callable[..., bool], faulty: Callable[..., Any]) -> None:
        """Replace a function of a class or module with `faulty`, in calls whose arguments satisfy `is_faulty`.

        `faulty` receives the honest function before those arguments.
        """
        honest = getattr(owner, name)

        def dispatch(*arguments: Any, **keywords: Any) -> Any:
            if not is_faulty(*arguments):
                return honest(*arguments, **keywords)
            self.strikes[name] += 1
            return faulty(honest, *arguments, **keywords)

        self.patch.setattr(owner, name, dispatch)

    def override_leader(self, name: str, faulty: Callable[..., Any]) -> None:
        """Replace a method of `Leader` for the faulty peer."""
        self.override(Leader, name, lambda leader, *_: leader._ctx is self.faulty_ctx, faulty)

    def require_struck(self, name: str) -> None:
        """Fail the test unless an override has taken effect."""
        if not self.strikes[name]:
            pytest.fail(f"the fault in {name} has never happened")

    async def call_to_own_attempt(self) -> None:
        """Let the faulty peer call all peers to the next attempt that it leads. A volunteer makes one up."""
        ctx = self.faulty_ctx
        if ctx.me in ctx.voter_set.eligible_leaders:
            ballot = self._next_own_ballot()
            ctx.inbox.called_attempt = ballot.attempt
            ctx.inbox.changed.fire()
        else:
            ballot = wire.Ballot(ctx.latest_attempt + 1, ctx.me)

        if (ctx.round, ballot.attempt) not in self.calls:
            self.calls.add((ctx.round, ballot.attempt))
            await ctx.peer.push(map(id_of, self.honest), wire.CallToAttempt(ctx.round, ballot, awaits_steps=True))

    def _next_own_ballot(self) -> wire.Ballot:
        ctx = self.faulty_ctx
        later_attempts = count(max(ctx.open_round.attempt, ctx.inbox.called_attempt) + 1)
        ballots = (ctx.ballot(attempt) for attempt in later_attempts if attempt % 8)  # every eighth omits updates
        return next(ballot for ballot in ballots if ballot.leader == ctx.me)

    async def keep_calling(self) -> None:
        """Call all peers away from every attempt that another peer leads."""
        ctx = self.faulty_ctx
        while True:
            attempt = max(1, ctx.open_round.attempt, ctx.inbox.called_attempt)
            if ctx.ballot(attempt).leader != ctx.me:
                await self.call_to_own_attempt()
            await asyncio.sleep(0.25)

    def assert_calls_ignored(self) -> None:
        """Assert that the faulty peer has called the others away from honest leaders, and that nobody has come."""
        attempts = swarm_events(self.sim, events.AttemptStarted, self.honest)
        honest_rounds = {event.round for event in attempts if event.attempt == 1 and event.leader != self.faulty_id}
        contested_rounds = honest_rounds & {round_number for round_number, _ in self.calls}
        assert contested_rounds
        assert {event.attempt for event in attempts if event.round in contested_rounds} == {1}

    def abort_reasons(self) -> set[str]:
        """Return the reasons for which honest peers have given up attempts."""
        return {event.reason for event in swarm_events(self.sim, events.RoundAborted, self.honest)}

    def evidence(self, number: int) -> list[Examined]:
        """Return what a peer's evidence files prove. Raises ProtocolError if one of them does not verify."""
        store = self.sim.peers[number].store
        files = (store.load_evidence(name) for name in store.evidence_names())
        return [examine_evidence(self.sim.run_info, data) for data in files if data is not None]

    def named_by(self) -> list[int]:
        """Return the honest peers that have reported the faulty one as a forger."""
        refusals = {number: self.sim.peers[number].events_of(events.OwnerRefused) for number in self.honest}
        return [number for number in self.honest if any(event.peer == self.faulty_id for event in refusals[number])]

    def records(self, number: int = 0) -> list[Decided]:
        """Return the records that a peer has committed since the fault began."""
        rounds = range(self.first_round, self.sim.committed(number) + 1)
        return [self.sim.decided(number, round_number) for round_number in rounds]

    async def observe(
        self, *faults: Coroutine[Any, Any, None], rounds: int = MIN_ROUNDS, limit_s: int = 200
    ) -> Outcome:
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

        outcome = self.measure()
        print(outcome)
        return outcome

    def measure(self) -> Outcome:
        """Return the outcome so far. Raises RuntimeError if a peer has crashed."""
        try:
            check_bugs(self.sim)
        except AssertionError as error:
            raise RuntimeError("a peer has crashed") from error

        means = self.committed_means()
        honest_projection = float(self.direction_N @ self.direction_N) * UPDATE_RMS * math.sqrt(UPDATE_COSINE)
        progress = [float(mean_N @ self.direction_N) / honest_projection for mean_N in means]
        growths = [float(np.sqrt(np.mean(mean_N**2))) / UPDATE_RMS for mean_N in means]
        times_s = [*self._commit_times_s, asyncio.get_running_loop().time()]
        accusations, false_accusations = self._accusations()

        proofs: dict[int, list[str]] = {}
        for number in self.honest:
            for examined in self.evidence(number):
                if examined.finding.culprits == (self.faulty_id,):
                    proofs.setdefault(number, []).append(examined.kind)
                else:
                    false_accusations.add(examined.kind)
        return Outcome(
            rounds=len(means),
            mean_progress=round(float(np.mean(progress or [0])), 2),
            min_progress=round(min(progress, default=0), 2),
            growth=round(max(growths, default=0), 2),
            forked_rounds=self._forked_rounds(),
            pause_s=round(max(later - earlier for earlier, later in pairwise(times_s))),
            accusations=sorted(accusations),
            false_accusations=sorted(false_accusations),
            named_by=self.named_by(),
            proofs=proofs,
        )

    def _forked_rounds(self) -> list[int]:
        digests: dict[int, set[bytes]] = {}
        for number in self.honest:
            for record in self.records(number):
                digests.setdefault(record.value.round, set()).add(record.digest)
        return sorted(round_number for round_number, variants in digests.items() if len(variants) > 1)

    def committed_means(self) -> list[np.ndarray]:
        """Return the means of the records since the fault began."""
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
                is_blame |= isinstance(event, events.Note) and WITHHOLDING_WARNING in event.text
                is_remark = isinstance(event, events.FrameRefused | events.Note | events.SecureSumEnded)
                short_id = self.faulty_id[-8:]
                names_faulty_peer = (is_blame or is_remark) and short_id in repr(event)
                if names_faulty_peer:
                    text = getattr(event, "reason", "") or getattr(event, "text", "is barred")
                    # Ids and numbers are masked, so that reports of one kind collapse into one.
                    accusations.add(re.sub(r"\S*[\d…]\S*", "#", text)[:120])
                elif is_blame:
                    false_accusations.add(type(event).__name__)
        return accusations, false_accusations

    def score_on_held_out_text(self) -> None:
        """Give every trainer held-out text, whose loss falls as the base moves along the honest direction."""
        direction_N = self.direction_N
        honest_projection = float(direction_N @ direction_N) * UPDATE_RMS * math.sqrt(UPDATE_COSINE)

        def loss(base_N: np.ndarray) -> float:
            # Means are subtracted from the base.
            return math.exp(LOSS_PER_ROUND * float(base_N[: direction_N.size] @ direction_N) / honest_projection)

        for trainer in self.sim.trainers.values():
            trainer.scores = loss

    def failed_sums(self) -> int:
        """Return how many attempts with updates have failed or were rejected since the fault began."""
        records = [record for record in self.records() if not record.value.is_empty]
        rosters = swarm_events(self.sim, events.RosterReady, self.honest)
        last_round = max((record.value.round for record in records), default=math.inf)
        attempts = {(event.round, event.attempt) for event in rosters if self.first_round <= event.round <= last_round}
        return len(attempts) - sum(not record.value.is_rejected for record in records)

    def oppose_updates(self, norm: float, claim_factor: int = 1) -> None:
        """Turn the faulty peer's updates against the honest direction.

        They get `norm` times the honest norm, and claim `claim_factor` times the honest tokens.
        """

        def spoil(update: Update) -> Update:
            self.strikes["update"] += 1
            update.update_N[: self.direction_N.size] = -norm * UPDATE_RMS * self.direction_N
            return replace(update, tokens=claim_factor * update.tokens)

        self.spoil_update = spoil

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
async def running_scenario(layout: Layout, *, leads: bool = False) -> AsyncGenerator[Scenario]:
    """Start a swarm and choose its faulty peer. At the end, stop it and undo all overrides.

    Args:
        layout: The swarm.
        leads: Whether the faulty peer leads the first attempt of the fault's first round. A volunteer cannot.
    """
    with pytest.MonkeyPatch.context() as patch:
        scenario = Scenario(layout, patch)
        try:
            await scenario.start(leads=leads)
            yield scenario
        finally:
            await scenario.sim.finish()
