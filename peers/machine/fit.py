"""Compares the needs of a run with the room on this machine, with a remedy where something is too small."""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from peers.machine.accelerator import FrozenFormat, MemoryMode, MemoryModeChoice
from peers.machine.needs import Needs, available_memory_modes, needs_of
from peers.machine.resources import Resources
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from peers.terminal.figures import format_mbit_s, format_size
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from swarm.errors import CharterError, DeviceError, UsageError

_TOO_LITTLE = 0.85
"""Share of the need below which a peer cannot work: the needs are right within 15 %."""
_TIGHT = 1.1
"""Below so many times the need, other programs may take memory or disk that a peer counts on."""
LINK, GRANTED = "link speed", "memory"
REFERENCE_BPS = 100e6
"""The speed assumed for a link whose speed is unknown."""


class Fit(StrEnum):
    GOOD = "good"
    TIGHT = "tight"
    TOO_SMALL = "too small"


@dataclass(frozen=True)
class Comparison:
    """One need of a run, beside what this machine has."""

    what: str
    needed: float
    there: float
    """Both in bytes, or in bits a second."""
    remedy: str
    least_share: float = _TOO_LITTLE
    """Share of the need below which a peer refuses to start."""

    @property
    def fit(self) -> Fit:
        if self.there < self.least_share * self.needed:
            return Fit.TOO_SMALL
        return Fit.TIGHT if self.there < _TIGHT * self.needed else Fit.GOOD

    @property
    def sentence(self) -> str:
        needed, there = map(format_mbit_s if self.what == LINK else format_size, (self.needed, self.there))
        whose = "--memory-gb allows" if self.what == GRANTED else "this machine has"
        return f"the run needs {needed} of {self.what}, and {whose} {there}"


def compare(needs: Needs, room: Resources) -> tuple[Comparison, ...]:
    """Compares everything that this machine reports."""
    found: list[Comparison] = []
    if room.memory_bytes is not None:
        found.append(_of_memory(needs, room, room.memory_bytes))
    if needs.accelerator_bytes and room.accelerator_bytes is not None:
        found.append(_of_accelerator(needs, room.accelerator_bytes, room.accelerator_free_bytes))
    if room.disk_bytes is not None:
        remedy = "put --state on a larger disk, or keep fewer --checkpoints"
        found.append(Comparison("disk", needs.disk_bytes, room.disk_bytes, remedy))
    if room.link_bps is not None:
        remedy = "try again while nothing else uses the link, or take part where it is faster"
        found.append(Comparison(LINK, needs.min_link_bps, room.link_bps, remedy))
    return tuple(found)


def _of_memory(needs: Needs, room: Resources, there_bytes: int) -> Comparison:
    if room.is_granted:  # the user's limit is a promise, so it has no tolerance
        return Comparison(GRANTED, needs.memory_bytes, there_bytes, "raise --memory-gb", least_share=1)
    remedy = (
        "raise the limit of this container or service (`docker run --memory`, MemoryMax=)"
        if room.is_limited
        else "end other programs, or take a machine with more memory"
    )
    return Comparison("free memory", needs.memory_bytes, there_bytes, remedy)


def _of_accelerator(needs: Needs, total_bytes: int, free_bytes: int | None) -> Comparison:
    needed_bytes = needs.accelerator_bytes
    tensor_bytes = needed_bytes - DRIVER_BYTES
    if needed_bytes <= total_bytes and free_bytes is not None and free_bytes < tensor_bytes:
        # No refusal: a game ends, and the trainer waits for that.
        remedy = "end other programs that use it, or the trainer waits for them"
        return Comparison("the accelerator's free memory", tensor_bytes, free_bytes, remedy, least_share=0)
    more = " or more of them" if needs.frozen is None else ""  # each holds all frozen weights
    remedy = f"take a larger accelerator{more}, or `--device cpu` if the machine's own memory suffices"
    # The need is that of the smallest step already, so nothing can be saved below it.
    return Comparison("the accelerator's memory", needed_bytes, total_bytes, remedy, least_share=1)


@dataclass(frozen=True, kw_only=True)
class PlannedPeer:
    """A peer that is about to start, as far as it decides the run's needs of this machine."""

    room: Resources
    """Measured before the peer's processes started."""
    choices: TrainerSetup = field(default_factory=TrainerSetup)
    upload_bps: int = 0
    """The user's limit; 0 for none."""
    anyway: bool = False
    """Whether to start even if the run is too large."""
    is_returning: bool = False
    """Whether this machine has joined the run before. A bad measurement of its link is then only worth a warning."""
    frozen_here: Callable[[Model], tuple[int, int]] = lambda _: (0, 0)
    """Bytes of a model's frozen weights that need no download, and those that need no room on the disk either."""

    def needs(self, charter: Charter) -> Needs:
        """The run's needs, without room for the frozen weights that the disk has already."""
        needs = needs_of(charter, self.choices)
        if not (charter.model.is_adapter and self.choices.has_trainer):
            return needs
        return replace(needs, disk_bytes=needs.disk_bytes - self.frozen_here(charter.model)[1])

    def fit(self, charter: Charter) -> Fit:
        """The worst of all comparisons."""
        found = {each.fit for each in compare(self.needs(charter), self.room)}
        return next((fit for fit in (Fit.TOO_SMALL, Fit.TIGHT) if fit in found), Fit.GOOD)

    def on(self, memory_mode: MemoryModeChoice) -> "PlannedPeer":
        """The same peer with `--memory-mode`."""
        return replace(self, choices=replace(self.choices, memory_mode=memory_mode))


def hypothetical_peer(gpu_gb: float, memory_gb: float) -> PlannedPeer:
    """A peer with one GPU, or none for 0, that may take so much memory. Nothing else is known of its machine."""
    card_bytes, memory_bytes = round(gpu_gb * 1e9), round(memory_gb * 1e9)
    return PlannedPeer(
        room=Resources(memory_bytes=memory_bytes, is_granted=True, accelerator_bytes=card_bytes or None),
        choices=TrainerSetup(on_accelerator=card_bytes > 0, device_bytes=card_bytes, memory_bytes=memory_bytes),
    )


def check_fit(charter: Path, planned: PlannedPeer) -> list[str]:
    """Refuses a run that cannot work here; returns warnings for one that can.

    Raises:
        DeviceError: something is too small; the message says what would do.
        UsageError: the upload limit is too low.
    """
    try:
        rules = files.read(charter).charter
    except CharterError:
        return []  # the node reports the error
    _check_memory_mode(rules, planned.choices)
    needs = planned.needs(rules)
    if 0 < planned.upload_bps < needs.min_link_bps:
        least = format_mbit_s(needs.min_link_bps)
        raise UsageError(f"--upload-limit: rounds do not wait for a peer that sends less than {least}")
    found = compare(needs, planned.room)
    if planned.is_returning:
        remedy = "it has taken part before and starts all the same, but rounds may go on without it"
        found = [
            replace(each, least_share=0, remedy=remedy) if (each.what, each.fit) == (LINK, Fit.TOO_SMALL) else each
            for each in found
        ]
    short = [f"{each.sentence}: {each.remedy}" for each in found if each.fit is Fit.TOO_SMALL]
    if short and needs.frozen == "bf16":
        smaller = replace(planned, choices=replace(planned.choices, frozen="nf4"))
        if smaller.fit(rules) is not Fit.TOO_SMALL:
            short.append("it fits with --frozen nf4")
    if short and planned.choices.memory_mode != "auto":
        free = planned.on("auto")
        if free.fit(rules) is not Fit.TOO_SMALL:
            short.append(f"it fits in {free.needs(rules).memory_mode} mode: leave out --memory-mode")
    if short and not planned.anyway:
        causes = filter(None, (*short, planned.room.accelerator_warning))
        raise DeviceError(f"{'; '.join(causes)} (--anyway starts all the same)")
    tight = (each for each in found if each.fit is Fit.TIGHT)
    said = [each.sentence + (", which is tight" if each.least_share else f": {each.remedy}") for each in tight]
    if planned.room.accelerator_warning:
        said.append(planned.room.accelerator_warning)
    if rules.model.is_adapter and planned.choices.split == "parts":
        said.append("--split parts has no effect in an adapter run: each device holds all frozen weights")
    if not rules.model.is_adapter and planned.choices.frozen != "auto":
        said.append("--frozen has no effect: this run trains all weights")
    return short + said


def _check_memory_mode(charter: Charter, choices: TrainerSetup) -> None:
    if choices.memory_mode == "auto" or choices.memory_mode in available_memory_modes(charter, choices):
        return
    why = "passes layers through an accelerator, and the CPU trains here"
    if charter.model.is_adapter:
        why = "is for runs that train all weights, and this one trains an adapter"
    elif charter.training.mode != "diloco":
        why = f"is for runs in mode diloco, and this one is in mode {charter.training.mode}"
    elif choices.is_private:
        why = "does not work with differential privacy, which the policy demands"
    elif choices.found_kind == "mps":
        why = "saves nothing on a Mac, whose GPU has no memory of its own"
    elif choices.on_accelerator:
        why = "needs a chain of layers, and the layers of this model take more than the output of the one before"
    raise UsageError(f"--memory-mode {choices.memory_mode} {why}: leave it out")


def describe_frozen(form: FrozenFormat) -> str:
    return f"this machine holds the frozen weights in {'NF4' if form == 'nf4' else '16 bits'}"


def describe_traffic(needs: Needs, link_bps: float | None) -> str:
    rate_bps = link_bps or REFERENCE_BPS
    size = f"{needs.round_bytes / 1e6:,.0f} MB" if needs.round_bytes >= 10**7 else format_size(needs.round_bytes)
    seconds = f"{round_s:,.0f} s" if (round_s := needs.round_s(rate_bps)) >= 1 else "under 1 s"
    return f"{size} each way a round, {seconds} at {format_mbit_s(rate_bps)}"


def largest_by_memory_mode(runs: Sequence[Charter], planned: PlannedPeer) -> dict[MemoryMode, Charter | None]:
    """For each memory mode that the machine has, the last of `runs` that fits; they are in the order of their sizes."""
    return {
        memory_mode: last_that_fits(runs, planned.on(memory_mode))
        for memory_mode in available_memory_modes(runs[0], planned.choices)
    }


def last_that_fits(runs: Sequence[Charter], planned: PlannedPeer) -> Charter | None:
    def is_too_large(run: Charter) -> bool:
        return any(each.needed > each.there for each in compare(planned.needs(run), planned.room))

    fitting = bisect_left(runs, True, key=is_too_large)
    return runs[fitting - 1] if fitting else None
