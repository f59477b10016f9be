"""Trains with four replicas of torchft's `DiLoCo` over gloo, and its lighthouse server.

Replicas wait for each averaging, which is best for the loss. They send float32, because torchft quantises only on GPUs.
torchft is no dependency of this project, so this job runs in an environment of its own, with Python 3.13.
"""

from datetime import timedelta
from pathlib import Path

import msgspec
from torch import distributed

from tests.lab.shakespeare.measuring import (
    Meter,
    Outcome,
    Weights,
    run_ranks,
    score_weights,
    wait_for_all_ranks,
    weights_of,
)
from tests.lab.shakespeare.recipes import LOOP_SOURCES, LocalMuon, train
from tests.lab.shakespeare.task import LENGTH, PEERS, Task, new_model
from tests.paths import ROOT

ENVIRONMENT = ".cache/torchft"
_HOST = "127.0.0.1"
_LIGHTHOUSE = f"{_HOST}:29510"
_TIMEOUT = timedelta(seconds=60)


class Torchft(msgspec.Struct, frozen=True):
    task: Task
    recipe: LocalMuon

    sources = (*LOOP_SOURCES, "tests.lab.shakespeare.measuring", __name__)
    python = str(ROOT / ENVIRONMENT / "bin/python")
    library = Path(__file__).with_name("requirements.txt").read_text(encoding="utf-8")

    def run(self) -> Outcome:
        import torchft  # noqa: F401 - the ranks inherit it

        meter = Meter()
        weights, syncs = run_ranks(self._train_rank)[0]
        usage = meter.read()
        steps = self.recipe.peer_steps(self.task)
        assert syncs * self.recipe.sync_steps == steps, f"only {syncs} averagings were committed"
        return Outcome(
            loss=score_weights(self.task, weights),
            tokens=steps * PEERS * self.recipe.batch_size * LENGTH,
            usage=usage,
            averagings=syncs,
            details={"recipe": self.recipe},
        )

    def _train_rank(self, rank: int) -> tuple[Weights, int]:
        from torchft import Manager, ProcessGroupGloo
        from torchft.coordination import LighthouseServer
        from torchft.local_sgd import DiLoCo

        lighthouse = LighthouseServer(bind=_LIGHTHOUSE, min_replicas=PEERS) if rank == 0 else None
        store = distributed.TCPStore(_HOST, 0, is_master=True, wait_for_workers=False)
        manager = Manager(
            pg=ProcessGroupGloo(timeout=_TIMEOUT),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=PEERS,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=_HOST,
            store_port=store.port,
            lighthouse_addr=f"http://{_LIGHTHOUSE}",
            replica_id=f"replica_{rank}",
            hostname=_HOST,
            init_sync=False,  # all replicas begin with the same weights
        )

        recipe = self.recipe
        model = new_model()
        inner = recipe.optimizer(model)
        with DiLoCo(manager, [model], inner, recipe.outer_optimizer(model), sync_every=recipe.sync_steps):
            train(model, inner, recipe, self.task.batches(rank, recipe.batch_size), recipe.peer_steps(self.task))
        wait_for_all_ranks()
        manager.shutdown(wait=False)
        if lighthouse is not None:
            lighthouse.shutdown()
        return weights_of(model), manager.current_step()
