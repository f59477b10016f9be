"""`tapestry bench blocks` measures how the block size affects the speed, error and size of our codecs.

Each codec runs on a Gaussian vector, and on one with outliers (Student's t with 3 degrees of freedom). The reported
speeds are those on the Gaussian vector.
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
    """The results for the same codecs in the same order, once on each kind of vector."""

    gaussian: Document
    student_t3: Document


def run(mb: int, notify: ProgressLog) -> Blocks:
    """Measure every codec with each of its block sizes."""
    sizes = [(name, block) for name, blocks in BLOCK_ELEMENTS.items() for block in blocks]
    loaders = {f"{name} {block}": partial(OurCodec, name, block) for name, block in sizes}
    return Blocks(
        gaussian=measure.run(mb, notify, loaders, draw=gaussian),
        student_t3=measure.run(mb, notify, loaders, repetitions=1, draw=student_t3),
    )


def table(blocks: Blocks) -> Table:
    """Build a table with one row for each codec and block size. It fits 100 characters."""
    rows: list[tuple[str, ...]] = []
    for normal, with_outliers in zip(blocks.gaussian.results, blocks.student_t3.results, strict=True):
        errors = (f"{100 * normal.rms_error:.3f}", f"{100 * with_outliers.rms_error:.3f}")
        rows.append((normal.codec, f"{normal.bytes_per_element:.4f}", *errors, *speeds(normal)))
    return report.table(
        ("codec and block", "B/elem", "% error, Gaussian", "% error, Student t3", "quantise GB/s", "dequantise GB/s"),
        rows,
        title=f"{blocks.gaussian.mb} MB of float32, one thread",
        caption="GB/s of float32 input, median \\[min-max]",
    )
