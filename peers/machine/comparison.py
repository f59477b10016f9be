"""Compares each need of a run (`needs.py`) with what this machine has (`resources.py`), and names a remedy."""

from dataclasses import dataclass
from enum import Enum, StrEnum

from peers.machine.needs import Needs
from peers.machine.resources import Resources
from peers.machine.trainer_memory import DRIVER_BYTES
from peers.terminal.figures import format_mbit_s, format_size

_COMFORTABLE_SHARE = 1.1
"""With less than this multiple of a need, other programs may take memory or disk space that the peer counts on."""
# The names of the two resources that get their own wording.
LINK = "link speed"
MEMORY_LIMIT = "memory"
"""The memory that the user allows with `--memory-gb`."""


class Tolerance(Enum):
    """How much of a shortfall is accepted. Each value is the share of a need below which a peer refuses to start."""

    NONE = 1.0
    PREDICTION_ERROR = 0.85
    """The predicted needs are accurate only to within 15 %."""
    UNLIMITED = 0.0
    """A shortfall causes only a warning."""


class Fit(StrEnum):
    """The verdict on whether a machine has enough of something."""

    GOOD = "good"
    TIGHT = "tight"
    TOO_SMALL = "too small"


@dataclass(frozen=True)
class Comparison:
    """One need of a run, beside what this machine has. Amounts are in bytes, or in bits per second for `LINK`."""

    resource: str
    needed: float
    available: float
    remedy: str
    tolerance: Tolerance = Tolerance.PREDICTION_ERROR

    @property
    def fit(self) -> Fit:
        """The verdict."""
        if self.available < self.tolerance.value * self.needed:
            return Fit.TOO_SMALL
        if self.available < _COMFORTABLE_SHARE * self.needed:
            return Fit.TIGHT
        return Fit.GOOD

    @property
    def sentence(self) -> str:
        """The two amounts in words."""
        format_amount = format_mbit_s if self.resource == LINK else format_size
        source = "--memory-gb allows" if self.resource == MEMORY_LIMIT else "this machine has"
        need = f"the run needs {format_amount(self.needed)} of {self.resource}"
        return f"{need}, and {source} {format_amount(self.available)}"


def compare(needs: Needs, resources: Resources) -> tuple[Comparison, ...]:
    """Compare the needs with every resource that this machine reports."""
    comparisons: list[Comparison] = []
    if resources.memory_bytes is not None:
        comparisons.append(_compare_memory(needs, resources, resources.memory_bytes))
    if needs.accelerator_bytes and resources.accelerator_bytes is not None:
        comparisons.append(_compare_accelerator(needs, resources.accelerator_bytes, resources.accelerator_free_bytes))
    if resources.disk_bytes is not None:
        remedy = "put --state on a larger disk, or keep fewer --checkpoints"
        comparisons.append(Comparison("disk", needs.disk_bytes, resources.disk_bytes, remedy))
    if resources.link_bps is not None:
        remedy = "try again while nothing else uses the link, or take part where it is faster"
        comparisons.append(Comparison(LINK, needs.min_link_bps, resources.link_bps, remedy))
    return tuple(comparisons)


def _compare_memory(needs: Needs, resources: Resources, available_bytes: int) -> Comparison:
    if resources.is_user_limit:  # we promise to stay within the user's limit, so it has no tolerance
        return Comparison(
            MEMORY_LIMIT, needs.memory_bytes, available_bytes, "raise --memory-gb", tolerance=Tolerance.NONE
        )
    remedy = "end other programs, or take a machine with more memory"
    if resources.is_cgroup_limit:
        remedy = "raise the limit of this container or service (`docker run --memory`, MemoryMax=)"
    return Comparison("free memory", needs.memory_bytes, available_bytes, remedy)


def _compare_accelerator(needs: Needs, total_bytes: int, free_bytes: int | None) -> Comparison:
    needed_bytes = needs.accelerator_bytes
    tensor_bytes = needed_bytes - DRIVER_BYTES  # `free_bytes` was measured after the driver had taken its part
    if needed_bytes <= total_bytes and free_bytes is not None and free_bytes < tensor_bytes:
        # This never refuses the run, because a program such as a game will end, and the trainer waits for that.
        remedy = "end other programs that use it, or the trainer waits for them"
        return Comparison(
            "the accelerator's free memory", tensor_bytes, free_bytes, remedy, tolerance=Tolerance.UNLIMITED
        )

    # More accelerators do not help a LoRA run, since each holds all frozen weights.
    or_more = " or more of them" if needs.frozen is None else ""
    remedy = f"take a larger accelerator{or_more}, or `--device cpu` if the machine's own memory suffices"
    # There is no tolerance, because the need is already that of the smallest possible step.
    return Comparison("the accelerator's memory", needed_bytes, total_bytes, remedy, tolerance=Tolerance.NONE)
