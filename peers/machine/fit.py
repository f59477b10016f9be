"""Decides whether a run fits this machine, and suggests options with which it would.

A peer calls `check_fit` before it starts. Other commands use the same comparisons (`comparison.py`) to find the
largest model that a machine could train.

A *memory mode* is the way in which the trainer holds the model: `float32`, `lean` or `streamed`. An *adapter run*
trains only LoRA matrices, on top of frozen weights that a peer holds in bf16 or in the 4-bit format NF4.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from peers.machine import wear
from peers.machine.accelerator import FrozenFormat, MemoryMode, MemoryModeChoice
from peers.machine.comparison import LINK, Comparison, Fit, Tolerance, compare
from peers.machine.memory_plan import available_memory_modes
from peers.machine.needs import Needs, needs_of
from peers.machine.resources import Resources
from peers.machine.trainer_memory import TrainerSetup
from peers.terminal.figures import format_mbit_s, format_size
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from swarm.errors import DeviceError, UsageError

REFERENCE_BPS = 100e6
"""The speed that is assumed for a link whose speed is unknown."""


@dataclass(frozen=True, kw_only=True)
class PlannedPeer:
    """Everything about a peer that is about to start that decides whether a run fits its machine."""

    resources: Resources
    """The machine's resources, measured before the peer's processes started."""
    setup: TrainerSetup = field(default_factory=TrainerSetup)
    """The user's options for the trainer, with the facts about its device and its data."""
    upload_bps: int = 0
    """The user's upload limit, or 0 for none."""
    anyway: bool = False
    """Whether to start even if the run is too large, and to keep training even if that wears the disk."""
    is_returning: bool = False
    """Whether this machine has joined the run before. A bad measurement of its link then only causes a warning."""
    has_own_text: bool | None = None
    """Whether the peer trains on text of its own, or None if that is unknown."""
    is_archive: bool = False
    """Whether it keeps the results of all rounds."""
    local_frozen_bytes: Callable[[Model], tuple[int, int]] = lambda _: (0, 0)
    """Returns two sizes of a model's frozen weights: the part on this machine, and the part on the state's disk."""

    def needs(self, charter: Charter) -> Needs:
        """Return the run's needs, without disk space for the frozen weights that are already here."""
        needs = needs_of(charter, self.setup)
        if not (charter.model.is_adapter and self.setup.has_trainer):
            return needs
        _, stored_bytes = self.local_frozen_bytes(charter.model)
        return replace(needs, disk_bytes=needs.disk_bytes - stored_bytes)

    def fit(self, charter: Charter) -> Fit:
        """Return the worst verdict of all comparisons."""
        verdicts = {comparison.fit for comparison in compare(self.needs(charter), self.resources)}
        if Fit.TOO_SMALL in verdicts:
            return Fit.TOO_SMALL
        return Fit.TIGHT if Fit.TIGHT in verdicts else Fit.GOOD

    def wears_disk(self, charter: Charter) -> bool:
        """Return whether the peer would keep vectors in files, and write so much to them that an SSD wears."""
        needs = self.needs(charter)
        return wear.is_heavy(needs, wear.min_round_s(charter, needs, self.resources.link_bps))

    def has_write_cap(self, charter: Charter) -> bool:
        """Return whether the peer rests once those writes have reached `wear.MAX_MONTHLY_BYTES`."""
        return self.setup.is_shared and not self.anyway and self.wears_disk(charter)

    def with_memory_mode(self, memory_mode: MemoryModeChoice) -> PlannedPeer:
        """Return the same peer with another `--memory-mode`."""
        return replace(self, setup=replace(self.setup, memory_mode=memory_mode))


def hypothetical_peer(gpu_gb: float, memory_gb: float) -> PlannedPeer:
    """Return a peer of which only the size of its one GPU (0 for none) and of its memory are known."""
    card_bytes = round(gpu_gb * 1e9)
    memory_bytes = round(memory_gb * 1e9)
    return PlannedPeer(
        resources=Resources(memory_bytes=memory_bytes, is_user_limit=True, accelerator_bytes=card_bytes or None),
        setup=TrainerSetup(on_accelerator=card_bytes > 0, device_bytes=card_bytes, memory_bytes=memory_bytes),
    )


def check_fit(charter: Charter, planned: PlannedPeer, text_bytes: int = 0) -> list[str]:
    """Refuse a run that cannot work on this machine, and return warnings for one that can.

    Args:
        text_bytes: the most of the run's text that the peer will keep on its disk.

    Raises:
        DeviceError: something is too small. The message says what would help.
        UsageError: the upload limit is too low, or the memory mode or the precision is not available.
    """
    _check_memory_mode(charter, planned.setup)
    _check_precision(charter, planned.setup)
    needs = planned.needs(charter)
    if 0 < planned.upload_bps < needs.min_link_bps:
        minimum = format_mbit_s(needs.min_link_bps)
        raise UsageError(f"--upload-limit: rounds do not wait for a peer that sends less than {minimum}")

    comparisons = compare(needs, planned.resources)
    if planned.is_returning:
        comparisons = tuple(map(_tolerate_slow_link, comparisons))

    shortfalls = [f"{item.sentence}: {item.remedy}" for item in comparisons if item.fit is Fit.TOO_SMALL]
    if shortfalls:
        shortfalls += _options_that_fit(charter, planned, needs)
        if not planned.anyway:
            causes = filter(None, (*shortfalls, planned.resources.accelerator_warning))
            raise DeviceError(f"{'; '.join(causes)} (--anyway starts all the same)")
    return shortfalls + _warnings(charter, planned, comparisons) + _warn_of_text(needs, planned.resources, text_bytes)


def _warn_of_text(needs: Needs, resources: Resources, text_bytes: int) -> list[str]:
    """Warn if the run's text does not fit beside the state. It arrives shard by shard, so the peer may still start."""
    needed_bytes = needs.disk_bytes + text_bytes
    if not text_bytes or resources.disk_bytes is None or needed_bytes <= resources.disk_bytes:
        return []
    remedy = "lower --data-disk, or put --state on a larger disk"
    comparison = Comparison("disk with its text", needed_bytes, resources.disk_bytes, remedy)
    return [f"{comparison.sentence}: {remedy}"]


def _tolerate_slow_link(comparison: Comparison) -> Comparison:
    """Turn the refusal of a slow link into a warning. Any other comparison is returned as it is."""
    if comparison.resource != LINK or comparison.fit is not Fit.TOO_SMALL:
        return comparison
    remedy = "it has taken part before and starts all the same, but rounds may continue without it"
    return replace(comparison, tolerance=Tolerance.UNLIMITED, remedy=remedy)


def _options_that_fit(charter: Charter, planned: PlannedPeer, needs: Needs) -> list[str]:
    """Return a hint for each change of options with which a run that is too large would fit."""
    hints: list[str] = []
    if needs.frozen == "bf16":
        quantised = replace(planned, setup=replace(planned.setup, frozen="nf4"))
        if quantised.fit(charter) is not Fit.TOO_SMALL:
            hints.append("it fits with --frozen nf4")
    if planned.setup.memory_mode != "auto":
        automatic = planned.with_memory_mode("auto")
        if automatic.fit(charter) is not Fit.TOO_SMALL:
            hints.append(f"it fits in {automatic.needs(charter).memory_mode} mode: leave out --memory-mode")
    return hints


def _warnings(charter: Charter, planned: PlannedPeer, comparisons: Sequence[Comparison]) -> list[str]:
    """Return the warnings about tight resources, and about options that have no effect in this run."""
    warnings: list[str] = []
    for comparison in comparisons:
        if comparison.fit is not Fit.TIGHT:
            continue
        if comparison.tolerance is Tolerance.UNLIMITED:
            warnings.append(f"{comparison.sentence}: {comparison.remedy}")
        else:
            warnings.append(f"{comparison.sentence}, which is tight")

    if planned.resources.accelerator_warning:
        warnings.append(planned.resources.accelerator_warning)
    if charter.model.is_adapter and planned.setup.split == "parts":
        warnings.append("--split parts has no effect in an adapter run: each device holds all frozen weights")
    if not charter.model.is_adapter and planned.setup.frozen != "auto":
        warnings.append("--frozen has no effect: this run trains all weights")
    return warnings


def _check_memory_mode(charter: Charter, setup: TrainerSetup) -> None:
    """Raise UsageError, with the reason, if `--memory-mode` names a mode that this peer does not have in this run."""
    if setup.memory_mode == "auto" or setup.memory_mode in available_memory_modes(charter, setup):
        return
    if charter.model.is_adapter:
        reason = "is for runs that train all weights, and this one trains an adapter"
    elif charter.training.mode != "diloco":
        reason = f"is for runs in mode diloco, and this one is in mode {charter.training.mode}"
    elif setup.is_private:
        reason = "does not work with differential privacy, which the policy demands"
    elif setup.found_kind == "mps":
        reason = "saves nothing on a Mac, whose GPU has no memory of its own"
    elif setup.is_integrated:
        reason = "saves nothing on a GPU that has no memory of its own"
    elif setup.on_accelerator:
        reason = "needs a chain of layers, and the layers of this model take more than the output of the one before"
    else:
        reason = "passes layers through an accelerator, and the CPU trains here"
    raise UsageError(f"--memory-mode {setup.memory_mode} {reason}: leave it out")


def _check_precision(charter: Charter, setup: TrainerSetup) -> None:
    """Raise UsageError if `--precision` names one in which this kind of training does not compute."""
    if charter.model.is_adapter and setup.precision == "fp16":
        raise UsageError("--precision fp16 is not for adapter runs, whose frozen weights may overflow it: leave it out")
    if setup.is_private and not charter.model.is_adapter and setup.precision in ("bf16", "fp16"):
        reason = "differential privacy trains all weights in fp32"
        raise UsageError(f"--precision {setup.precision} does not work here, because {reason}: leave it out")


def describe_frozen(frozen_format: FrozenFormat) -> str:
    """Return a sentence on how this machine holds an adapter run's frozen weights."""
    return f"this machine holds the frozen weights in {'NF4' if frozen_format == 'nf4' else '16 bits'}"


def describe_traffic(needs: Needs, link_bps: float | None) -> str:
    """Return a phrase with the size of a round's traffic, and its duration on this link."""
    rate_bps = link_bps or REFERENCE_BPS
    size = f"{needs.round_bytes / 1e6:,.0f} MB" if needs.round_bytes >= 10**7 else format_size(needs.round_bytes)
    round_s = needs.round_s(rate_bps)
    duration = f"{round_s:,.0f} s" if round_s >= 1 else "under 1 s"
    return f"{size} each way a round, {duration} at {format_mbit_s(rate_bps)}"


def largest_by_memory_mode(runs: Sequence[Charter], planned: PlannedPeer) -> dict[MemoryMode, Charter | None]:
    """Return, for each memory mode that the machine has, the largest of `runs` that fits. They are sorted by size."""
    return {
        memory_mode: largest_that_fits(runs, planned.with_memory_mode(memory_mode))
        for memory_mode in available_memory_modes(runs[0], planned.setup)
    }


def largest_that_fits(runs: Sequence[Charter], planned: PlannedPeer) -> Charter | None:
    """Return the largest of `runs`, which are sorted by size, whose needs are met in full without wearing the disk."""

    def is_too_large(run: Charter) -> bool:
        return planned.wears_disk(run) or any(
            comparison.needed > comparison.available for comparison in compare(planned.needs(run), planned.resources)
        )

    first_too_large = bisect_left(runs, True, key=is_too_large)
    return runs[first_too_large - 1] if first_too_large > 0 else None
