"""Tells the user a peer's memory mode, where its large vectors are stored, and how much that wears the disk.

A peer that lacks memory keeps some vectors in files (`swarm.storage.placement`), and rewrites them in every round.
"""

import math

from peers.machine.accelerator import MemoryMode
from peers.machine.needs import Needs
from peers.terminal.figures import format_duration, format_size
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY
from swarm.storage.write_budget import DAY_S

HEAVY_BYTES_PER_DAY = 100e9
"""Writing more than this wears a home PC's SSD noticeably, so its owner is asked first."""
MAX_MONTHLY_BYTES = round(31 * HEAVY_BYTES_PER_DAY)
"""A shared PC rests once it has written this much to the files of vectors in 31 days."""
HOME_BPS = 20e6
"""The uplink speed that is assumed if none was measured."""
MEMORY_MODE_DESCRIPTIONS: dict[MemoryMode, str] = {
    "float32": "all weights are on the device in float32",
    "lean": "weights are bf16 with a correction byte, and the optimizer's states have 8 bits",
    "streamed": "weights stay in memory, and the layers pass through the GPU",
}
_VECTOR_NAMES = {"state": "the Shared Base", "residual": "the residual", "update": "the update"}


def describe_memory_mode(memory_mode: MemoryMode) -> str:
    """Return a sentence that names and explains a memory mode."""
    return f"it trains in {memory_mode} mode: {MEMORY_MODE_DESCRIPTIONS[memory_mode]}"


def min_round_s(charter: Charter, needs: Needs, link_bps: float | None = None) -> float:
    """Return the duration of a round: what the charter says, or else the time that the link needs at least."""
    if charter.training.round_seconds:
        return charter.training.round_seconds
    return needs.round_s(link_bps or HOME_BPS)


def file_bytes_per_day(needs: Needs, round_s: float) -> float:
    """Return the bytes that are written to the files of vectors in a day."""
    return needs.round_written_bytes * DAY_S / round_s


def is_heavy(needs: Needs, round_s: float) -> bool:
    """Return whether the files of vectors would wear an SSD noticeably."""
    return file_bytes_per_day(needs, round_s) > HEAVY_BYTES_PER_DAY


def describe_wear(needs: Needs, round_s: float) -> str:
    """Return a sentence on which vectors are stored in files, and how much is written to those."""
    if needs.placement == IN_MEMORY:
        return "its vectors are kept in memory"

    in_files = [name for field, name in _VECTOR_NAMES.items() if getattr(needs.placement, field) == "files"]
    *others, last = in_files
    placement = f"{', '.join(others)} and {last} are kept in files" if others else f"{last} is kept in a file"
    daily_bytes = file_bytes_per_day(needs, round_s)
    sentence = f"{placement}: up to {format_size(daily_bytes)} of writes a day"
    if is_heavy(needs, round_s):
        sentence += f", {format_size(365 * daily_bytes)} a year, which wears an SSD"
    return sentence


def remedy(needs: Needs) -> str:
    """Return a sentence on how much memory would avoid the files."""
    memory_gb = math.ceil(needs.without_files_bytes / 1e8) / 10  # rounded up to one decimal
    return f"with {memory_gb:,.1f} GB of memory for the peer, none is kept in a file"


def days_within_cap(needs: Needs, round_s: float) -> float:
    """Return the days of rounds in which the files of vectors take `MAX_MONTHLY_BYTES`."""
    return MAX_MONTHLY_BYTES / file_bytes_per_day(needs, round_s)


def describe_write_cap(needs: Needs, round_s: float) -> str:
    """Return a sentence on how `MAX_MONTHLY_BYTES` limits a shared PC."""
    duration = format_duration(DAY_S * days_within_cap(needs, round_s))
    return f"to spare the disk, this PC trains for only about {duration} a month; --anyway lifts that limit"


def lines(needs: Needs, round_s: float) -> list[tuple[str, str]]:
    """Return the screen's lines on the memory mode and the vectors, each with its style."""
    styled_lines: list[tuple[str, str]] = []
    if needs.memory_mode is not None:
        styled_lines.append((describe_memory_mode(needs.memory_mode), ""))
    placement = describe_wear(needs, round_s)
    if needs.placement != IN_MEMORY:
        placement += f"; {remedy(needs)}"
    styled_lines.append((placement, "yellow" if is_heavy(needs, round_s) else ""))
    return styled_lines
