"""Finds the device that this machine trains on, before anything is downloaded. Imports no torch.

`tapestry join`, `tapestry doctor` and `tapestry bench device` share `find`. The driver's files say whether there is an
accelerator. A throwaway process tries whether it starts, and at which level of the trainer's sandbox. An accelerator
that starts at no level is an error with its cause and remedy. The CPU takes the place only of integrated graphics and
of a card without a driver, and never without a warning.
"""

import sys
import threading
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from peers.machine import nvidia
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
"""Enough to import torch from a cold disk and to start the driver."""
_NOTICE_AFTER_S = 30.0
PROBE = (sys.executable, "-P", "-m", "peers.machine.device")
"""Starts the accelerator that its argument names, and prints its description."""


@dataclass(frozen=True)
class StartAttempts:
    """The attempts to start an accelerator."""

    result: SandboxResult
    """At the highest level that worked; without a sandbox if none did."""
    refused: SandboxResult | None = None
    """The failure one level higher; None if the host has no higher level."""


_started: dict[tuple[DeviceChoice, tuple[Path, ...]], StartAttempts] = {}


def find(
    choice: DeviceChoice = "auto",
    shown: Sequence[Path] = (),
    *,
    root: Path = Path("/"),
    built_for: Set[str] | None = None,
    attempt: Callable[[DeviceChoice], SandboxResult] | None = None,
) -> Device:
    """The device that a trainer will use: `auto` is the accelerator where there is one, and else the CPU.

    Args:
        shown: folders that the trainer will see besides Python; some of them weaken the sandbox so that drivers fail.
        root: where the system's files are looked for.
        built_for: the builds of torch, as `builds` returns them.
        attempt: starts the accelerator.

    Raises:
        AcceleratorError: an accelerator is present, or was asked for, and cannot be used.
    """
    builds_here = builds() if built_for is None else built_for
    here = detect_accelerator(root, builds_here)
    if choice == "cpu":
        return cpu()
    if choice == "auto" and here is None:
        return _cpu_by_default(root)
    hide_integrated(root)
    came = attempt(choice) if attempt else start(choice, tuple(shown)).result
    if came.code == 0:
        return _described(came)
    if choice == "auto" and here is not None and here.is_integrated:
        return _cpu_by_default(root, f"the CPU trains, because {here.name} does not start: {here.remedy}")
    raise explain_start_failure(choice, here, builds_here, came, root)


def _cpu_by_default(root: Path, warning: str = "") -> Device:
    """Return the CPU for a user who did not ask for it. An unusable NVIDIA card matters more than any other warning."""
    if has_nvidia_card(root):
        warning = f"the CPU trains, because this machine's NVIDIA card has no device file: {NO_DRIVER_REMEDY}"
    return replace(cpu(), warning=warning)


def start(choice: DeviceChoice, shown: tuple[Path, ...]) -> StartAttempts:
    """Finds the highest level at which the accelerator starts.

    Cached, also under the kind that `auto` has found: an attempt takes seconds, and a command asks several times.
    """
    if (choice, shown) not in _started:
        notice = threading.Timer(_NOTICE_AFTER_S, _show_waiting)
        notice.start()
        try:
            found = _started[choice, shown] = _try_levels(choice, shown)
        finally:
            notice.cancel()
        if found.result.code == 0:
            _started[_described(found.result).kind, shown] = found
    return _started[choice, shown]


def _show_waiting() -> None:
    print(f"waiting for the GPU to start: an attempt may take {LIMIT_S:.0f} s", file=sys.stderr, flush=True)


def _described(came: SandboxResult) -> Device:
    return msgspec.json.decode(came.output.splitlines()[-1], type=Device)


def _try_levels(choice: DeviceChoice, shown: tuple[Path, ...]) -> StartAttempts:
    """The attempts read no text, so any level may be tried."""

    def attempt(highest: str) -> SandboxResult:
        programs = (str(Path(__file__).parents[1]),)
        return run_inside((*PROBE, choice), LIMIT_S, programs, shown, highest=highest, has_driver=True)

    refused = attempt(levels.CONFINED)
    if refused.code == 0:
        return StartAttempts(refused)
    # After a timeout, another attempt helps if a cold disk was slow, but not if the driver hangs.
    if refused.timed_out and nvidia.query_driver(Path("/")).problem == "timeout":
        return StartAttempts(refused)
    # A broken driver fails at all levels, and its user should not wait for each.
    bare = attempt(levels.NONE)
    if bare.code != 0:
        return StartAttempts(bare)
    # The highest level once more: a driver makes its missing device files only outside a sandbox.
    if (came := attempt(levels.CONFINED)).code == 0:
        return StartAttempts(came)
    for level in reversed(levels.LADDER[1:]):
        if not levels.is_enough(level, refused.isolation or levels.CONFINED):
            if (came := attempt(level)).code == 0:
                return StartAttempts(came, refused)
            refused = came if came.isolation else refused
    return StartAttempts(bare, refused)
