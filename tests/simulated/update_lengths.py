"""An honest run whose updates change their lengths as much as they can. Measures its means against their limits.

Real engines run in virtual time, with guards, int2, error feedback and four fragments. A `Learner` makes the steps:
`ModelFreeLearner` in CI, and a transformer in `tests/lab/lengths.py`.

Shape letters: N elements of the model, n of a chunk.
"""

import asyncio
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import median
from typing import Any, Protocol
from unittest.mock import patch

import numpy as np
from msgspec.structs import replace

from peers.founding.pacing import OVERLAPPED_OUTER, with_codec
from peers.training.learning_rate import share_by_tokens
from swarm import events
from swarm.chain.owner_statements import is_proof
from swarm.chain.run import Run
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter, Mean, Outer, Recipe
from swarm.charter.needs import with_needs
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.inspector import Inspector
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH, rms_of
from swarm.reduce.open_sums import ClosedSum
from swarm.storage.head import Head
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid, Vector
from tests.governing import make_amendment
from tests.simulated.swarm_helpers import ROUND_S, counted_peers, round_context, wait_until
from tests.simulation import MEMBER_KEYS, FakeTrainer, Simulation, make_charter, with_timed_rounds

SERVERS = 3
"""The member's auxiliary peers. They hold all votes, so trainers may come and go at once."""
FRAGMENTS = 4
STEP_TOKENS = 32
INNER_LR = 1e-3
LAPTOP, GPU, RARE_TOKENS_PEER, CROWD = 3, 4, 5, 6
"""Numbers of peers; the crowd's begin at `CROWD`."""


class Learner(Protocol):
    base_N: Vector
    """The initial weights."""

    def train(self, number: int, weights_N: Vector, rates: Sequence[float]) -> None:
        """Makes one step of a peer for each rate, in place."""


class ModelFreeLearner:
    """Steps like AdamW's without a model: towards a goal, with noise. Only the foreigner trains the last quarter."""

    def __init__(self, elements: int) -> None:
        self._random = np.random.default_rng(0)
        self.base_N, self.goal_N = self._random.standard_normal((2, elements), np.float32)
        self._sizes_N = np.exp(self._random.uniform(-2, 0, elements)).astype(np.float32)

    def train(self, number: int, weights_N: Vector, rates: Sequence[float]) -> None:
        noise_N = self._random.standard_normal(weights_N.size, np.float32) * float(np.linalg.norm(rates))
        moved_N = self._sizes_N * (np.sign(self.goal_N - weights_N) * (0.4 * sum(rates)) + noise_N)
        moved_N[weights_N.size * 3 // 4 :] *= 1 if number == RARE_TOKENS_PEER else 1e-4
        weights_N += moved_N


def charter_for(base_N: Vector, chunk_elements: int, warmup_steps: int, servers: int, outer: Outer) -> Charter:
    """The settings of `tapestry found` for home links, with so small a model."""
    made = make_charter(servers, elements=base_N.size, chunk_elements=chunk_elements, ceiling_s=10.0)
    made = replace(
        with_codec(with_timed_rounds(made, ROUND_S), "int2"), outer=outer, aggregation=Mean(guarded=True, checked=True)
    )
    outer_VN = Run(made).outer_optimizer.zero_state(base_N.size)
    digest = state_digest(Grid(base_N.size, chunk_elements), base_N, outer_VN).hex()
    training = replace(
        made.training,
        fragments=FRAGMENTS,
        inner_steps=30,
        inner_lr=INNER_LR,
        batch_size=1,
        sequence_length=STEP_TOKENS,
        recipe=Recipe(beta2=0.95, warmup_steps=warmup_steps),
    )
    model = replace(made.model, config_json='{"model_type": "llama"}', state_digest=digest)
    return with_needs(replace(made, training=training, model=model))


class Fleet:
    """A run of a learner's peers."""

    def __init__(
        self,
        learner: Learner,
        chunk_elements: int,
        warmup_steps: int,
        servers: int = SERVERS,
        outer: Outer = OVERLAPPED_OUTER,
    ) -> None:
        self.sim = Simulation(charter_for(learner.base_N, chunk_elements, warmup_steps, servers, outer))
        self.sim._base_N = learner.base_N.copy()
        self._learner = learner
        self.steps: dict[int, int] = {}
        """Steps in a round, by peer."""
        self.tokens = 0
        self._unsent: dict[int, Vector] = {}

    @contextmanager
    def training(self) -> Generator[None]:
        def made(trainer: FakeTrainer, head: Head) -> Update:
            return self.update(next(number for number, each in self.sim.trainers.items() if each is trainer), head)

        with patch.object(FakeTrainer, "make_update", made):
            yield

    def update(self, number: int, head: Head) -> Update:
        charter = head.rules.charter
        steps = self.steps.get(number, 1)
        counts = range(self.tokens, self.tokens + steps * STEP_TOKENS, STEP_TOKENS)
        shares = (share_by_tokens(charter.training, charter.lr_decay, head.round + 1, count) for count in counts)
        self.tokens += steps * STEP_TOKENS
        weights_N = head.base_N[:] - self._unsent.get(number, 0)
        peak = charter.training.inner_lr * (head.step_settings.inner_lr_factor if head.step_settings else 1)
        self._learner.train(number, weights_N, [peak * share for share in shares])
        unsent_N = self._unsent[number] = head.base_N[:] - weights_N
        update_N = np.zeros_like(unsent_N)
        fragments = self.sim.run_info.fragments
        for there, here in fragments.chunk_slices(fragments.of_round(head.round + 1)):
            update_N[here], unsent_N[there] = unsent_N[there], 0
        return Update(update_N, steps * STEP_TOKENS, step_s=0.1)

    async def set_trainers(self, steps: dict[int, int], behind_nat: Collection[int] = ()) -> None:
        """From now on exactly these peers train."""
        for number in self.steps.keys() - steps.keys():
            self.sim.kill(number)
            self._unsent.pop(number, None)
        coming = sorted(steps.keys() - self.steps.keys())
        self.steps = steps
        for number in coming:
            await self.sim.start(number, dialable=number not in behind_nat)

    async def start_servers(self) -> None:
        for number in range(len(self.sim.charter.genesis.peers)):
            await self.sim.start(number, trains=False)

    async def rounds(self, count: int) -> None:
        await self.sim.until_round(self.sim.committed(0) + count, 0, within_s=120 + 12 * ROUND_S * count)

    async def amend(self, **tables: Any) -> None:
        ctx = round_context(self.sim, 0)
        await ctx.replica.store.save_document(
            f"{ctx.round}.json", make_amendment(ctx.run.rules, MEMBER_KEYS[:1], **tables)
        )

    async def roll_back(self) -> int:
        """Restarts the run from the servers' newest checkpoint, and returns its round."""
        sim = self.sim
        number = max(each for each in sim.peers[0].store.snapshots() if each < sim.committed(0))
        restart = restarts.new_restart(
            sim.charter,
            term=1,
            round_number=number,
            record=sim.decided(0, number).digest.hex() if number else "",
            voting_peers=[("", sim.peers[server].id) for server in range(SERVERS)],
            witnesses=(),
        )
        signed = restarts.sign_restart(restarts.SignedRestart(restart=restart), sim.charter, MEMBER_KEYS[0])
        for server in range(SERVERS):
            round_context(sim, server).replica.receive_restarts((restarts.encode(signed),))
        await wait_until(lambda: round_context(sim, 0).voter_set.term > 0)
        return number


@dataclass
class Phase:
    """Some rounds of the run."""

    name: str
    rounds: int = 0
    most_counted: int = 0
    """Peers in one round."""
    failed_attempts: int = 0
    refused: int = 0
    """Reports of wrong or disputed means, and of updates that were left out as too long."""
    means: int = 0
    scaled: int = 0
    """Means that their owners scaled down."""
    longest: float = 0.0
    """The longest mean, as a share of its limit."""
    refused_from: float = 0.0
    """A fault that multiplies the median busy mean by more than this is refused."""


FAULTS: dict[str, Callable[[Vector, Vector], Vector]] = {
    "honest": lambda mean_n, noise_n: mean_n,
    "negated": lambda mean_n, noise_n: -mean_n,
    "noise": lambda mean_n, noise_n: noise_n,
    "halved": lambda mean_n, noise_n: mean_n / 2,
    "doubled": lambda mean_n, noise_n: mean_n * 2,
    "plus noise of its length": lambda mean_n, noise_n: mean_n + noise_n,
    "plus noise of half its length": lambda mean_n, noise_n: mean_n + noise_n / 2,
    "half mean, half noise": lambda mean_n, noise_n: (mean_n + noise_n) / 2,
}


@contextmanager
def spoilt_copies() -> Generator[dict[str, list[tuple[float, bool]]]]:
    """Beside each result, owners make one with each fault. Yields their agreements, and whether each is refused."""
    found = {name: [] for name in FAULTS}
    random = np.random.default_rng(0)
    real = Inspector.attach_products

    def with_products(inspector: Inspector, mean: Any, updates: GuardedSum | None) -> Any:
        if (honest := real(inspector, mean, updates)).products and isinstance(mean, wire.ChunkResult):
            mean_n = updates.sum_n
            codec = inspector.run.result_codec
            noise_n = random.standard_normal(mean_n.size, np.float32) * np.float32(rms_of(mean_n))
            for name, spoil in FAULTS.items():
                data = memoryview(codec.encode(spoil(mean_n, noise_n)))
                assert name != "honest" or data == mean.data
                made = inspector._statement(real(inspector, replace(mean, data=data), updates))
                found[name].append((made.agreement, is_proof(made)))
        return honest

    with patch.object(Inspector, "attach_products", with_products):
        yield found


@dataclass
class EventfulRun:
    """Plays the run. `crowd` is the largest number of trainers."""

    fleet: Fleet
    crowd: int
    notify: Callable[[Phase], None] = lambda phase: None
    phases: list[Phase] = field(default_factory=list[Phase])
    _shares: list[float] = field(default_factory=list[float])

    async def play(self) -> list[Phase]:
        bounded = Inspector.apply_limits

        def measuring(inspector: Inspector, chunk: int, taken: ClosedSum, *more: Any) -> ClosedSum:
            if taken.counted:
                most = inspector.limits.max_rms(chunk, inspector.roster.bitmap(taken.counted))
                self._shares.append(rms_of(taken.values_n) / most)
            return bounded(inspector, chunk, taken, *more)

        with self.fleet.training(), patch.object(Inspector, "apply_limits", measuring):
            await self._play()
            await self.fleet.sim.finish()
        assert not self.fleet.sim.errors
        assert not self.fleet.sim.network.errors
        return self.phases

    async def _play(self) -> None:
        fleet = self.fleet
        once = FRAGMENTS
        crowd = dict.fromkeys(range(CROWD, CROWD + self.crowd), 2)
        hidden = [number for number in crowd if number % 5 > 1]
        await fleet.start_servers()
        await self._phase("a laptop warms up, 1 step a round", 2 * once, {LAPTOP: 1})
        await self._phase("a GPU follows in the warm-up, 100 steps", once, {GPU: 100})
        await self._phase("the laptop again", 4 * once, {LAPTOP: 1})
        await self._phase("the GPU beside the laptop", once + 1, {LAPTOP: 1, GPU: 100})
        await self._phase("the laptop is left alone", once, {LAPTOP: 1})
        await self._phase(f"{self.crowd} peers", 2 * once, crowd, hidden)
        await self._phase("one of them", once + 1, {CROWD: 2})
        await self._phase(f"{self.crowd} peers again", once, crowd, hidden)
        few = dict.fromkeys(range(CROWD, CROWD + 2), 2)
        await self._phase("a peer with rare tokens joins two", once + 1, few | {RARE_TOKENS_PEER: 8})
        await fleet.amend(training={"inner_lr": 10 * INNER_LR})
        await self._phase("ten times the rate", once + 2, few)
        await fleet.amend(training={"inner_lr": INNER_LR, "round_seconds": 10 * ROUND_S})
        await self._phase("the first rate, and rounds ten times as long", once + 2, dict.fromkeys(few, 20))
        ends = {"from_round": fleet.sim.committed(0) + 2, "rounds": once}
        await fleet.amend(training={"round_seconds": ROUND_S}, lr_decay=ends)
        await self._phase("decay to a hundredth", 5 * once, few)
        await fleet.amend(lr_decay={"from_round": 0})
        await self._phase("the decay is called off", once + 2, few)
        await fleet.roll_back()
        await self._phase("after a rollback", once, few)

    async def _phase(self, name: str, rounds: int, steps: dict[int, int], behind_nat: Collection[int] = ()) -> None:
        sim = self.fleet.sim
        phase = Phase(name, rounds)
        for peer in sim.peers.values():
            peer.event_log.clear()
        self._shares.clear()
        await self.fleet.set_trainers(steps, behind_nat)
        for _ in range(rounds):
            await self.fleet.rounds(1)
            phase.most_counted = max(phase.most_counted, len(counted_peers(sim, 0)))
        await asyncio.sleep(1)
        seen = [event for peer in sim.peers.values() for event in peer.event_log]
        phase.failed_attempts = len(sim.peers[0].events_of(events.RoundAborted))
        phase.refused = sum(isinstance(event, events.OwnerRefused) for event in seen)
        notes = [event.text for event in seen if isinstance(event, events.Note)]
        phase.refused += sum("too long for" in text or "averaged another update" in text for text in notes)
        phase.means, phase.scaled = len(self._shares), sum(share > 1 for share in self._shares)
        phase.longest = round(max(self._shares), 3)
        phase.refused_from = round(MAX_QUANTISATION_GROWTH / median(sorted(self._shares)[len(self._shares) * 3 // 4 :]))
        self.phases.append(phase)
        self.notify(phase)
