"""Trains one of the lab's cases in one process, with the product's algorithm, schedule and requests for momentum.

Shapes: T tokens of a text; B sequences of L tokens, plus the token to predict.
"""

import copy
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path
from typing import Literal

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from benchmarks.scaling.pool import SWARM_SOURCES
from peers.founding.own_model import OWN_LOOP_OUTER
from peers.founding.pacing import PRETRAINED_OUTER
from peers.founding.presets import FROM_SCRATCH_OUTER
from swarm.chain.run import Run
from swarm.charter.manifest import RateDecay, Weights
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.diloco.hyperparameters import apply_outer_step_limits, for_real_batch
from swarm.diloco.momentum_request import MomentumRequest
from swarm.diloco.trial import flatten_models, trial_run
from swarm.vector.outer import OuterStep
from tests.lab.momentum import loops

_BATCH_SIZE = 8
_MAX_GRAD_NORM = 1.0
_PRETRAINING_STEPS = 1500

Method = Literal["0.11", "default", "data-parallel"]
"""Release 0.11 gave own loops the plain mean, and clusters the momentum for the charter's batch."""


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """A training script, and the swarm that runs it."""

    network: loops.Network = "transformer"
    optimizer: loops.Optimizer = "adamw"
    schedule: loops.Schedule = "cosine"
    rate: float = 1e-2
    is_pretrained: bool = False
    """Whether the model has first learnt the other text."""
    steps: int = 500
    """The steps of a peer of speed 1."""
    speeds: tuple[float, ...] = (1.0,) * 4
    round_steps: int = 20
    delay_steps: int = 2
    declining: int = 0
    """The number of loops that decline outer momentum."""
    cluster_batches: int = 0
    """If set, the peers are clusters' jobs under the adaptive schedule, whose batch is this many of the charter's."""


class _Loop:
    """One peer's script, with what `SwarmOptimizer` adds to it."""

    def __init__(self, case: Case, model: nn.Module, steps: int, text_T: Tensor, seed: int, batch_size: int) -> None:
        self._model = model
        self._optimizer = loops.new_optimizer(case.optimizer, model, case.rate)
        self._scheduler = loops.new_scheduler(case.schedule, self._optimizer, steps)
        self._windows = text_T.unfold(0, loops.LENGTH + 1, 1)
        self._generator = torch.Generator().manual_seed(seed)
        self._batch_size = batch_size
        self.request: MomentumRequest | None = None

    def step(self, outer_step: OuterStep | None = None) -> None:
        starts_B = torch.randint(len(self._windows), (self._batch_size,), generator=self._generator)
        loops.mean_loss(self._model, self._windows[starts_B]).backward()
        nn.utils.clip_grad_norm_(self._model.parameters(), _MAX_GRAD_NORM, foreach=True)

        groups = self._optimizer.param_groups
        if self.request is not None:
            self.request.apply_limits(groups, outer_step)
            self.request.on_step(groups)
        elif outer_step is not None:  # The scheduler sets the rate anew after this step.
            apply_outer_step_limits(groups, outer_step)
            for group in groups:
                group["lr"] *= outer_step.inner_lr_factor
        self._optimizer.step()
        apply_outer_step_limits(groups, None)
        self._optimizer.zero_grad()
        self._scheduler.step()


class Training(msgspec.Struct, frozen=True, kw_only=True):
    """A job for the pool. It trains on the first 90 % of `text`, and returns the losses on the rest of both texts."""

    name: str
    case: Case
    method: Method
    seed: int
    text: str
    other_text: str

    @property
    def label(self) -> str:
        return f"{self.name}, {self.method}, seed {self.seed}"

    @property
    def sources(self) -> tuple[str, ...]:
        own_sources = ("tests.lab.momentum.training", "tests.lab.momentum.loops")
        return (*SWARM_SOURCES, *own_sources, "swarm.chain.schedule", "peers.founding.own_model")

    def run(self) -> tuple[float, ...]:
        torch.manual_seed(self.seed)
        model = loops.new_model(self.case.network)
        other_T, other_held_out_T = _split(self.other_text)
        if self.case.is_pretrained:
            _train_alone(Case(steps=_PRETRAINING_STEPS), model, other_T, self.seed, _BATCH_SIZE)

        text_T, held_out_T = _split(self.text)
        if self.method == "data-parallel":
            batch_size = round(_BATCH_SIZE * sum(self.case.speeds))
            _train_alone(self.case, model, text_T, self.seed, batch_size)
        else:
            self._train_swarm(model, text_T)

        return _score(model, other_held_out_T), _score(model, held_out_T)

    def _train_swarm(self, model: nn.Module, text_T: Tensor) -> None:
        """Leave the last Shared Base in the model."""
        case = self.case
        models = [model, *(copy.deepcopy(model) for _ in case.speeds[1:])]
        loop_by_replica: dict[Replica, _Loop] = {}
        for index, (weights_N, speed) in enumerate(zip(flatten_models(models), case.speeds, strict=True)):
            replica = Replica(str(index), weights_N, Fraction(speed).limit_denominator())
            # A slow peer's schedule ends with the run, as if it followed the clock.
            loop = _Loop(case, models[index], round(speed * case.steps), text_T, 100 * self.seed + index, _BATCH_SIZE)
            if self.method == "default" and not case.cluster_batches:
                loop.request = MomentumRequest(is_declined=index < case.declining, tell=lambda _: None)
                loop.request.delay_steps = int(speed * case.delay_steps)
            loop_by_replica[replica] = loop

        def inner_step(_round: int, stepping: Sequence[Replica]) -> None:
            for replica in stepping:
                loop = loop_by_replica[replica]
                outer_step = diloco.step
                if case.cluster_batches:
                    replica.tokens += case.cluster_batches - 1
                    if outer_step is not None and self.method == "default":
                        outer_step = for_real_batch(outer_step, run.charter.training, case.cluster_batches)
                loop.step(outer_step)

                round_steps = round(replica.speed * case.round_steps)
                is_last_step = replica.tokens + 1 == round_steps
                if loop.request is not None and is_last_step:
                    replica.wants_momentum = loop.request.on_update(round_steps)

        replicas = list(loop_by_replica)
        base_N = replicas[0].weights()
        run = self._run(base_N.size)
        diloco = DiLoCo(run=run, base_N=base_N, replicas=replicas, inner_step=inner_step, delay_steps=case.delay_steps)
        for number in range(1, case.steps // case.round_steps + 1):
            diloco.round(number)
        diloco.outer_step()
        replicas[0].load(base_N)

    def _run(self, parameters: int) -> Run:
        """Return the rules of the run, in which a step with the charter's batch counts as one token."""
        case = self.case
        charter = trial_run(parameters, case.round_steps, "int8").charter
        training = replace(charter.training, batch_size=1, sequence_length=1, waits=False)
        charter = replace(charter, training=training, weights=Weights(policy="tokens"))
        if case.cluster_batches:
            decay = RateDecay(tokens=case.steps * len(case.speeds) * case.cluster_batches)
            return Run(replace(charter, outer=FROM_SCRATCH_OUTER, lr_decay=decay))
        return Run(replace(charter, outer=OWN_LOOP_OUTER if self.method == "default" else PRETRAINED_OUTER))


def _train_alone(case: Case, model: nn.Module, text_T: Tensor, seed: int, batch_size: int) -> None:
    loop = _Loop(case, model, case.steps, text_T, seed, batch_size)
    for _ in range(case.steps):
        loop.step()


@torch.no_grad()
def _score(model: nn.Module, text_T: Tensor) -> float:
    return loops.mean_loss(model, text_T.unfold(0, loops.LENGTH + 1, loops.LENGTH)).item()


def _split(path: str) -> tuple[Tensor, Tensor]:
    """Return the ASCII characters of a text's first 90 %, and those of the rest."""
    text_T = torch.tensor(list(Path(path).read_bytes().decode("ascii", "ignore").encode()))
    boundary = len(text_T) * 9 // 10
    return text_T[:boundary], text_T[boundary:]
