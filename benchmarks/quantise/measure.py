"""Measures codecs side by side: `tapestry bench quantise`.

All contestants work on the same vector, chunk by chunk, on one thread, and take turns: repetition by
repetition, so that a slow minute of the machine falls on all of them. A first turn, not counted, loads code, grows
memory pools and gives error and size.
"""

import math
import os
from collections.abc import Callable

import msgspec
import numpy as np
import torch
from rich.table import Table

from benchmarks import report
from benchmarks.harness import ELEMENTS_PER_MB, Machine, ProgressLog, Sample, Spread, fingerprint, spread, summarise
from benchmarks.quantise.contestants import CHUNK_ELEMENTS, Contestant, Entries, entries
from swarm.clock import process_s
from swarm.vector.grid import Vector

REPETITIONS = 7
_SEED = 0
_COMPETITOR_ERRORS = (ImportError, OSError, RuntimeError, TypeError, ValueError, AttributeError, AssertionError)
"""Errors of a library that is missing, or does not go with the versions of others installed here."""

Draw = Callable[[np.random.Generator, int], Vector]
"""Makes the vector that is quantised, from its number of elements."""


def gaussian(random: np.random.Generator, elements: int) -> Vector:
    return random.standard_normal(elements, np.float32)


def student_t3(random: np.random.Generator, elements: int) -> Vector:
    """Three degrees of freedom: it has outliers."""
    return random.standard_t(3, elements).astype(np.float32)


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """Medians over the repetitions of one codec."""

    codec: str
    quantise_gb_s: float
    """10^9 bytes of float32 per second of CPU time."""
    dequantise_gb_s: float
    """The same for dequantising; ours includes the check of the bytes."""
    rms_error: float
    """Error of the decoded values, relative to the root mean square of the input."""
    bytes_per_element: float
    spread: Spread


class Absent(msgspec.Struct, frozen=True, kw_only=True):
    """A codec that could not be measured here."""

    codec: str
    cause: str


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    mb: int
    """Float32 input, in units of 10^6 bytes."""
    chunk_elements: int
    """Values quantised in one call."""
    repetitions: int
    results: tuple[Result, ...]
    absent: tuple[Absent, ...]


def run(
    mb: int, say: ProgressLog, contestants: Entries | None = None, repetitions: int = REPETITIONS, draw: Draw = gaussian
) -> Document:
    """Measures every contestant on `mb` x 10^6 bytes of float32; `say` gets progress lines."""
    machine = fingerprint()
    vector_N = draw(np.random.default_rng(_SEED), mb * ELEMENTS_PER_MB)
    # for the OpenMP of libraries that are loaded only now; torch's own is already here
    os.environ["OMP_NUM_THREADS"] = "1"
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    loaded, quality, absent = dict[str, Contestant](), dict[str, Sample](), list[Absent]()
    try:
        for codec, load in (entries() if contestants is None else contestants).items():
            say(f"loading {codec}")
            try:
                loaded[codec] = load()
                quality[codec] = _error_and_size(loaded[codec], vector_N)
            except _COMPETITOR_ERRORS as error:
                cause = f"{type(error).__name__}: {error}".splitlines()[0]
                say(f"{codec} is absent: {cause}")
                absent.append(Absent(codec=codec, cause=cause))
        turns = {codec: list[Sample]() for codec in quality}
        for repetition in range(repetitions):
            say(f"repetition {repetition + 1} of {repetitions}")
            for codec, samples in turns.items():
                samples.append(_turn(loaded[codec], vector_N))
    finally:
        torch.set_num_threads(threads)
    results = (
        summarise(Result, its, codec=codec, spread=spread(its), **quality[codec]) for codec, its in turns.items()
    )
    return Document(
        machine=machine,
        mb=mb,
        chunk_elements=CHUNK_ELEMENTS,
        repetitions=repetitions,
        results=tuple(results),
        absent=tuple(absent),
    )


def _error_and_size(contestant: Contestant, vector_N: Vector) -> Sample:
    error_square = sent_bytes = 0.0
    for chunk_n in _chunks(vector_N):
        encoded = contestant.quantise(chunk_n)
        sent_bytes += contestant.encoded_bytes(encoded)
        error_n = contestant.dequantise(encoded, chunk_n.size) - chunk_n
        error_square += float(np.dot(error_n, error_n))
    rms_error = math.sqrt(error_square / float(np.dot(vector_N, vector_N)))
    return {"rms_error": rms_error, "bytes_per_element": sent_bytes / vector_N.size}


def _turn(contestant: Contestant, vector_N: Vector) -> Sample:
    """Quantises and dequantises chunk by chunk, as a peer does: no encoding outlives its chunk."""
    quantise_s = dequantise_s = 0.0
    for chunk_n in _chunks(vector_N):
        started_s = process_s()
        encoded = contestant.quantise(chunk_n)
        quantised_s = process_s()
        contestant.dequantise(encoded, chunk_n.size)
        quantise_s += quantised_s - started_s
        dequantise_s += process_s() - quantised_s
    gigabytes = vector_N.nbytes / 1e9
    return {"quantise_gb_s": gigabytes / quantise_s, "dequantise_gb_s": gigabytes / dequantise_s}


def _chunks(vector_N: Vector) -> list[Vector]:
    return [vector_N[first : first + CHUNK_ELEMENTS] for first in range(0, vector_N.size, CHUNK_ELEMENTS)]


def table(document: Document) -> Table:
    """One row per codec: medians with their spread, error and size. Fits 80 characters."""
    return report.table(
        ("codec", "quantise GB/s", "dequantise GB/s", "error %", "B/elem"),
        (
            (one.codec, *speeds(one), f"{one.rms_error * 100:.2f}", f"{one.bytes_per_element:.3f}")
            for one in document.results
        ),
        title=f"{document.mb} MB of Gaussian float32, one thread, median of {document.repetitions} \\[min-max]",
        caption="GB/s are per second of CPU time\n"
        + "".join(f"{one.codec} is absent: {one.cause}\n" for one in document.absent),
    )


def speeds(one: Result) -> list[str]:
    """The speeds of quantising and of dequantising: the median with its spread."""
    return [report.with_range(getattr(one, name), ends, _short) for name, ends in one.spread.items()]


def _short(value: float) -> str:
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"
