"""Runs four plain PyTorch loops at once that never communicate, as the yardstick for the trainers' CPU time."""

import sys

import msgspec
import torch
from torch import nn

from peers.training.onednn import with_faster_linears
from swarm.clock import process_cpu_s
from tests.lab.shakespeare.measuring import Outcome, Usage, Weights, run_ranks, score_weights, weights_of
from tests.lab.shakespeare.recipes import LOOP_SOURCES, Muon
from tests.lab.shakespeare.task import PEERS, Task, mean_loss, new_model

_MAX_GRAD_NORM = 1.0


class BareLoops(msgspec.Struct, frozen=True):
    """Four loops with a quarter of the steps each. The loss is the first one's, and the CPU time has only steps."""

    task: Task
    recipe: Muon
    has_trainers_products: bool
    """Whether linear layers are computed as in the built-in trainer, instead of in torch's default way."""

    sources = (*LOOP_SOURCES, "peers.training.onednn", __name__)
    python = sys.executable
    library = ""

    @property
    def _steps(self) -> int:
        return self.task.steps(PEERS * self.recipe.batch_size)

    def run(self) -> Outcome:
        gradients_s, optimizer_s, weights = zip(*run_ranks(self._train_rank), strict=True)
        details = {
            "batch_size": self.recipe.batch_size,
            "steps_by_peer": [self._steps] * PEERS,
            "gradients_cpu_s": round(sum(gradients_s), 1),
            "optimizer_cpu_s": round(sum(optimizer_s), 1),
        }
        usage = Usage(cpu_s=round(sum(gradients_s) + sum(optimizer_s), 1))
        return Outcome(loss=score_weights(self.task, weights[0]), tokens=self.task.tokens, usage=usage, details=details)

    def _train_rank(self, rank: int) -> tuple[float, float, Weights]:
        """Return the CPU time of the gradients, that of the rest of the steps, and the final weights."""
        model = new_model()
        optimizer = self.recipe.optimizer(model)
        loss = with_faster_linears(model, mean_loss) if self.has_trainers_products else mean_loss
        batches = self.task.batches(rank, self.recipe.batch_size)
        parameters = list(model.parameters())

        gradients_s = 0.0
        began_s = process_cpu_s()
        for step in range(self._steps):
            step_began_s = process_cpu_s()
            loss(model, torch.from_numpy(next(batches))).backward()
            gradients_s += process_cpu_s() - step_began_s

            rate = self.recipe.rate_at(step, self._steps)
            for group in optimizer.param_groups:
                group["lr"] = rate
            nn.utils.clip_grad_norm_(parameters, _MAX_GRAD_NORM)
            optimizer.step()
            optimizer.zero_grad()
        return gradients_s, process_cpu_s() - began_s - gradients_s, weights_of(model)
