"""Plays an honest run in which the lengths of updates vary as much as they can, and compares its means to their limits.

Peers refuse a chunk's mean whose length (root mean square) is beyond a limit that follows from earlier rounds. An
honest run must never reach that limit, whatever happens to its trainers and its learning rate.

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

from peers.founding.pacing import OVERLAPPED_OUTER
from peers.training.learning_rate import share_by_tokens
from swarm import events
from swarm.chain.owner_statements import is_proof
from swarm.chain.run import Run
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter, Outer, Recipe
from swarm.charter.needs import with_needs
from swarm.legacy.checked_means import ProductInspector
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.inspector import Inspector
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH, rms_of
from swarm.reduce.open_sums import ClosedSum
from swarm.storage.head import Head
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid, Vector
from tests.charters import open_charter
from tests.governing import change_charter, make_amendment
from tests.simulated.chaos.invariants import check_bugs
from tests.simulated.steering import sign_as_founder
from tests.simulated.swarm_helpers import ROUND_S, counted_peers, round_context, swarm_events, wait_until
from tests.simulation import MEMBER_KEYS, FakeTrainer, Simulation

SERVERS = 3
"""The member's auxiliary peers. They hold all votes, so trainers may come and go at once."""
FRAGMENTS = 4
STEP_TOKENS = 32
INNER_LR = 1e-3
# The trainers' peer numbers.
LAPTOP = 3
GPU = 4
RARE_TOKENS_PEER = 5
FIRST_OF_CROWD = 6


class Learner(Protocol):
    """The model and the inner optimizer of all trainers."""

    base_N: Vector
    """The initial weights."""

    def train(self, number: int, weights_N: Vector, rates: Sequence[float]) -> None:
        """Make one step of a peer for each learning rate, in place."""


class ModelFreeLearner:
    """Imitates AdamW's steps without a model: each weight moves towards a goal at its own pace, with noise.

    The last quarter of the weights stands for the embeddings of rare tokens, which only `RARE_TOKENS_PEER` moves much.
    """

    def __init__(self, elements: int) -> None:
        self._random = np.random.default_rng(0)
        self.base_N, self.goal_N = self._random.standard_normal((2, elements), np.float32)
        self._paces_N = np.exp(self._random.uniform(-2, 0, elements)).astype(np.float32)

    def train(self, number: int, weights_N: Vector, rates: Sequence[float]) -> None:
        noise_N = self._random.standard_normal(weights_N.size, np.float32) * float(np.linalg.norm(rates))
        drift_N = np.sign(self.goal_N - weights_N) * (0.4 * sum(rates))
        movement_N = self._paces_N * (drift_N + noise_N)
        if number != RARE_TOKENS_PEER:
            movement_N[weights_N.size * 3 // 4 :] *= 1e-4
        weights_N += movement_N


def charter_for(
    base_N: Vector, chunk_elements: int, warmup_steps: int, servers: int, outer: Outer, round_s: float
) -> Charter:
    """Return a charter with the settings of `tapestry found` for home links, for these initial weights."""
    charter = open_charter(
        servers, round_s=round_s, codec="int2", elements=base_N.size, chunk_elements=chunk_elements, ceiling_s=10.0
    )
    charter = change_charter(charter, outer=outer)

    outer_VN = Run(charter).outer_optimizer.zero_state(base_N.size)
    digest = state_digest(Grid(base_N.size, chunk_elements), base_N, outer_VN)
    training = {
        "fragments": FRAGMENTS,
        "inner_steps": 30,
        "inner_lr": INNER_LR,
        "batch_size": 1,
        "sequence_length": STEP_TOKENS,
        "recipe": Recipe(beta2=0.95, warmup_steps=warmup_steps),
    }
    model = {"config_json": '{"model_type": "llama"}', "state_digest": digest.hex()}
    return with_needs(change_charter(charter, training=training, model=model))


class Fleet:
    """A simulated run with some servers, and a changing set of trainers whose steps a `Learner` makes."""

    def __init__(
        self,
        learner: Learner,
        chunk_elements: int,
        warmup_steps: int,
        servers: int = SERVERS,
        outer: Outer = OVERLAPPED_OUTER,
        round_s: float = ROUND_S,
        edit_charter: Callable[[Charter], Charter] = lambda charter: charter,
    ) -> None:
        charter = charter_for(learner.base_N, chunk_elements, warmup_steps, servers, outer, round_s)
        self.sim = Simulation(edit_charter(charter))
        self.sim._base_N = learner.base_N.copy()
        self._learner = learner
        self.steps: dict[int, int] = {}
        """How many steps each current trainer makes in a round, by peer number."""
        self.tokens = 0
        """The tokens of all steps so far."""
        self._unsent: dict[int, Vector] = {}
        """For each trainer, its progress on the fragments whose turn has not come yet."""

    @contextmanager
    def training(self) -> Generator[None]:
        """Make the simulation's trainers take their updates from the learner."""

        def make_update(trainer: FakeTrainer, head: Head) -> Update:
            number = next(number for number, other in self.sim.trainers.items() if other is trainer)
            return self.update(number, head)

        with patch.object(FakeTrainer, "make_update", make_update):
            yield

    def update(self, number: int, head: Head) -> Update:
        """Make one round's steps of a trainer, and return its update of that round's fragment."""
        steps = self.steps.get(number, 1)
        weights_N = head.base_N[:] - self._unsent.get(number, 0)
        self._learner.train(number, weights_N, self._learning_rates(head, steps))
        self.tokens += steps * STEP_TOKENS

        unsent_N = head.base_N[:] - weights_N
        update_N = np.zeros_like(unsent_N)
        fragments = self.sim.run_info.fragments
        for in_model, in_fragment in fragments.chunk_slices(fragments.of_round(head.round + 1)):
            update_N[in_fragment] = unsent_N[in_model]
            unsent_N[in_model] = 0
        self._unsent[number] = unsent_N
        return Update(update_N, steps * STEP_TOKENS, step_s=0.1)

    def _learning_rates(self, head: Head, steps: int) -> list[float]:
        """Return the rates of the next steps, following the charter's warm-up and decay."""
        charter = head.rules.charter
        peak_rate = charter.training.inner_lr
        if head.step_settings:
            peak_rate *= head.step_settings.inner_lr_factor
        rates = []
        for step in range(steps):
            tokens = self.tokens + step * STEP_TOKENS
            rates.append(peak_rate * share_by_tokens(charter.training, charter.lr_decay, head.round + 1, tokens))
        return rates

    async def set_trainers(self, steps: dict[int, int], behind_nat: Collection[int] = ()) -> None:
        """Kill and start peers, so that exactly those in `steps` train, each with that many steps a round."""
        for number in self.steps.keys() - steps.keys():
            self.sim.kill(number)
            self._unsent.pop(number, None)
        newcomers = sorted(steps.keys() - self.steps.keys())
        self.steps = steps
        for number in newcomers:
            await self.sim.start(number, dialable=number not in behind_nat)

    async def start_servers(self) -> None:
        for number in range(len(self.sim.charter.genesis.peers)):
            await self.sim.start(number, trains=False)

    async def rounds(self, count: int) -> None:
        """Wait until the first server has committed `count` more rounds."""
        await self.sim.until_round(self.sim.committed(0) + count, 0, within_s=120 + 12 * ROUND_S * count)

    async def amend(self, **tables: Any) -> None:
        """Give the first server an amendment that changes these tables of the charter."""
        ctx = round_context(self.sim, 0)
        amendment = make_amendment(ctx.run.rules, MEMBER_KEYS[:1], **tables)
        await ctx.replica.store.save_document(f"{ctx.round}.json", amendment)

    async def roll_back(self) -> int:
        """Restart the run from the servers' newest checkpoint before the head, and return its round."""
        sim = self.sim
        checkpoint = max(number for number in sim.peers[0].store.snapshots() if number < sim.committed(0))
        restart = restarts.new_restart(
            sim.charter,
            term=1,
            round_number=checkpoint,
            record=sim.decided(0, checkpoint).digest.hex() if checkpoint else "",
            voting_peers=[("", sim.peers[server].id) for server in range(SERVERS)],
            witnesses=(),
        )
        document = sign_as_founder(sim, restart)
        for server in range(SERVERS):
            round_context(sim, server).replica.receive_restarts((document,))
        await wait_until(lambda: round_context(sim, 0).voter_set.term > 0)
        return checkpoint


@dataclass
class Phase:
    """The figures of some consecutive rounds. The fields' names are keys of a result file."""

    name: str
    rounds: int = 0
    most_counted: int = 0
    """The largest number of peers that one round has counted."""
    failed_attempts: int = 0
    refused: int = 0
    """Reports of wrong or disputed means, and of updates that were left out as too long."""
    means: int = 0
    scaled: int = 0
    """Means that their owners scaled down."""
    longest: float = 0.0
    """The longest mean, as a share of its limit."""
    refused_from: float = 0.0
    """The factor from which a fault would be refused, if it multiplied a typical mean of the longest quarter."""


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

"""Ways to spoil a mean, given noise of the same length."""


@contextmanager
def spoilt_copies() -> Generator[dict[str, list[tuple[float, bool]]]]:
    """Make owners also spoil a copy of each result in each of the ways in `FAULTS`, without sending it.

    Yields:
        For each fault, a list that fills with each copy's agreement with the updates, and whether it would be refused.
    """
    verdicts = {name: [] for name in FAULTS}
    rng = np.random.default_rng(0)
    real_attach_products = ProductInspector.attach_products

    def attach_products(inspector: ProductInspector, mean: Any, updates: GuardedSum | None) -> Any:
        honest = real_attach_products(inspector, mean, updates)
        if not honest.products or not isinstance(mean, wire.ChunkResult):
            return honest

        mean_n = updates.sum_n
        noise_n = rng.standard_normal(mean_n.size, np.float32) * np.float32(rms_of(mean_n))
        for name, spoil in FAULTS.items():
            data = memoryview(inspector.run.result_codec.encode(spoil(mean_n, noise_n)))
            if name == "honest":
                assert data == mean.data
            statement = inspector._statement(real_attach_products(inspector, replace(mean, data=data), updates))
            verdicts[name].append((statement.agreement, is_proof(statement)))
        return honest

    with patch.object(ProductInspector, "attach_products", attach_products):
        yield verdicts


@dataclass
class EventfulRun:
    """Takes a fleet through abrupt changes of its trainers and its rules, and measures each phase."""

    fleet: Fleet
    crowd: int
    """The largest number of trainers."""
    notify: Callable[[Phase], None] = lambda phase: None
    phases: list[Phase] = field(default_factory=list[Phase])
    _shares_of_limit: list[float] = field(default_factory=list[float])
    """The length of each mean of the current phase, as a share of its limit."""

    async def play(self) -> list[Phase]:
        real_apply_limits = Inspector.apply_limits

        def measure_and_apply_limits(inspector: Inspector, chunk: int, mean: ClosedSum, *rest: Any) -> ClosedSum:
            if mean.counted:
                limit = inspector.limits.max_rms(chunk, inspector.roster.bitmap(mean.counted))
                self._shares_of_limit.append(rms_of(mean.values_n) / limit)
            return real_apply_limits(inspector, chunk, mean, *rest)

        with self.fleet.training(), patch.object(Inspector, "apply_limits", measure_and_apply_limits):
            await self.fleet.start_servers()
            await self._change_trainers()
            await self._change_rules()
            await self.fleet.sim.finish()
        check_bugs(self.fleet.sim)
        return self.phases

    async def _change_trainers(self) -> None:
        # In `FRAGMENTS` rounds, every fragment has its turn.
        await self._phase("a laptop warms up, 1 step a round", 2 * FRAGMENTS, steps={LAPTOP: 1})
        await self._phase("a GPU follows in the warm-up, 100 steps", FRAGMENTS, steps={GPU: 100})
        await self._phase("the laptop again", 4 * FRAGMENTS, steps={LAPTOP: 1})
        await self._phase("the GPU beside the laptop", FRAGMENTS + 1, steps={LAPTOP: 1, GPU: 100})
        await self._phase("the laptop is left alone", FRAGMENTS, steps={LAPTOP: 1})

        crowd = _crowd_of(self.crowd, steps=2)
        behind_nat = [number for number in crowd if number % 5 > 1]
        await self._phase(f"{self.crowd} peers", 2 * FRAGMENTS, crowd, behind_nat)
        await self._phase("one of them", FRAGMENTS + 1, _crowd_of(1, steps=2))
        await self._phase(f"{self.crowd} peers again", FRAGMENTS, crowd, behind_nat)
        with_rare_tokens = _crowd_of(2, steps=2) | {RARE_TOKENS_PEER: 8}
        await self._phase("a peer with rare tokens joins two", FRAGMENTS + 1, with_rare_tokens)

    async def _change_rules(self) -> None:
        fleet = self.fleet
        two_peers = _crowd_of(2, steps=2)
        round_s = fleet.sim.charter.training.round_seconds
        await fleet.amend(training={"inner_lr": 10 * INNER_LR})
        await self._phase("ten times the rate", FRAGMENTS + 2, two_peers)

        await fleet.amend(training={"inner_lr": INNER_LR, "round_seconds": 10 * round_s})
        await self._phase("the first rate, and rounds ten times as long", FRAGMENTS + 2, _crowd_of(2, steps=20))

        decay = {"from_round": fleet.sim.committed(0) + 2, "rounds": FRAGMENTS}
        await fleet.amend(training={"round_seconds": round_s}, lr_decay=decay)
        await self._phase("decay to a hundredth", 5 * FRAGMENTS, two_peers)

        await fleet.amend(lr_decay={"from_round": 0})
        await self._phase("the decay is called off", FRAGMENTS + 2, two_peers)

        await fleet.roll_back()
        await self._phase("after a rollback", FRAGMENTS, two_peers)

    async def _phase(self, name: str, rounds: int, steps: dict[int, int], behind_nat: Collection[int] = ()) -> None:
        """Run some rounds with these trainers, and record their figures."""
        sim = self.fleet.sim
        phase = Phase(name, rounds)
        for peer in sim.peers.values():
            peer.event_log.clear()
        self._shares_of_limit.clear()

        await self.fleet.set_trainers(steps, behind_nat)
        for _ in range(rounds):
            await self.fleet.rounds(1)
            phase.most_counted = max(phase.most_counted, len(counted_peers(sim, 0)))
        await asyncio.sleep(1)

        notes = [note.text for note in swarm_events(sim, events.Note)]
        complaints = [text for text in notes if "too long for" in text or "averaged another update" in text]
        phase.refused = len(swarm_events(sim, events.OwnerRefused)) + len(complaints)
        phase.failed_attempts = len(sim.peers[0].events_of(events.RoundAborted))

        shares = sorted(self._shares_of_limit)
        longest_quarter = shares[len(shares) * 3 // 4 :]
        phase.means = len(shares)
        phase.scaled = sum(share > 1 for share in shares)
        phase.longest = round(shares[-1], 3)
        phase.refused_from = round(MAX_QUANTISATION_GROWTH / median(longest_quarter))
        self.phases.append(phase)
        self.notify(phase)


def _crowd_of(peers: int, *, steps: int) -> dict[int, int]:
    """Return the steps a round of some equal trainers, by peer number."""
    return dict.fromkeys(range(FIRST_OF_CROWD, FIRST_OF_CROWD + peers), steps)
