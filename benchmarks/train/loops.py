"""The two loops of `tapestry bench train`, which take turns on one model, and the time that each spends."""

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
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Base, FromTrainer, Stop, TrainerHello, UpdateMade
from swarm.node.training.shared_vectors import SharedVectors
from swarm.vector.flatten import elements, gather, schema
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import StoredVector

_FROM_TRAINER = msgspec.json.Decoder(FromTrainer)
_MADE_UP_TOKENS = 2**22
_TURN = 3
"""Steps of one loop before the other's turn."""


@dataclass
class Spent:
    """By one loop in one pair."""

    steps: int = 0
    wall_s: float = 0.0
    cpu_s: float = 0.0
    waited_s: float = 0.0
    """For tokens."""


@dataclass(frozen=True)
class Pair:
    ours: Spent
    bare: Spent

    @property
    def share(self) -> float:
        """The built-in trainer's pace, divided by the bare loop's."""
        return (self.ours.steps / self.ours.wall_s) / (self.bare.steps / self.bare.wall_s)

    @property
    def share_by_cpu(self) -> float:
        return (self.ours.steps / self.ours.cpu_s) / (self.bare.steps / self.bare.cpu_s)


def take_turns(
    step: InnerStep, folder: Path, count: int, pause_s: float, say: ProgressLog
) -> tuple[str, list[Pair], dict[str, float]]:
    """Plays a round to warm up, a round for each of `count` pairs, and one that is watched, all on random tokens.

    Returns the trainer's report on compiling, the pairs, and the watched round's shares of time.
    `pause_s` is the least time between two saves of the trainer's inner state.
    """
    model, watched, pairs = step.model, _Watched(step), list[Pair]()
    shard, vocabulary = folder / "shard", len(model.get_input_embeddings().weight)
    writer = ShardWriter(shard, token_type(vocabulary))
    writer.add(np.random.default_rng(0).integers(0, vocabulary, _MADE_UP_TOKENS), ends_document=True)
    writer.close()
    sizes = step.training.batch_size, step.training.sequence_length
    sampler, bare = PackedSampler([shard], *sizes, seed=0), _Bare(step, PackedSampler([shard], *sizes, seed=0))
    say("compiling: a minute or more")
    compiling = step.compile()
    bare.make_steps(_TURN, Spent())  # compiles that loop
    say(compiling)
    held_out = HeldOutText(sampler.held_out(), step)
    kept = InnerState(folder, model, step.inner, "", pause_s=pause_s)
    with _stand_in_node(model, count + 2) as (link, shared), Feed(sampler.batches(), step.device) as feed:
        optimizer = SwarmOptimizer(model, step.inner, link, shared, step.training)
        turns = _Turns(step, feed, bare)

        def score() -> None:
            if (nats := optimizer.evaluate_base(held_out.loss_of)) is not None:
                float(nats)

        def at_base() -> None:
            pair = turns.end_pair()
            if optimizer.round > 2:
                pairs.append(pair)
                shares = f"{pair.share:.1%} of the bare loop, {pair.share_by_cpu:.1%} by CPU time"
                say(f"pair {len(pairs)} of {count}: {shares}")
            turns.begin_pair()
            if optimizer.round < count + 2:
                score()
                return
            turns.are_taken = False
            watched.begin()
            step.accumulator.backward = watched.part("gradients", step.accumulator.backward)
            step.updater.step = watched.part("optimizer", step.updater.step)
            feed.take = watched.part("tokens", feed.take)
            watched.part("held-out loss", score)()

        run_inner_loop(optimizer, step, turns, link, kept, at_base)
        return compiling, pairs, watched.shares()


class _Bare:
    """The loop that an engineer would write."""

    def __init__(self, step: InnerStep, sampler: PackedSampler) -> None:
        self._step, self._batches = step, sampler.batches()
        self._loss: Loss = torch.compile(plain_loss(step.model, router=False), dynamic=False)
        self._optimizer = inner_optimizer(step.model, step.training)
        self._scaler = torch.amp.GradScaler(step.device.kind, enabled=step.device.precision == "fp16")

    def make_steps(self, count: int, spent: Spent) -> None:
        model, device, optimizer, scaler = self._step.model, self._step.device, self._optimizer, self._scaler
        most_norm = self._step.training.recipe.max_grad_norm or float("inf")
        for _ in range(count):
            asked_s = process_s()
            tokens_BL = torch.from_numpy(next(self._batches)).to(device.kind)
            spent.waited_s += process_s() - asked_s
            with torch.autocast(device.kind, dtype=DTYPES[device.precision], enabled=device.precision != "fp32"):
                nats = self._loss(model, tokens_BL)
            scaler.scale(nats).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), most_norm)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad(set_to_none=True)
        spent.steps += count


class _Turns:
    """The trainer's source of tokens. Before it gives any, the bare loop may have its turn."""

    def __init__(self, step: InnerStep, feed: Feed, bare: _Bare) -> None:
        self._step, self._feed, self._bare = step, feed, bare
        self.are_taken = True
        self.begin_pair()

    def take(self, sequences: int) -> Tensor:
        if self.are_taken and self._pair.ours.steps - self._pair.bare.steps >= _TURN:
            self._let_bare_catch_up()
        self._pair.ours.steps += 1
        return self._feed.take(sequences)

    def begin_pair(self) -> None:
        self._pair = Pair(Spent(waited_s=-self._feed.waited_s), Spent())
        self._since_s = process_s(), process_cpu_s()

    def end_pair(self) -> Pair:
        self._let_bare_catch_up()
        self._pair.ours.waited_s += self._feed.waited_s
        return self._pair

    def _let_bare_catch_up(self) -> None:
        ours, bare = self._pair.ours, self._pair.bare
        self._step.inner.zero_grad()  # the trainer leaves that to its next step
        self._charge(ours)
        self._bare.make_steps(ours.steps - bare.steps, bare)
        self._charge(bare)

    def _charge(self, spent: Spent) -> None:
        wait_for(self._step.device)
        (wall_s, cpu_s), self._since_s = self._since_s, (process_s(), process_cpu_s())
        spent.wall_s += self._since_s[0] - wall_s
        spent.cpu_s += self._since_s[1] - cpu_s


class _Watched:
    """Seconds of each part of the trainer's loop. It waits for the device after each."""

    def __init__(self, step: InnerStep) -> None:
        self._device = step.device
        # On a shared CPU, the time of other programs would count for the part that they interrupt.
        self._now_s = process_cpu_s if step.device.kind == "cpu" else process_s
        self._seconds: dict[str, float] = {}
        self._began_s = 0.0

    def begin(self) -> None:
        self._began_s = self._now_s()

    def part(self, name: str, work: Callable[..., Any]) -> Callable[..., Any]:
        """The same work, with its seconds counted."""

        def counted(*words: Any, **named: Any) -> Any:
            began_s = self._now_s()
            result = work(*words, **named)
            wait_for(self._device)
            self._seconds[name] = self._seconds.get(name, 0.0) + self._now_s() - began_s
            return result

        return counted

    def shares(self) -> dict[str, float]:
        took_s = self._now_s() - self._began_s
        shares = {name: seconds / took_s for name, seconds in self._seconds.items()}
        return shares | {"all else": max(0.0, 1 - sum(shares.values()))}


@contextmanager
def _stand_in_node(model: Any, rounds: int) -> Generator[tuple[TrainerEnd, SharedVectors]]:
    """A thread that plays a trainer's node without a swarm. It answers every update with the model as it is now."""
    named, descriptor = shared_parameters(model), make_shared_fd()
    weights_N = np.empty(elements(schema(named.items())), np.float32)
    gather(named, weights_N)
    shared = SharedVectors.lay_out(descriptor, Fragments(Grid(weights_N.size, Reduce().chunk_elements)))
    os.close(descriptor)  # it is mapped
    base_N = StoredVector.of(shared.grid, weights_N, shared.bases)
    del weights_N
    ours, theirs = socket.socketpair()

    def send(message: Base | Stop) -> None:
        ours.sendall(msgspec.json.encode(msgspec.structs.replace(message, table=base_N.version.table)) + b"\n")

    def play() -> None:
        with ours.makefile("rb") as lines:
            for line in lines:
                match _FROM_TRAINER.decode(line):
                    case TrainerHello():
                        send(Base(1))
                    case UpdateMade() as made if made.round < rounds:
                        send(Base(made.round + 1, keeps=True))
                    case UpdateMade():
                        send(Stop(rounds, "measured"))
                        return
                    case _:
                        continue

    node = threading.Thread(target=play)
    node.start()
    with ours, theirs:
        try:
            yield TrainerEnd(theirs), shared
        finally:
            ours.shutdown(socket.SHUT_RD)  # ends the thread's read if the trainer has failed
            node.join()
