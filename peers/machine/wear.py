"""Says in which memory mode a peer trains, where its vectors lie, and what their files cost its disk. Pure."""

import math

from peers.machine.accelerator import MemoryMode
from peers.machine.needs import Needs
from peers.terminal.figures import format_size
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY
from swarm.storage.write_budget import DAY_S

HEAVY_BYTES_PER_DAY = 100e9
"""From here on files wear a home PC's SSD noticeably, so its owner is asked."""
HOME_BPS = 20e6
"""The uplink that is assumed where none was measured."""
MEMORY_MODE_DESCRIPTIONS: dict[MemoryMode, str] = {
    "float32": "all weights lie on the device in float32",
    "lean": "weights are bf16 with a correction byte, and the optimizer's states have 8 bits",
    "streamed": "weights lie in memory, and the layers pass through the GPU",
}
_NAMES = {"state": "the Shared Base", "residual": "the residual", "update": "the update"}


def describe_memory_mode(memory_mode: MemoryMode) -> str:
    return f"it trains in {memory_mode} mode: {MEMORY_MODE_DESCRIPTIONS[memory_mode]}"


def min_round_s(charter: Charter, needs: Needs, link_bps: float | None = None) -> float:
    """A round lasts as long as the charter says, or else at least as long as the link needs."""
    return charter.training.round_seconds or needs.round_s(link_bps or HOME_BPS)


def file_bytes_per_day(needs: Needs, round_s: float) -> float:
    return needs.round_written_bytes * DAY_S / round_s


def is_heavy(needs: Needs, round_s: float) -> bool:
    return file_bytes_per_day(needs, round_s) > HEAVY_BYTES_PER_DAY


def describe_wear(needs: Needs, round_s: float) -> str:
    """The placement, with the writes of its files."""
    if needs.placement == IN_MEMORY:
        return "its vectors lie in memory"
    *others, last = (name for field, name in _NAMES.items() if getattr(needs.placement, field) == "files")
    placed = f"{', '.join(others)} and {last} lie in files" if others else f"{last} lies in a file"
    a_day = file_bytes_per_day(needs, round_s)
    a_year = f", {format_size(365 * a_day)} a year, which wears an SSD" if is_heavy(needs, round_s) else ""
    return f"{placed}: up to {format_size(a_day)} of writes a day{a_year}"


def remedy(needs: Needs) -> str:
    return f"with {math.ceil(needs.without_files_bytes / 1e8) / 10:,.1f} GB of memory for the peer, none lies in a file"


def lines(needs: Needs, round_s: float) -> list[tuple[str, str]]:
    """The memory mode and the placement for the screen, each with its style."""
    placed = describe_wear(needs, round_s) + ("" if needs.placement == IN_MEMORY else f"; {remedy(needs)}")
    memory_mode = [] if needs.memory_mode is None else [(describe_memory_mode(needs.memory_mode), "")]
    return [*memory_mode, (placed, "yellow" if is_heavy(needs, round_s) else "")]
