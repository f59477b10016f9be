"""`make lab NAME=floor`: a round's native loops alone, beside the whole round and hivemind's averaging.

The native loops quantise, check, sum, encrypt, send, hash, sign and take the outer step. Here they run without any
protocol: no peer waits for another, and nothing is voted on. So no change to the Python code of a round can beat them.
Much of a round's work is per chunk, so it also runs with the larger chunks that `found` gives to real models.
All take turns round by round, because the speed of a shared machine changes within minutes.
"""

import argparse
import socket
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from benchmarks.allreduce.rounds import WARM_UP_ROUNDS
from benchmarks.allreduce.run import ENGINES
from benchmarks.harness import ELEMENTS_PER_MB, fingerprint, print_progress, to_json
from benchmarks.workers.control import start_workers
from benchmarks.workers.interface import Plan, RoundFigures, Site, Worker, WorkerContext
from peers.founding.pacing import usual_chunk_elements
from swarm.charter.manifest import Reduce
from swarm.identity.key import Identity
from swarm.identity.peer_id import verify
from swarm.reduce.inspector import measure_rms
from swarm.vector.codec import make_codec
from swarm.vector.digest import Buffer, chunk_bytes, chunk_digest
from swarm.vector.kernels import kernels
from swarm.vector.outer import NesterovRule
from tests.summary import write_summary

PEERS = 4
MB = 128
NATIVE = "native loops"
WORKERS = {NATIVE: "tests.lab.round_floor:NativeLoops"}
WORKERS |= {name: ENGINES[name].worker for name in ("tapestry", "hivemind")}
CHUNK = Reduce().chunk_elements
LARGER = {"1 B on PCs": usual_chunk_elements(10**9), "twice that size": 2**21}
TAG_BYTES = 16

Play = Callable[[int], float | None]
"""Plays the round with this number. Returns the seconds of its slowest peer; None if it was incomplete."""


class NativeLoops(Worker):
    """Does one peer's share of a round, and sends its frames to itself. Its result is no mean."""

    async def prepare(self, context: WorkerContext) -> None:
        chunks = context.plan.elements // CHUNK
        self._rank = context.rank
        self._update_CN = context.vector.numpy()[: chunks * CHUNK].reshape(chunks, CHUNK)
        self._codec = make_codec("int8", Reduce().block_elements)
        self._rule = NesterovRule(lr=1.0, momentum=0.0)
        size = self._codec.encoded_bytes(CHUNK)
        self._base_CN, self._next_CN = np.ones((2, chunks, CHUNK), np.float32)
        self._residuals, self._results = np.zeros((2, chunks, size), np.uint8)
        self._sum_N = np.zeros(CHUNK, np.float32)
        self._frame = bytearray(size)
        self._sealed = memoryview(bytearray(size + TAG_BYTES))
        self._cipher = AESGCM(bytes(32))
        self._key = Identity.generate()
        self._signature = self._key.sign("mean", b"")
        with socket.create_server(("127.0.0.1", 0)) as server:
            self._out = socket.create_connection(server.getsockname())
            self._in, _ = server.accept()
        self._out.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    async def round(self) -> RoundFigures:
        began_s = time.monotonic()
        for update_N, residual in zip(self._update_CN, self._residuals, strict=True):
            self._codec.add_and_square(residual.data, 1.0, update_N)
        for chunk in range(len(self._update_CN)):
            self._reduce(chunk)
        for result, base_N, next_N in zip(self._results, self._base_CN, self._next_CN, strict=True):
            self._rule.step(base_N, (), self._codec.parse(result.data, CHUNK), 1, (next_N,), PEERS)
            chunk_digest(chunk_bytes(next_N))
        if self._rank == 0:  # the leader looks for flipped bits
            kernels.checksum(self._base_CN)
        return RoundFigures(form_s=0.0, data_s=time.monotonic() - began_s, group_size=PEERS)

    async def close(self) -> None:
        self._out.close()
        self._in.close()

    def _reduce(self, chunk: int) -> None:
        codec = self._codec
        update_N = self._update_CN[chunk]
        if chunk % PEERS == self._rank:
            np.copyto(self._sum_N, update_N)
            for _ in range(PEERS - 1):
                codec.accumulate(self._frame, CHUNK, 1.0, self._sum_N)
            mean = codec.encode_twice(self._sum_N, PEERS, self._residuals[chunk])
            self._key.sign("mean", b"")
            for _ in range(PEERS - 1):
                self._send(mean)
        else:
            self._send(codec.encode_twice(update_N, 1.0, self._residuals[chunk]))
            assert verify(self._key.peer_id, self._signature, "mean", b"")
        measure_rms(codec, self._frame, CHUNK)
        chunk_digest(self._frame)
        self._results[chunk] = np.frombuffer(self._frame, np.uint8)

    def _send(self, frame: Buffer) -> None:
        nonce = bytes(12)
        rest = self._sealed
        self._cipher.encrypt_into(nonce, frame, b"", rest)
        while rest:
            sent = self._out.send(rest, socket.MSG_DONTWAIT)
            rest = rest[self._in.recv_into(rest, sent, socket.MSG_WAITALL) :]
        self._cipher.decrypt_into(nonce, self._sealed, b"", self._frame)


@contextmanager
def engine(name: str, chunk_elements: int = CHUNK) -> Generator[Play]:
    """Start an engine's workers, and yield a function that plays one round on them."""
    sites = (Site(),) * PEERS
    elements = MB * ELEMENTS_PER_MB
    plan = Plan(worker=WORKERS[name], sites=sites, codec="int8", elements=elements, chunk_elements=chunk_elements)
    with start_workers(plan) as workers:

        def play(index: int) -> float | None:
            workers.ask("fill", index)
            figures: list[RoundFigures] = workers.ask("go", index)
            is_complete = name == NATIVE or workers.check_round(index, figures)
            return max(worker.form_s + worker.data_s + worker.commit_s for worker in figures) if is_complete else None

        yield play
        workers.ask("close")


def seconds_by_turns(rounds: int) -> dict[str, list[float]]:
    """The seconds of each engine's complete rounds."""
    seconds: dict[str, list[float]] = {}
    with ExitStack() as stack:
        engines = {name: stack.enter_context(engine(name)) for name in WORKERS}
        for model, elements in LARGER.items():
            larger = engine("tapestry", elements)
            engines[f"tapestry, chunks of {model}"] = stack.enter_context(larger)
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
