"""Measures codecs side by side: `tapestry bench quantise`.

All contestants work on the same vector, chunk by chunk and on one thread. They take turns in each repetition, so that a
slow minute of the machine affects all of them. A first pass, which is not timed, loads the code, grows the memory pools
and measures the error and the size.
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
"""The errors of a library that is missing, or is incompatible with the other versions installed here."""

Draw = Callable[[np.random.Generator, int], Vector]
"""Draws the vector to quantise, given its number of elements."""


def gaussian(random: np.random.Generator, elements: int) -> Vector:
    return random.standard_normal(elements, np.float32)


def student_t3(random: np.random.Generator, elements: int) -> Vector:
    """Draw from Student's t with three degrees of freedom, which has outliers."""
    return random.standard_t(3, elements).astype(np.float32)


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """Medians over the repetitions of one codec."""

    codec: str
    quantise_gb_s: float
    """The speed of encoding, in 10^9 bytes of float32 per second."""
    dequantise_gb_s: float
    """The speed of decoding. For our codecs it includes validating the bytes."""
    rms_error: float
    """The error of the decoded values, relative to the root mean square of the input."""
    bytes_per_element: float
    spread: Spread


class Absent(msgspec.Struct, frozen=True, kw_only=True):
    """A codec that could not be measured here."""

    codec: str
    cause: str


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `tapestry bench quantise`."""

    machine: Machine
    mb: int
    """The size of the float32 input, in units of 10^6 bytes."""
    chunk_elements: int
    """The number of values that one call quantises."""
    repetitions: int
    results: tuple[Result, ...]
    absent: tuple[Absent, ...]


def run(
    mb: int,
    notify: ProgressLog,
    contestants: Entries | None = None,
    repetitions: int = REPETITIONS,
    draw: Draw = gaussian,
) -> Document:
    """Measure the given contestants, or by default all, on `mb` x 10^6 bytes of float32."""
    machine = fingerprint()
    vector_N = draw(np.random.default_rng(_SEED), mb * ELEMENTS_PER_MB)
    if contestants is None:
        contestants = entries()

    # The variable limits the libraries that are loaded from now on. torch is already loaded, so it needs a call.
    os.environ["OMP_NUM_THREADS"] = "1"
    previous_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    loaded: dict[str, Contestant] = {}
    quality: dict[str, Sample] = {}
    absent: list[Absent] = []
    try:
        for codec, load in contestants.items():
            notify(f"loading {codec}")
            try:
                loaded[codec] = load()
                quality[codec] = _error_and_size(loaded[codec], vector_N)
            except _COMPETITOR_ERRORS as error:
                cause = f"{type(error).__name__}: {error}".splitlines()[0]
                notify(f"{codec} is absent: {cause}")
                absent.append(Absent(codec=codec, cause=cause))

        timings: dict[str, list[Sample]] = {codec: [] for codec in quality}
        for repetition in range(repetitions):
            notify(f"repetition {repetition + 1} of {repetitions}")
            for codec, samples in timings.items():
                samples.append(_time_one_pass(loaded[codec], vector_N))
    finally:
        torch.set_num_threads(previous_threads)

    results = [
        summarise(Result, samples, codec=codec, spread=spread(samples), **quality[codec])
        for codec, samples in timings.items()
    ]
    return Document(
        machine=machine,
        mb=mb,
        chunk_elements=CHUNK_ELEMENTS,
        repetitions=repetitions,
        results=tuple(results),
        absent=tuple(absent),
    )


def _error_and_size(contestant: Contestant, vector_N: Vector) -> Sample:
    """Measure a codec's relative error and its encoded bytes per element."""
    squared_error = 0.0
    sent_bytes = 0
    for chunk_n in _chunks(vector_N):
        encoded = contestant.quantise(chunk_n)
        sent_bytes += contestant.encoded_bytes(encoded)
        error_n = contestant.dequantise(encoded, chunk_n.size) - chunk_n
        squared_error += float(np.dot(error_n, error_n))
    rms_error = math.sqrt(squared_error / float(np.dot(vector_N, vector_N)))
    return {"rms_error": rms_error, "bytes_per_element": sent_bytes / vector_N.size}


def _time_one_pass(contestant: Contestant, vector_N: Vector) -> Sample:
    """Time encoding and decoding chunk by chunk. As in a peer, each encoding is dropped before the next chunk."""
    quantise_s = 0.0
    dequantise_s = 0.0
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
    """Build a table with each codec's speeds, error and size. It fits 80 characters."""
    rows = [
        (result.codec, *speeds(result), f"{result.rms_error * 100:.2f}", f"{result.bytes_per_element:.3f}")
        for result in document.results
    ]
    absences = "".join(f"{absent.codec} is absent: {absent.cause}\n" for absent in document.absent)
    return report.table(
        ("codec", "quantise GB/s", "dequantise GB/s", "error %", "B/elem"),
        rows,
        title=f"{document.mb} MB of Gaussian float32, one thread, median of {document.repetitions} \\[min-max]",
        caption=f"GB/s are of float32 input\n{absences}",
    )


def speeds(result: Result) -> list[str]:
    """Format the table cells for the speeds of encoding and of decoding, each as a median with its range."""
    return [report.with_range(getattr(result, name), bounds, _format_speed) for name, bounds in result.spread.items()]


def _format_speed(gb_s: float) -> str:
    return f"{gb_s:.1f}" if gb_s >= 10 else f"{gb_s:.2f}"
