"""Repeats a run of real peers in the simulator of `tapestry bench scaling`, under the same charter.

Real rounds follow the clock, and the simulator has none. So it is told the real run's number of rounds, and how many
steps passed while a result was on its way. It takes nothing else from that run.
"""

from functools import partial

import msgspec

from benchmarks.scaling.pool import SWARM_SOURCES
from benchmarks.scaling.training import Swarm, train_swarm
from peers.models.model import build
from swarm.charter import files
from tests.lab.shakespeare.task import PEERS, Task


class Simulated(msgspec.Struct, frozen=True, kw_only=True):
    task: Task
    charter_toml: str
    rounds: int
    delay_steps: float

    sources = (*SWARM_SOURCES, "swarm.chain.schedule", "tests.lab.shakespeare.task", __name__)

    @property
    def label(self) -> str:
        return f"simulator, seed {self.task.seed}"

    def run(self) -> tuple[float]:
        charter = files.decode_toml(self.charter_toml).charter
        training = charter.training

        # At speed 1, a simulated peer makes the charter's steps in each round. Real peers may have another speed.
        steps_per_round = self.task.steps(PEERS * training.batch_size) / self.rounds
        speed = steps_per_round / training.round_steps
        delay_steps = min(training.round_steps, self.delay_steps / speed)
        swarm = Swarm(speeds=(speed,) * PEERS, rounds=self.rounds, delay_steps=delay_steps)

        model = build(charter.model.config_json)
        train_swarm(model, charter, swarm, partial(self.task.batches, batch_size=training.batch_size), self.label)
        return (self.task.score(model),)
