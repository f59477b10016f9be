"""Trains with four peers of `hivemind.Optimizer`, which make local steps and average their weights in 8 bits.

That mode did best in `make lab NAME=race_search`. As in the race, hivemind gets what helps it at no cost: its DHT uses
no link, and the exact mean of all peers' final weights is scored. Peers wait for each averaging, which is best for the
loss. They share one count of steps, so that all end together although their speeds differ.
"""

import logging
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import benchmarks.hivemind_patches  # noqa: F401

# isort: split
import hivemind
import msgspec
import numpy as np

from tests.lab.race.free_dht import FreeDHT
from tests.lab.race.theirs import Groups, Setting, averaging_options
from tests.lab.shakespeare.measuring import (
    FORK,
    Meter,
    Outcome,
    Weights,
    run_ranks,
    score_weights,
    wait_for_all_ranks,
    weights_of,
)
from tests.lab.shakespeare.recipes import LOOP_SOURCES, LocalMuon, make_step
from tests.lab.shakespeare.task import LENGTH, PEERS, Task, new_model

_MATCHMAKING_S = 1.0
_TIMEOUT_S = 10.0
_REFRESH = dict.fromkeys(("min_refresh_period", "max_refresh_period", "default_refresh_period"), 0.1)
_ADDRESS_FILE = Path("first-address")
_STEPS_TAKEN = FORK.Value("q", 0)


class Hivemind(msgspec.Struct, frozen=True):
    task: Task
    recipe: LocalMuon

    sources = (
        *LOOP_SOURCES,
        "tests.lab.shakespeare.measuring",
        "tests.lab.race.free_dht",
        "tests.lab.race.theirs",
        __name__,
    )
    python = sys.executable
    library = hivemind.__version__

    def run(self) -> Outcome:
        meter = Meter()
        weights, group_sizes = zip(*run_ranks(self._train_rank), strict=True)
        usage = meter.read()
        sizes = [size for sizes_of_rank in group_sizes for size in sizes_of_rank]
        assert sizes, "the peers have never averaged"
        return Outcome(
            loss=score_weights(self.task, np.mean(weights, axis=0)),
            tokens=self.recipe.peer_steps(self.task) * PEERS * self.recipe.batch_size * LENGTH,
            usage=usage,
            averagings=len(sizes) // PEERS,
            details={"recipe": self.recipe, "mean_group_size": round(sum(sizes) / len(sizes), 2)},
        )

    def _train_rank(self, rank: int) -> tuple[Weights, list[int]]:
        """Return a peer's final weights, and the size of each group in which it has averaged."""
        recipe = self.recipe
        groups = Groups()
        logging.getLogger("hivemind.optim").addHandler(groups)
        model = new_model()
        setting = Setting(link_mbit=0, epoch_steps=recipe.sync_steps, inner_lr=recipe.rate, delays=False)
        optimizer = hivemind.Optimizer(
            dht=_start_dht(rank),
            run_id="shakespeare",
            optimizer=recipe.optimizer(model),
            batch_size_per_step=recipe.batch_size,
            target_batch_size=PEERS * recipe.batch_size * recipe.sync_steps,
            matchmaking_time=_MATCHMAKING_S,
            averaging_timeout=_TIMEOUT_S,
            next_chunk_timeout=_TIMEOUT_S,
            averager_opts={"target_group_size": PEERS, "request_timeout": _MATCHMAKING_S / 2},
            tracker_opts=_REFRESH,
            verbose=True,
            **averaging_options(setting),
        )
        wait_for_all_ranks()
        optimizer.tracker.performance_ema.timestamp = time.perf_counter()  # that wait was no slow step

        steps = recipe.peer_steps(self.task)
        batches = self.task.batches(rank, recipe.batch_size)
        for step in _claim_steps(PEERS * steps):
            rate = recipe.rate_at(step // PEERS, steps)
            for group in optimizer.opt.param_groups:  # the groups of `optimizer` itself are only copies
                group["lr"] = rate
            make_step(model, optimizer, next(batches), rate)
        wait_for_all_ranks()
        return weights_of(model), groups.sizes


def _start_dht(rank: int) -> FreeDHT:
    """Start a peer's DHT. All others connect to that of rank 0."""
    listen = ["/ip4/127.0.0.1/tcp/0"]
    if rank == 0:
        dht = FreeDHT(Path.cwd(), host_maddrs=listen)
        _ADDRESS_FILE.write_text(str(dht.get_visible_maddrs()[0]), encoding="utf-8")
        wait_for_all_ranks()
        return dht
    wait_for_all_ranks()
    return FreeDHT(Path.cwd(), host_maddrs=listen, initial_peers=[_ADDRESS_FILE.read_text(encoding="utf-8")])


def _claim_steps(total: int) -> Iterator[int]:
    """Yield numbers of steps that no other rank has taken, until all ranks together have taken `total`."""
    while True:
        with _STEPS_TAKEN.get_lock():
            step = _STEPS_TAKEN.value
            _STEPS_TAKEN.value += 1
        if step >= total:
            return
        yield step
