"""`make lab NAME=gradient_steps`: how long a step takes in mode `gradient`, beside an epoch of `hivemind.Optimizer`.

Four copies of the Shakespeare lab's script train its model of 0.8 million parameters on loopback, and average their
gradients after one batch each. The times include that batch, which four loops without any averaging show alone.

Tapestry has the defaults of `found --mode gradient`. hivemind is tuned: a group forms as soon as all four peers are
there, peers poll their progress often, and weights are never averaged. It runs with several matchmaking times, and the
fastest one at which nearly all epochs have all four peers is the rival.
"""

import argparse
import logging
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import mean, median
from typing import Any, Literal

import benchmarks.hivemind_patches  # noqa: F401

# isort: split
import hivemind
import msgspec
import numpy as np
import safetensors.torch
import torch
from hivemind.compression import Float16Compression
from hivemind.optim.grad_averager import GradientAverager
from numpy.typing import NDArray

import swarm
from benchmarks.harness import fingerprint, print_progress, to_json
from swarm import events
from tests.lab.continued.peers import run_tapestry
from tests.lab.race.theirs import Groups
from tests.lab.shakespeare.isolation import run_isolated
from tests.lab.shakespeare.measuring import FORK, Meter, Outcome, run_ranks, wait_for_all_ranks
from tests.lab.shakespeare.recipes import NanoGpt, make_step
from tests.lab.shakespeare.task import CONFIG, LENGTH, PEERS, new_model
from tests.processes.commands import Peer, wait_for_bootstrap
from tests.summary import write_summary

_RECIPE = NanoGpt()
_WARM_UP_STEPS = 5
_STEPS = 20
_RELIABLE_SHARE = 0.95
_MATCHMAKING_S = (1.0, 0.75, 0.5)
_TIMEOUT_S = 3.0
_REFRESH = dict.fromkeys(("min_refresh_period", "max_refresh_period", "default_refresh_period"), 0.1)
_NEVER = 10**9
_ADDRESS_FILE = Path("first-address")
_FINISHED_RANKS = FORK.Value("q", 0)

RankFigures = tuple[float, float]
"""One loop's mean seconds for a step of its optimizer, and the share of those steps that had all peers' gradients."""


class Job(msgspec.Struct, frozen=True):
    """One run of the four loops."""

    engine: Literal["tapestry", "hivemind", "no averaging"]
    matchmaking_s: float = 0.0

    sources = ("tests.lab.gradient_steps",)
    python = sys.executable
    library = hivemind.__version__

    @property
    def label(self) -> str:
        return f"hivemind, matchmaking of {self.matchmaking_s:g} s" if self.engine == "hivemind" else self.engine

    def run(self) -> Outcome:
        train_rank = self._prepare()
        meter = Meter()
        step_s, whole_shares = zip(*run_ranks(train_rank), strict=True)
        details = {"step_s": mean(step_s), "whole_share": mean(whole_shares)}
        return Outcome(loss=0.0, tokens=0, usage=meter.read(), details=details)

    def _prepare(self) -> Callable[[int], RankFigures]:
        if self.engine == "hivemind":
            return partial(_train_with_hivemind, self.matchmaking_s)
        if self.engine == "no averaging":
            return _train_alone
        safetensors.torch.save_model(new_model(), "net.safetensors")
        run_tapestry("found", "run", "--name", "Steps", "--open", "--adopt", "net.safetensors", "--mode", "gradient")
        server = Peer(Path("server"), "--charter", "run/charter.toml", "--json", subcommand="bootstrap")
        return partial(_train_with_tapestry, wait_for_bootstrap(server)["invite"])


def _batches(rank: int) -> Iterator[NDArray[np.int64]]:
    """Yield batches of counting tokens. The text makes no difference to the time, as long as it can be learnt."""
    generator = np.random.default_rng(rank)
    while True:
        starts = generator.integers(CONFIG["vocab_size"], size=(_RECIPE.batch_size, 1))
        yield (starts + np.arange(LENGTH + 1)) % CONFIG["vocab_size"]


def _time_steps(
    model: Any, optimizer: torch.optim.Optimizer, rank: int, count: Callable[[], int]
) -> tuple[float, range]:
    """Train until all ranks have made their steps. Return the seconds of one, and the counts after the timed ones."""
    batches = _batches(rank)

    def train_until(is_done: Callable[[], bool]) -> None:
        while not is_done():
            make_step(model, optimizer, next(batches), _RECIPE.rate)

    wait_for_all_ranks()
    train_until(lambda: count() >= _WARM_UP_STEPS)
    first = count()
    began_s = time.monotonic()
    train_until(lambda: count() >= first + _STEPS)
    timed = range(first + 1, count() + 1)
    step_s = (time.monotonic() - began_s) / len(timed)

    with _FINISHED_RANKS.get_lock():
        _FINISHED_RANKS.value += 1
    train_until(lambda: _FINISHED_RANKS.value == PEERS)
    return step_s, timed


def _train_alone(rank: int) -> RankFigures:
    model = new_model()
    optimizer = _RECIPE.optimizer(model)
    steps: list[None] = []
    optimizer.register_step_post_hook(lambda *_: steps.append(None))
    step_s, _ = _time_steps(model, optimizer, rank, lambda: len(steps))
    return step_s, 0.0


def _train_with_tapestry(invite: str, rank: int) -> RankFigures:
    model = new_model()
    state = Path(f"peer-{rank}")
    with swarm.join(invite, state=state) as run:
        optimizer = run.wrap(model, _RECIPE.optimizer(model))
        step_s, rounds = _time_steps(model, optimizer, rank, lambda: optimizer.base_round)

    logged = [events.decode_line(line).event for line in (state / "events.jsonl").read_bytes().splitlines()]
    commits = [event for event in logged if isinstance(event, events.RoundCommitted) and event.round in rounds]
    return step_s, sum(len(commit.trained) == PEERS for commit in commits) / len(rounds)


def _train_with_hivemind(matchmaking_s: float, rank: int) -> RankFigures:
    groups = Groups()
    logging.getLogger("hivemind.optim").addHandler(groups)
    model = new_model()
    grouping = {"target_group_size": PEERS, "request_timeout": matchmaking_s / 2}
    optimizer = hivemind.Optimizer(
        dht=_start_dht(rank),
        run_id="steps",
        optimizer=_RECIPE.optimizer(model),
        batch_size_per_step=_RECIPE.batch_size,
        target_batch_size=PEERS * _RECIPE.batch_size,
        matchmaking_time=matchmaking_s,
        averaging_timeout=_TIMEOUT_S,
        averager_opts=grouping,
        grad_averager_factory=partial(GradientAverager, **grouping),
        grad_compression=Float16Compression(),
        average_state_every=_NEVER,
        tracker_opts=_REFRESH,
        verbose=True,
    )
    size_by_epoch: dict[int, int] = {}

    def count_epochs() -> int:
        if groups.sizes:
            size_by_epoch[optimizer.local_epoch] = groups.sizes.pop()
        return optimizer.local_epoch

    step_s, epochs = _time_steps(model, optimizer, rank, count_epochs)
    return step_s, sum(size_by_epoch.get(epoch) == PEERS for epoch in epochs) / len(epochs)


def _start_dht(rank: int) -> hivemind.DHT:
    """Start a peer's DHT. All others connect to that of rank 0."""
    start = partial(hivemind.DHT, host_maddrs=["/ip4/127.0.0.1/tcp/0"], start=True)
    if rank == 0:
        dht = start()
        _ADDRESS_FILE.write_text(str(dht.get_visible_maddrs()[0]), encoding="utf-8")
        wait_for_all_ranks()
        return dht
    wait_for_all_ranks()
    return start(initial_peers=[_ADDRESS_FILE.read_text(encoding="utf-8")])


def measure(job: Job) -> dict[str, Any]:
    """Run a job afresh, and return its figures. The folder of a failed one stays."""
    folder = Path(tempfile.mkdtemp(prefix="gradient-steps-"))
    figures = run_isolated(job, job.label, folder).details
    print_progress(f"{job.label}: {figures['step_s']:.3f} s, {figures['whole_share']:.0%} with all peers")
    for path in folder.iterdir():
        path.unlink()
    folder.rmdir()
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repetitions", type=int, choices=range(1, 11), default=3, metavar="N")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    machine = fingerprint()

    search = {seconds: measure(Job("hivemind", seconds)) for seconds in _MATCHMAKING_S}
    reliable = [seconds for seconds, figures in search.items() if figures["whole_share"] >= _RELIABLE_SHARE]
    # If hivemind is reliable at none, it gets the time at which it came closest.
    candidates = reliable or [max(search, key=lambda seconds: search[seconds]["whole_share"])]
    matchmaking_s = min(candidates, key=lambda seconds: search[seconds]["step_s"])

    jobs = (Job("tapestry"), Job("hivemind", matchmaking_s), Job("no averaging"))
    runs = [{job.engine: measure(job) for job in jobs} for _ in range(options.repetitions)]
    ratios = [run["hivemind"]["step_s"] / run["tapestry"]["step_s"] for run in runs]
    figures = {
        "search": [{"matchmaking_s": seconds, **figures} for seconds, figures in search.items()],
        "matchmaking_s": matchmaking_s,
        "runs": runs,
        "median_step_s": {job.engine: median(run[job.engine]["step_s"] for run in runs) for job in jobs},
        "ratios": ratios,
    }
    write_summary(options.out, machine, f"python -m tests.lab.gradient_steps --repetitions {len(runs)}", figures)
    print(to_json(figures))


if __name__ == "__main__":
    from tests.lab import gradient_steps  # a job's process finds its class by the module's name

    gradient_steps.main()
