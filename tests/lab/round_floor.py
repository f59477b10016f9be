"""`make lab NAME=floor`: what the native loops and the disk alone need for a whole node's round, beside real rounds.

The native loops check, quantise, sum, encrypt, send, hash, sign and take the outer step. Here they run without any
protocol: no peer waits for another, nothing is voted on, and no sample is recomputed. So no change to the Python code
of a round can beat them. The disk writes what has to be durable before a commit, and can work while the loops do.
Much of a round's work is per chunk, so the whole node also runs with the smallest chunks that `found` writes.
All take turns round by round, because the speed of a shared machine changes within minutes.
"""

import argparse
import os
import socket
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from benchmarks.allreduce.rounds import WARM_UP_ROUNDS
from benchmarks.allreduce.run import ENGINES, WHOLE_NODE
from benchmarks.harness import ELEMENTS_PER_MB, fingerprint, print_progress, to_json
from benchmarks.workers.control import start_workers
from benchmarks.workers.interface import Plan, RoundFigures, Site, Worker, WorkerContext
from peers.founding.clusters import chunk_elements
from swarm.charter.manifest import Reduce
from swarm.identity.key import Identity
from swarm.identity.peer_id import verify
from swarm.node.lifecycle.heap import keep_freed_chunks
from swarm.reduce.inspector import measure_rms
from swarm.storage.disk import replace_file
from swarm.vector.blocks import Int8Block
from swarm.vector.digest import Buffer, checksum, chunk_bytes, chunk_digest
from swarm.vector.grid import BFLOAT16, Grid, Vector
from swarm.vector.outer import NesterovRule
from tests.summary import write_summary

PEERS = 4
ELEMENTS = 128 * ELEMENTS_PER_MB
CHUNK = chunk_elements(ELEMENTS, PEERS)
CODEC = Int8Block(Reduce().block_elements)
TAG_BYTES = 16
SMALL_WRITES = ("promise", "endorsement", "vote", "record")
SMALL_WRITE_BYTES = 8_000

Play = Callable[[int], float | None]
"""Plays the round with this number. Returns the seconds of its slowest peer; None if it was incomplete."""


class NativeLoops(Worker):
    """Does one peer's share of a round, and sends its frames to itself. Its result is no mean."""

    async def prepare(self, context: WorkerContext) -> None:
        keep_freed_chunks()
        grid = Grid(context.plan.elements, CHUNK)
        self._rank = context.rank
        self._chunks = range(grid.chunks)
        self._updates = [context.vector.numpy()[grid.bounds(chunk)] for chunk in self._chunks]
        lengths = [grid.length(chunk) for chunk in self._chunks]

        def new_encodings() -> list[np.ndarray]:
            return [np.zeros(CODEC.encoded_bytes(length), np.uint8) for length in lengths]

        def new_state() -> list[tuple[Vector, Vector]]:
            return [(np.ones(length, np.float32), np.ones(length, BFLOAT16)) for length in lengths]

        self._residuals = new_encodings()
        self._results = new_encodings()
        self._state = new_state()
        self._next_state = new_state()
        self._rule = NesterovRule(lr=1.0, momentum=0.9, state_dtype="bfloat16")
        self._sum_N = np.zeros(CHUNK, np.float32)

        self._cipher = AESGCM(bytes(32))
        self._key = Identity.generate()
        with socket.create_server(("127.0.0.1", 0)) as server:
            self._out = socket.create_connection(server.getsockname())
            self._in, _ = server.accept()
        self._out.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    async def round(self) -> RoundFigures:
        began_s = time.monotonic()
        for chunk in self._chunks:
            CODEC.add_and_square(self._residuals[chunk].data, 1.0, self._updates[chunk])
        self._look_for_flipped_bits()
        for chunk in self._chunks:
            self._reduce(chunk)
        if self._rank == 0:  # the leader
            self._look_for_flipped_bits()
        for chunk in self._chunks:
            self._step(chunk)
        return RoundFigures(form_s=0.0, data_s=time.monotonic() - began_s, group_size=PEERS)

    async def close(self) -> None:
        self._out.close()
        self._in.close()

    def _look_for_flipped_bits(self) -> None:
        for vectors in self._state:
            for vector_N in vectors:
                checksum(vector_N)

    def _reduce(self, chunk: int) -> None:
        """Send this peer's part. What it receives back stands for another peer's part, or for the result."""
        update_N = self._updates[chunk]
        part = CODEC.encode_twice(update_N, 1.0, self._residuals[chunk])
        signature = self._key.sign("chunk", chunk_digest(part))
        if chunk % PEERS == self._rank:
            result = self._average(chunk, part, signature)
        else:
            result = self._send(part)
            assert verify(self._key.peer_id, signature, "chunk", chunk_digest(result))
            CODEC.inner_product(result, update_N)
        measure_rms(CODEC, result, update_N.size)
        self._results[chunk][:] = np.frombuffer(result, np.uint8)

    def _average(self, chunk: int, own_part: Buffer, signature: bytes) -> Buffer:
        """Do an owner's work. One transfer stands for receiving a part and for sending the result in return."""
        sum_N = self._sum_N[: self._updates[chunk].size]
        parts = [own_part]
        for _ in range(PEERS - 1):
            received = self._send(own_part)
            assert verify(self._key.peer_id, signature, "chunk", chunk_digest(received))
            CODEC.check(received, sum_N.size)
            parts.append(bytes(received))

        for number, part in enumerate(parts):
            CODEC.squares_and_sample(part, sum_N.size, stride=sum_N.size)
            CODEC.accumulate(part, sum_N.size, 1 / PEERS, sum_N, is_first=number == 0, is_checked=True)
        for part in parts:
            CODEC.inner_product(part, sum_N)
        result = CODEC.encode_twice(sum_N, 1.0, self._residuals[chunk])
        self._key.sign("chunk", chunk_digest(result))
        return result

    def _send(self, frame: Buffer) -> Buffer:
        """Hash a frame for the ledger, encrypt and send it, and then receive, decrypt and hash it for a receipt."""
        nonce = bytes(12)
        chunk_digest(frame)
        sealed = np.empty(len(frame) + TAG_BYTES, np.uint8).data
        self._cipher.encrypt_into(nonce, frame, b"", sealed)
        rest = sealed
        while rest:
            sent = self._out.send(rest, socket.MSG_DONTWAIT)
            rest = rest[self._in.recv_into(rest, sent, socket.MSG_WAITALL) :]
        received = np.empty(len(frame), np.uint8).data
        self._cipher.decrypt_into(nonce, sealed, b"", received)
        chunk_digest(received)
        return received

    def _step(self, chunk: int) -> None:
        base_N, momentum_N = self._state[chunk]
        mean = CODEC.parse(self._results[chunk].data, base_N.size)
        self._rule.step(base_N, (momentum_N,), mean, 1, self._next_state[chunk], PEERS)
        for vector_N in self._next_state[chunk]:
            chunk_digest(chunk_bytes(vector_N))


class Disk(Worker):
    """Makes one peer's durable writes of a round."""

    async def prepare(self, context: WorkerContext) -> None:
        self._folder = context.rendezvous.folder / f"disk-{context.rank}"
        self._folder.mkdir()
        self._results = os.urandom(CODEC.encoded_bytes(context.plan.elements))

    async def round(self) -> RoundFigures:
        began_s = time.monotonic()
        replace_file(self._folder / "results", [self._results])
        for name in SMALL_WRITES:
            replace_file(self._folder / name, [bytes(SMALL_WRITE_BYTES)])
        return RoundFigures(form_s=0.0, data_s=time.monotonic() - began_s, group_size=PEERS)

    async def close(self) -> None:
        """Do nothing, because the harness removes the folder."""


WITHOUT_MEAN = {"native loops": "tests.lab.round_floor:NativeLoops", "disk": "tests.lab.round_floor:Disk"}
WITH_MEAN = {
    "whole node": (ENGINES[WHOLE_NODE].worker, CHUNK),
    "whole node, small chunks": (ENGINES[WHOLE_NODE].worker, Reduce().chunk_elements),
    "hivemind": (ENGINES["hivemind"].worker, CHUNK),
}


@contextmanager
def engine(worker: str, chunk_size: int, *, has_mean: bool) -> Generator[Play]:
    """Start an engine's workers, and yield a function that plays one round on them."""
    plan = Plan(worker=worker, sites=(Site(),) * PEERS, codec="int8", elements=ELEMENTS, chunk_elements=chunk_size)
    with start_workers(plan) as workers:

        def play(index: int) -> float | None:
            workers.ask("fill", index)
            figures: list[RoundFigures] = workers.ask("go", index)
            is_complete = not has_mean or workers.check_round(index, figures)
            return max(worker.form_s + worker.data_s + worker.commit_s for worker in figures) if is_complete else None

        yield play
        workers.ask("close")


def seconds_by_turns(rounds: int) -> dict[str, list[float]]:
    """The seconds of each engine's complete rounds."""
    seconds: dict[str, list[float]] = {}
    with ExitStack() as stack:
        engines: dict[str, Play] = {}
        for name, worker in WITHOUT_MEAN.items():
            engines[name] = stack.enter_context(engine(worker, CHUNK, has_mean=False))
        for name, (worker, chunk_size) in WITH_MEAN.items():
            engines[name] = stack.enter_context(engine(worker, chunk_size, has_mean=True))

        for index in range(1, WARM_UP_ROUNDS + rounds + 1):
            print_progress(f"round {index} of {WARM_UP_ROUNDS + rounds}")
            for name, play in engines.items():
                took_s = play(index)
                if took_s is not None and index > WARM_UP_ROUNDS:
                    seconds.setdefault(name, []).append(took_s)
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    machine = fingerprint()
    seconds = seconds_by_turns(options.rounds)
    medians = {name: median(times_s) for name, times_s in seconds.items()}
    ratios = {name: medians["hivemind"] / median_s for name, median_s in medians.items()}
    figures = {"seconds": seconds, "median_s": medians, "times_hivemind": ratios}
    write_summary(options.out, machine, f"python -m tests.lab.round_floor --rounds {options.rounds}", figures)
    print(to_json(figures))


if __name__ == "__main__":
    main()
