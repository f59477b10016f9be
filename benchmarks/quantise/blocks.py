"""`tapestry bench blocks`: speed, error and size of our codecs, by the size of their blocks.

Our codecs with scales, each with several block sizes, on a Gaussian vector and on one with outliers (Student's t
with 3 degrees of freedom). Speeds are those on the Gaussian.
"""

from functools import partial

import msgspec
from rich.table import Table

from benchmarks import report
from benchmarks.harness import ProgressLog
from benchmarks.quantise import measure
from benchmarks.quantise.contestants import OurCodec
from benchmarks.quantise.measure import Document, gaussian, speeds, student_t3

BLOCK_ELEMENTS = {
    "int8": (64, 128, 256, 512, 1024, 2048, 4096),
    "int4": (32, 64, 128),
    "int3": (64, 128, 256),
    "int2": (64, 128, 256),
}


class Blocks(msgspec.Struct, frozen=True, kw_only=True):
    """The same codecs in the same order, once on each vector."""

    gaussian: Document
    student_t3: Document


def run(mb: int, say: ProgressLog) -> Blocks:
    sizes = [(name, block) for name, blocks in BLOCK_ELEMENTS.items() for block in blocks]
    entries = {f"{name} {block}": partial(OurCodec, name, block) for name, block in sizes}
    return Blocks(
        gaussian=measure.run(mb, say, entries, draw=gaussian),
        student_t3=measure.run(mb, say, entries, repetitions=1, draw=student_t3),
    )


def table(blocks: Blocks) -> Table:
    """One row per block size. Fits 100 characters."""
    rows: list[tuple[str, ...]] = []
    for one, t3 in zip(blocks.gaussian.results, blocks.student_t3.results, strict=True):
        errors = f"{100 * one.rms_error:.3f}", f"{100 * t3.rms_error:.3f}"
        rows.append((one.codec, f"{one.bytes_per_element:.4f}", *errors, *speeds(one)))
    return report.table(
        ("codec and block", "B/elem", "% error, Gaussian", "% error, Student t3", "quantise GB/s", "dequantise GB/s"),
        rows,
        title=f"{blocks.gaussian.mb} MB of float32, one thread",
        caption="GB/s are per second of CPU time, median \\[min-max]",
    )
