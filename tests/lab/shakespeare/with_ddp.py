"""Trains with four ranks of PyTorch's `DistributedDataParallel` over gloo."""

import sys

import msgspec
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

from tests.lab.shakespeare.measuring import Meter, Outcome, Weights, run_ranks, score_weights, weights_of
from tests.lab.shakespeare.recipes import LOOP_SOURCES, Recipe, train
from tests.lab.shakespeare.task import LENGTH, PEERS, Task, new_model


class Ddp(msgspec.Struct, frozen=True):
    task: Task
    recipe: Recipe
    """Its batch is that of one rank."""

    sources = (*LOOP_SOURCES, "tests.lab.shakespeare.measuring", __name__)
    python = sys.executable
    library = ""

    @property
    def _steps(self) -> int:
        return self.task.steps(PEERS * self.recipe.batch_size)

    def run(self) -> Outcome:
        meter = Meter()
        weights = run_ranks(self._train_rank)
        usage = meter.read()
        return Outcome(
            loss=score_weights(self.task, weights[0]),
            tokens=self._steps * PEERS * self.recipe.batch_size * LENGTH,
            usage=usage,
            averagings=self._steps,
            details={"recipe": self.recipe},
        )

    def _train_rank(self, rank: int) -> Weights:
        distributed.init_process_group("gloo", "tcp://127.0.0.1:29500", rank=rank, world_size=PEERS)
        model = new_model()
        batches = self.task.batches(rank, self.recipe.batch_size)
        train(DistributedDataParallel(model), self.recipe.optimizer(model), self.recipe, batches, self._steps)
        return weights_of(model)
