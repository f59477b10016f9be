"""Finds the device that this machine trains on, before anything is downloaded and without importing torch.

`tapestry join`, `tapestry doctor` and `tapestry bench device` all call `find`. The driver's files show whether there is
an accelerator. A throwaway process then tests whether it starts, and at which *level* of the trainer's sandbox. The
levels go from `none` up to `confined`, the strictest (`swarm.sandbox.levels`).

An accelerator that starts at no level is an error, which names the cause and a remedy. We fall back to the CPU only for
integrated graphics, for a card without a driver, and on Windows for one that is not NVIDIA's, always with a warning.
"""

import sys
import threading
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from peers.machine import nvidia, windows_cards
from peers.machine.accelerator import Device, DeviceChoice, cpu
from peers.machine.drivers import (
    NO_DRIVER_REMEDY,
    builds,
    detect_accelerator,
    explain_start_failure,
    has_nvidia_card,
    hide_integrated,
)
from peers.machine.sandboxed import SandboxResult, run_inside
from swarm.sandbox import levels

LIMIT_S = 180.0
"""The time limit of one attempt, which is enough to import torch from a cold disk and to start the driver."""
_NOTICE_AFTER_S = 30.0
PROBE = (sys.executable, "-P", "-m", "peers.machine.device")
"""The command that starts the accelerator named by its argument, and prints a `Device` as JSON."""


@dataclass(frozen=True)
class StartAttempts:
    """The outcome of trying to start an accelerator at several levels of the sandbox."""

    result: SandboxResult
    """The attempt at the highest level that worked, or the one without a sandbox if none did."""
    refused: SandboxResult | None = None
    """The failed attempt one level higher, or None if the host has no higher level."""


_started: dict[tuple[DeviceChoice, tuple[Path, ...]], StartAttempts] = {}


def find(
    choice: DeviceChoice = "auto",
    visible_paths: Sequence[Path] = (),
    *,
    root: Path = Path("/"),
    built_for: Set[str] | None = None,
    attempt: Callable[[DeviceChoice], SandboxResult] | None = None,
) -> Device:
    """Return the device that a trainer will use. `auto` means the accelerator if there is one, and else the CPU.

    Args:
        visible_paths: the folders that the trainer sees besides Python. Some weaken the sandbox so that drivers fail.
        root: where the system's files are looked for.
        built_for: the accelerators that torch is built for; by default those that `builds` returns.
        attempt: starts the accelerator, in place of `try_start`.

    Raises:
        AcceleratorError: an accelerator is present, or was asked for, and cannot be used.
    """
    if built_for is None:
        built_for = builds()
    accelerator = detect_accelerator(root, built_for)
    if choice == "cpu":
        return cpu()
    if choice == "auto" and accelerator is None:
        return _cpu_by_default(root, windows_cards.cpu_warning())

    hide_integrated(root)
    result = attempt(choice) if attempt else try_start(choice, tuple(visible_paths)).result
    if result.code == 0:
        return replace(_parse_device(result), warning=windows_cards.several_cards_warning())
    if choice == "auto" and accelerator is not None and accelerator.is_integrated:
        return _cpu_by_default(root, f"the CPU trains, because {accelerator.name} does not start: {accelerator.remedy}")
    raise explain_start_failure(choice, accelerator, built_for, result, root)


def _cpu_by_default(root: Path, warning: str = "") -> Device:
    """Return the CPU for a user who did not ask for it. An unusable NVIDIA card matters more than any other warning."""
    if has_nvidia_card(root):
        warning = f"the CPU trains, because this machine's NVIDIA card has no device file: {NO_DRIVER_REMEDY}"
    return replace(cpu(), warning=warning)


def try_start(choice: DeviceChoice, visible_paths: tuple[Path, ...]) -> StartAttempts:
    """Find the highest level of the sandbox at which the accelerator starts.

    An attempt takes seconds and a command asks several times, so the outcome is cached. That of `auto` is also cached
    under the kind of device that it has found.
    """
    if (choice, visible_paths) in _started:
        return _started[choice, visible_paths]

    notice = threading.Timer(_NOTICE_AFTER_S, _show_waiting)
    notice.start()
    try:
        attempts = _try_levels(choice, visible_paths)
    finally:
        notice.cancel()
    _started[choice, visible_paths] = attempts
    if attempts.result.code == 0:
        _started[_parse_device(attempts.result).kind, visible_paths] = attempts
    return attempts


def _show_waiting() -> None:
    print(f"waiting for the GPU to start: an attempt may take {LIMIT_S:.0f} s", file=sys.stderr, flush=True)


def _parse_device(result: SandboxResult) -> Device:
    return msgspec.json.decode(result.output.splitlines()[-1], type=Device)


def _try_levels(choice: DeviceChoice, visible_paths: tuple[Path, ...]) -> StartAttempts:
    """Try to start the accelerator, from the highest level down. The attempts read no data, so any level is safe."""

    def attempt(highest: str) -> SandboxResult:
        programs = (str(Path(__file__).parents[1]),)
        return run_inside((*PROBE, choice), LIMIT_S, programs, visible_paths, highest=highest, has_driver=True)

    first = attempt(levels.CONFINED)
    if first.code == 0:
        return StartAttempts(first)
    # After a timeout, another attempt helps if a cold disk was slow, but not if the driver hangs.
    if first.timed_out and nvidia.query_driver(Path("/")).problem == "timeout":
        return StartAttempts(first)

    # A broken driver fails at all levels, and its user should not have to wait for each.
    unsandboxed = attempt(levels.NONE)
    if unsandboxed.code != 0:
        return StartAttempts(unsandboxed)

    # Try the highest level once more, because a driver can create its missing device files only outside a sandbox.
    result = attempt(levels.CONFINED)
    if result.code == 0:
        return StartAttempts(result)

    # Go down level by level. `refused` is the failed attempt at the lowest level so far.
    refused = first
    for level in reversed(levels.LADDER[1:]):
        if levels.is_enough(level, refused.isolation or levels.CONFINED):
            continue  # this is not below the level that has already failed
        result = attempt(level)
        if result.code == 0:
            return StartAttempts(result, refused)
        if result.isolation:  # empty if the launcher ended before it could report a level
            refused = result
    return StartAttempts(unsandboxed, refused)
