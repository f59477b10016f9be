"""Trains in a single process: one machine alone, or a stand-in for a rival's four peers, with which it is tuned."""

import msgspec
import torch

from tests.lab.shakespeare.recipes import LOOP_SOURCES, LocalMuon, Recipe, make_step, train
from tests.lab.shakespeare.task import PEERS, Task, new_model


class Alone(msgspec.Struct, frozen=True):
    """One machine. With four times a rank's batch, it computes what DDP does."""

    task: Task
    recipe: Recipe

    sources = (*LOOP_SOURCES, __name__)

    @property
    def label(self) -> str:
        return f"alone, {self.task.tokens:,} tokens, {self.recipe}"

    def run(self) -> tuple[float]:
        model = new_model()
        batches = self.task.batches(0, self.recipe.batch_size, peers=1)
        train(model, self.recipe.optimizer(model), self.recipe, batches, self.task.steps(self.recipe.batch_size))
        return (self.task.score(model),)


class LocalSteps(msgspec.Struct, frozen=True):
    """Four replicas with an exact outer step. That is what torchft computes, and what hivemind approximates."""

    task: Task
    recipe: LocalMuon

    sources = (*LOOP_SOURCES, __name__)

    @property
    def label(self) -> str:
        return f"four replicas, {self.task.tokens:,} tokens, {self.recipe}"

    def run(self) -> tuple[float]:
        recipe = self.recipe
        shared = new_model()
        outer = recipe.outer_optimizer(shared)
        replicas = [new_model() for _ in range(PEERS)]
        optimizers = [recipe.optimizer(replica) for replica in replicas]
        batches = [self.task.batches(peer, recipe.batch_size) for peer in range(PEERS)]

        steps = recipe.peer_steps(self.task)
        for step in range(steps):
            for replica, optimizer, stream in zip(replicas, optimizers, batches, strict=True):
                make_step(replica, optimizer, next(stream), recipe.rate_at(step, steps))
            if (step + 1) % recipe.sync_steps == 0:
                _take_outer_step(shared, outer, replicas)
        return (self.task.score(shared),)


@torch.no_grad()
def _take_outer_step(shared: torch.nn.Module, outer: torch.optim.Optimizer, replicas: list[torch.nn.Module]) -> None:
    for parameter, *copies in zip(shared.parameters(), *(replica.parameters() for replica in replicas), strict=True):
        parameter.grad = parameter - torch.stack(copies).mean(0)
    outer.step()
    for replica in replicas:
        replica.load_state_dict(shared.state_dict())
