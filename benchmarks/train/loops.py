"""Runs the built-in trainer and a bare PyTorch loop in turns on one model, and times both for `tapestry bench train`.

The trainer's real inner loop is in control. It takes its tokens from `_TurnScheduler`, which lets the bare loop catch
up every few steps and charges the elapsed time to the loop that used it. A thread stands in for the trainer's node, so
no swarm is needed. A *pair* is one round of the trainer together with the same number of steps of the bare loop.
"""

import os
import socket
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from benchmarks.harness import ProgressLog
from peers.data.shards.layout import ShardWriter, token_type
from peers.data.shards.sampler import PackedSampler
from peers.machine.device import DTYPES, wait_for
from peers.models.loss import Loss, plain_loss
from peers.training.feed import Feed
from peers.training.held_out import HeldOutText
from peers.training.inner_loop import run_inner_loop
from peers.training.inner_optimizer import inner_optimizer
from peers.training.state.inner_state import InnerState
from peers.training.step import InnerStep
from swarm.charter.manifest import Reduce
from swarm.clock import process_cpu_s, process_s
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.parameters import shared_parameters
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Base, FromTrainer, Stop, TrainerHello, UpdateMade
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.memory import make_shared_fd
from swarm.vector.flatten import elements, gather, schema
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import StoredVector

_FROM_TRAINER = msgspec.json.Decoder(FromTrainer)
_RANDOM_TOKENS = 2**22
_STEPS_PER_TURN = 3
_EXTRA_ROUNDS = 2
"""Besides one round for each pair, the trainer runs a warm-up round at the start and a profiled round at the end."""


@dataclass
class LoopTime:
    """The steps that one loop made in one pair, and the time that they took."""

    steps: int = 0
    wall_s: float = 0.0
    cpu_s: float = 0.0
    waited_s: float = 0.0
    """The time spent waiting for tokens."""


@dataclass(frozen=True)
class Pair:
    """One round of the built-in trainer (`ours`), and the same number of steps of the bare loop."""

    ours: LoopTime
    bare: LoopTime

    @property
    def speed_ratio(self) -> float:
        """The built-in trainer's speed divided by the bare loop's."""
        return (self.ours.steps / self.ours.wall_s) / (self.bare.steps / self.bare.wall_s)

    @property
    def cpu_speed_ratio(self) -> float:
        """The same ratio by CPU time."""
        return (self.ours.steps / self.ours.cpu_s) / (self.bare.steps / self.bare.cpu_s)


@dataclass(frozen=True, kw_only=True)
class Timings:
    """Everything that `take_turns` measures."""

    compiling: str
    """The trainer's report on compiling its step."""
    pairs: list[Pair]
    time_shares: dict[str, float]
    """The share of the profiled round's time that each kind of work took."""


def take_turns(step: InnerStep, folder: Path, count: int, pause_s: float, notify: ProgressLog) -> Timings:
    """Run a warm-up round, one round for each pair, and a profiled round, all on random tokens.

    Args:
        folder: A scratch folder for the tokens and the trainer's inner state.
        count: The number of pairs.
        pause_s: The minimum time between two saves of the inner state.
    """
    model = step.model
    profiler = _Profiler(step)
    pairs: list[Pair] = []
    profiled_round = count + _EXTRA_ROUNDS

    shard = folder / "shard"
    write_random_shard(shard, vocabulary_size=len(model.get_input_embeddings().weight))
    batch_shape = (step.training.batch_size, step.training.sequence_length)
    sampler = PackedSampler([shard], *batch_shape, seed=0)
    bare_loop = _BareLoop(step, PackedSampler([shard], *batch_shape, seed=0))

    notify("compiling: a minute or more")
    compiling = step.compile()
    bare_loop.run_steps(_STEPS_PER_TURN, LoopTime())  # its first steps compile it
    notify(compiling)

    held_out = HeldOutText(sampler.held_out(), step)
    inner_state = InnerState(folder, model, step.inner, digest="", pause_s=pause_s)
    parameters = shared_parameters(model)
    with stand_in_node(parameters, profiled_round) as (link, shared), Feed(sampler.batches(), step.device) as feed:
        optimizer = SwarmOptimizer(model, step.inner, link, shared, step.training)
        scheduler = _TurnScheduler(step, feed, bare_loop)

        def score_base() -> None:
            nats = optimizer.evaluate_base(held_out.nats_of)
            if nats is not None:
                float(nats.sum())  # waits for the device

        def on_round_start() -> None:
            """End the previous round's pair, begin the next, and score the new base as a real trainer does."""
            pair = scheduler.end_pair()
            # Round 1 warms up, so the first pair that counts ends when round 3 starts.
            if optimizer.round > 2:
                pairs.append(pair)
                notify(f"pair {len(pairs)} of {count}: {_describe_pair(pair)}")
            scheduler.begin_pair()
            if optimizer.round < profiled_round:
                score_base()
            else:
                scheduler.takes_turns = False
                profiler.begin(feed)
                profiler.wrap("held-out loss", score_base)()

        run_inner_loop(optimizer, step, scheduler, link, inner_state, on_round_start)
        return Timings(compiling=compiling, pairs=pairs, time_shares=profiler.shares())


def _describe_pair(pair: Pair) -> str:
    return f"{pair.speed_ratio:.1%} of the bare loop, {pair.cpu_speed_ratio:.1%} by CPU time"


def write_random_shard(path: Path, *, vocabulary_size: int) -> None:
    writer = ShardWriter(path, token_type(vocabulary_size))
    writer.add(np.random.default_rng(0).integers(0, vocabulary_size, _RANDOM_TOKENS), ends_document=True)
    writer.close()


class _BareLoop:
    """A plain compiled PyTorch training loop, with the same model, optimizer and clipping as the trainer."""

    def __init__(self, step: InnerStep, sampler: PackedSampler) -> None:
        self._step = step
        self._batches = sampler.batches()
        self._loss: Loss = torch.compile(plain_loss(step.model, router=False), dynamic=False)
        self._optimizer = inner_optimizer(step.model, step.training)
        self._scaler = torch.amp.GradScaler(step.device.kind, enabled=step.device.precision == "fp16")

    def run_steps(self, count: int, spent: LoopTime) -> None:
        """Make `count` steps, and add them and their wait for tokens to `spent`."""
        model = self._step.model
        device = self._step.device
        optimizer = self._optimizer
        scaler = self._scaler
        max_norm = self._step.training.recipe.max_grad_norm or float("inf")

        for _ in range(count):
            requested_s = process_s()
            tokens_BL = torch.from_numpy(next(self._batches)).to(device.kind)
            spent.waited_s += process_s() - requested_s

            with torch.autocast(device.kind, dtype=DTYPES[device.precision], enabled=device.precision != "fp32"):
                nats = self._loss(model, tokens_BL)
            scaler.scale(nats).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad(set_to_none=True)
        spent.steps += count


class _TurnScheduler:
    """The trainer's source of tokens, which first gives the bare loop a turn whenever that has fallen behind."""

    def __init__(self, step: InnerStep, feed: Feed, bare_loop: _BareLoop) -> None:
        self._step = step
        self._feed = feed
        self._bare_loop = bare_loop
        self.takes_turns = True
        self.begin_pair()

    def take(self, sequences: int) -> Tensor:
        """Return the tokens for the trainer's next step."""
        if self.takes_turns and self._pair.ours.steps - self._pair.bare.steps >= _STEPS_PER_TURN:
            self._let_bare_catch_up()
        self._pair.ours.steps += 1
        return self._feed.take(sequences)

    def begin_pair(self) -> None:
        """Start counting steps and time for a new pair."""
        # The feed's waiting time is a running total, so subtract it now and add it again in `end_pair`.
        self._pair = Pair(LoopTime(waited_s=-self._feed.waited_s), LoopTime())
        self._restart_clocks()

    def end_pair(self) -> Pair:
        """Let the bare loop make its remaining steps, and return the finished pair."""
        self._let_bare_catch_up()
        self._pair.ours.waited_s += self._feed.waited_s
        return self._pair

    def _let_bare_catch_up(self) -> None:
        ours = self._pair.ours
        bare = self._pair.bare
        self._step.inner.zero_grad()  # the trainer would only do this in its next step
        self._charge(ours)
        self._bare_loop.run_steps(ours.steps - bare.steps, bare)
        self._charge(bare)

    def _charge(self, spent: LoopTime) -> None:
        """Add the time since the current turn began to `spent`, and begin the next turn."""
        wait_for(self._step.device)
        began_wall_s = self._turn_began_wall_s
        began_cpu_s = self._turn_began_cpu_s
        self._restart_clocks()
        spent.wall_s += self._turn_began_wall_s - began_wall_s
        spent.cpu_s += self._turn_began_cpu_s - began_cpu_s

    def _restart_clocks(self) -> None:
        self._turn_began_wall_s = process_s()
        self._turn_began_cpu_s = process_cpu_s()


class _Profiler:
    """Adds up the time of each kind of work in the trainer's loop, waiting for the device after every call."""

    def __init__(self, step: InnerStep) -> None:
        self._step = step
        self._device = step.device
        # On a shared CPU, wall time would charge other programs' work to whichever part they interrupt.
        self._now_s = process_cpu_s if step.device.kind == "cpu" else process_s
        self._seconds: dict[str, float] = {}
        self._began_s = 0.0

    def begin(self, feed: Feed) -> None:
        """Start the clock, and replace the main methods of the trainer's step and its feed by timed ones."""
        self._began_s = self._now_s()
        step = self._step
        step.accumulator.backward = self.wrap("gradients", step.accumulator.backward)
        step.updater.step = self.wrap("optimizer", step.updater.step)
        feed.take = self.wrap("tokens", feed.take)

    def wrap(self, name: str, work: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that calls `work` and counts its time under `name`."""

        def timed(*args: Any, **kwargs: Any) -> Any:
            began_s = self._now_s()
            result = work(*args, **kwargs)
            wait_for(self._device)
            self._seconds[name] = self._seconds.get(name, 0.0) + self._now_s() - began_s
            return result

        return timed

    def shares(self) -> dict[str, float]:
        """Return each kind of work's share of the time since `begin`."""
        total_s = self._now_s() - self._began_s
        shares = {name: seconds / total_s for name, seconds in self._seconds.items()}
        return shares | {"all else": max(0.0, 1 - sum(shares.values()))}


@contextmanager
def stand_in_node(parameters: dict[str, Tensor], rounds: int) -> Generator[tuple[TrainerEnd, SharedVectors]]:
    """Run a thread that acts as the trainer's node without a swarm, and yield the trainer's side of the connection.

    The node answers every update with the model's initial weights as the next base, and stops after `rounds` rounds.
    """
    descriptor = make_shared_fd()
    weights_N = np.empty(elements(schema(parameters.items())), np.float32)
    gather(parameters, weights_N)
    shared = SharedVectors.lay_out(descriptor, Fragments(Grid(weights_N.size, Reduce().chunk_elements)))
    os.close(descriptor)  # the mapping keeps the memory alive
    base_N = StoredVector.of(shared.grid, weights_N, shared.bases)
    del weights_N
    node_socket, trainer_socket = socket.socketpair()

    def send(message: Base | Stop) -> None:
        # The table tells the trainer where in the shared memory each chunk of the base is.
        with_table = msgspec.structs.replace(message, table=base_N.version.table)
        node_socket.sendall(msgspec.json.encode(with_table) + b"\n")

    def serve() -> None:
        with node_socket.makefile("rb") as lines:
            for line in lines:
                match _FROM_TRAINER.decode(line):
                    case TrainerHello():
                        send(Base(1))
                    case UpdateMade() as update if update.round < rounds:
                        send(Base(update.round + 1, keeps_steps=True))
                    case UpdateMade():
                        send(Stop(rounds, "measured"))
                        return
                    case _:
                        continue

    node = threading.Thread(target=serve)
    node.start()
    with node_socket, trainer_socket:
        try:
            yield TrainerEnd(trainer_socket), shared
        finally:
            node_socket.shutdown(socket.SHUT_RD)  # ends the thread's read if the trainer has failed
            node.join()
