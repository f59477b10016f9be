"""Chooses the level of a trainer's sandbox: the highest at which its accelerator starts and its ranks can meet.

The text decides how low that may be. Open text may go down to `none`. Other text keeps a trainer without network,
unless its owner types another level. No level is below the policy's `isolation`. Throwaway processes make the trials.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from peers.machine import discovery
from peers.machine.accelerator import Device
from peers.machine.sandboxed import SandboxResult, run_inside
from swarm.errors import DeviceError, PolicyError, UsageError
from swarm.sandbox import levels
from swarm.sandbox.levels import CONFINED, FILTERED, LEVELS, NONE, SITE, is_enough
from swarm.sovereignty.reasons import Reason

_LIMIT_S = 60.0
_MEET = """import socket
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
server.accept()"""
"""Ranks meet by TCP on the loopback interface."""


@dataclass(frozen=True, kw_only=True)
class AllowedLevels:
    """The levels that a text and its owner allow."""

    is_open: bool
    required: str = NONE
    """The policy's `isolation`."""
    typed: str | None = None
    """The level after --sandbox, which is then the only one."""

    @property
    def lowest(self) -> str:
        return self.typed or max(self.required, NONE if self.is_open else FILTERED, key=LEVELS.index)


@dataclass(frozen=True, kw_only=True)
class SandboxChoice:
    """A trainer's sandbox. The default is the highest level that the host gives."""

    level: str = CONFINED
    """As the trials reached it."""
    lowest: str = NONE
    highest: str = CONFINED
    """The launcher's limit. It is above `level` where the host stops first, so that the record has the host's cause."""
    has_driver: bool = False
    ranks: int = 1
    because: str = ""
    """Why the level is not `confined`."""
    fewer: str = ""
    """A warning, if fewer ranks train than there are devices."""

    @property
    def sentence(self) -> str:
        """For the screen."""
        if self.level == NONE:
            return f'the trainer has no sandbox (level "none"), and could use the network: {self.because}'
        return f'the trainer has no network (sandbox level "{self.level}"){self.because and ": "}{self.because}'

    @property
    def gateway_sentence(self) -> str:
        if self.level == NONE:
            return f'neither the gateway nor its job is isolated, and the ledger records "none": {self.because}'
        return (
            f'the process that serves the job has no network (sandbox level "{self.level}"). The ledger records '
            f'"{SITE}": your statement that the site keeps the job off the internet. Otherwise give --sandbox none'
        )


HIGHEST = SandboxChoice()


def choose_level(
    device: Device, ranks: int, allowed: AllowedLevels, shown: Sequence[Path], *, needs_all: bool = False
) -> SandboxChoice:
    """The sandbox for so many ranks on a device that `discovery.find` has returned.

    Args:
        shown: folders that the trainer will see besides Python.
        needs_all: whether to refuse, rather than go on with one rank, if several cannot meet.

    Raises:
        PolicyError: the text needs a level that the host does not give, or at which the accelerator does not start.
        UsageError: --sandbox is below the policy's level, or does not work here.
        DeviceError: the launcher fails.
    """
    if not is_enough(allowed.lowest, allowed.required):
        raise UsageError(
            f'--sandbox {levels.format_option(allowed.lowest)}: the policy demands isolation "{allowed.required}" or more'
        )
    chosen = replace(_for_host(allowed, shown), has_driver=device.kind != "cpu")
    if chosen.has_driver:
        start = discovery.start(device.kind, tuple(shown))
        level = start.result.isolation
        if start.refused is not None and (level == NONE or not is_enough(level, chosen.level)):
            cause = f'{device.name} does not start at the level "{start.refused.isolation}" ({start.refused.cause})'
            if not is_enough(level, allowed.lowest):
                raise _refusal(allowed, cause, level, "--device cpu trains on the processor")
            chosen = replace(chosen, level=level, highest=level, because=cause)
    return chosen if ranks == 1 else _for_ranks(chosen, ranks, allowed, shown, needs_all=needs_all)


def probe_level(highest: str = CONFINED, shown: Sequence[Path] = ()) -> SandboxResult:
    """The level that this host reaches, up to `highest`. Raises DeviceError if the launcher fails."""
    came = run_inside((sys.executable, "-I", "-S", "-c", "pass"), _LIMIT_S, data=shown, highest=highest)
    if came.code != 0:
        raise DeviceError(f"no program starts in the trainer's sandbox: {came.cause}")
    return came


def ranks_can_connect(highest: str, shown: Sequence[Path], *, has_driver: bool) -> bool:
    """Whether several ranks can connect to each other in such a sandbox."""
    command = (sys.executable, "-I", "-S", "-c", _MEET)
    return run_inside(command, _LIMIT_S, data=shown, highest=highest, has_driver=has_driver).code == 0


def _for_host(allowed: AllowedLevels, shown: Sequence[Path]) -> SandboxChoice:
    highest = allowed.typed or CONFINED
    try:
        came = probe_level(highest, shown)
        level, because = came.isolation, "--sandbox says so" if allowed.typed else came.detail
        cause = "" if level == CONFINED else f'this machine reaches "{level}": {levels.with_remedy(level, came.detail)}'
    except DeviceError as error:  # this Python may need files that no sandbox shows
        level = highest = probe_level(NONE, shown).isolation
        cause = because = str(error)
    if not is_enough(level, allowed.lowest):
        raise _refusal(allowed, cause, level)
    return SandboxChoice(
        level=level, lowest=allowed.lowest, highest=highest, because="" if level == CONFINED else because
    )


def _for_ranks(
    chosen: SandboxChoice, ranks: int, allowed: AllowedLevels, shown: Sequence[Path], *, needs_all: bool
) -> SandboxChoice:
    """Only `none` is tried besides the chosen level: no level between them gives more sockets."""
    if ranks_can_connect(chosen.highest, shown, has_driver=chosen.has_driver):
        return replace(chosen, ranks=ranks)
    cause = f'{ranks} ranks cannot meet at the level "{chosen.level}"'
    if not ranks_can_connect(NONE, shown, has_driver=chosen.has_driver):
        raise DeviceError(f"{ranks} ranks need 127.0.0.1, which does not answer here: --devices 1 trains on one device")
    if allowed.lowest == NONE:
        because = f"the text is open, and {cause}; --devices 1 keeps that level"
        return replace(chosen, level=NONE, highest=NONE, ranks=ranks, because=because)
    refusal = _refusal(allowed, cause, NONE, *(["--devices 1 trains on one device"] if needs_all else []))
    if needs_all:
        raise refusal
    return replace(chosen, fewer=f"only one of {ranks} devices trains: {refusal.args[0]}")


def _refusal(allowed: AllowedLevels, cause: str, works: str, *remedies: str) -> PolicyError | UsageError:
    """The error for a trainer that works only at a level below the allowed ones."""
    if not is_enough(works, allowed.required):
        why = f'the policy demands isolation "{allowed.required}", and {cause}'
        return PolicyError("; ".join((why, *remedies)), Reason.ISOLATION_TOO_LOW)
    effect = "lets the trainer use the network" if works == NONE else "works here"
    remedies = (*remedies, f"--sandbox {levels.format_option(works)} {effect}")
    if allowed.typed:
        return UsageError(
            "; ".join((f"--sandbox {levels.format_option(allowed.typed)} was given, and {cause}", *remedies))
        )
    why = f"this text needs a trainer without network, and {cause}"
    return PolicyError("; ".join((why, *remedies)), Reason.ISOLATION_TOO_LOW)
