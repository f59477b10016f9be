"""Chooses the level of a trainer's sandbox: the strongest at which its accelerator starts and its ranks can connect.

The trainer's *ranks* are its processes, one for each device. The levels (`swarm.sandbox.levels`) are, weakest first:

    NONE                            no sandbox
    FILTERED                        a system call filter, which is enough to take the network away
    NETWORK_NAMESPACE, NAMESPACES   also a network of its own, and then also files and processes of its own
    CONFINED                        also Landlock's limits on file access

`choose_level` begins with the strongest level that the host provides, and lowers it if the accelerator or the ranks
need that. It tests each level with a throwaway process. `AllowedLevels` says how low it may go.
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
_CONNECT_TEST = """import socket
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
server.accept()"""
"""A program that connects to itself as ranks connect to each other, by TCP on the loopback interface."""


@dataclass(frozen=True, kw_only=True)
class AllowedLevels:
    """The levels that the data and its owner allow.

    With open text, the level may go down to `NONE`. Any other text needs a trainer without network, unless its owner
    asks for a lower level with `--sandbox`. Nothing may go below the level that the data policy demands.
    """

    is_open: bool
    """Whether all of the data is labelled open."""
    policy_level: str = NONE
    """The level that the data policy demands, as its `isolation`."""
    user_level: str | None = None
    """The level given with `--sandbox`, which is then the only one allowed."""

    @property
    def min_level(self) -> str:
        """The lowest level at which the trainer may run."""
        if self.user_level:
            return self.user_level
        needed_by_data = NONE if self.is_open else FILTERED
        return max(self.policy_level, needed_by_data, key=LEVELS.index)


@dataclass(frozen=True, kw_only=True)
class SandboxChoice:
    """The sandbox in which a trainer will run. The default asks for the highest level that the host provides."""

    level: str = CONFINED
    """The level at which the trainer is expected to run."""
    min_level: str = NONE
    """The trainer refuses to start below this level."""
    requested_level: str = CONFINED
    """The level that the sandbox's launcher is asked for. It goes as far towards that as the host allows.

    If the host itself is the limit, this stays above `level`, so that the launcher meets that limit and records it.
    """
    has_driver: bool = False
    """Whether the trainer starts an accelerator's driver."""
    ranks: int = 1
    reason: str = ""
    """Why the level is not `confined`."""
    rank_warning: str = ""
    """A warning if fewer ranks train than there are devices."""

    @property
    def sentence(self) -> str:
        """A description of the trainer's sandbox, for the screen."""
        if self.level == NONE:
            return f'the trainer has no sandbox (level "none"), and could use the network: {self.reason}'
        reason = f": {self.reason}" if self.reason else ""
        return f'the trainer has no network (sandbox level "{self.level}"){reason}'

    @property
    def gateway_sentence(self) -> str:
        """The same for a gateway. Its cluster job runs outside our sandbox, which the ledger records as `SITE`."""
        if self.level == NONE:
            return f'neither the gateway nor its job is isolated, and the ledger records "none": {self.reason}'
        return (
            f'the process that serves the job has no network (sandbox level "{self.level}"). The ledger records '
            f'"{SITE}": your statement that the site keeps the job off the internet. Otherwise give --sandbox none'
        )


HIGHEST = SandboxChoice()


@dataclass(frozen=True)
class _Limit:
    """The strongest level at which the trainer works on this machine, and why it cannot have more."""

    level: str
    cause: str


def choose_level(
    device: Device, ranks: int, allowed: AllowedLevels, visible_paths: Sequence[Path], *, needs_all: bool = False
) -> SandboxChoice:
    """Choose the sandbox for this many ranks on a device that `discovery.find` has returned.

    Args:
        visible_paths: the folders that the trainer will see besides Python.
        needs_all: whether to raise an error, instead of continuing with one rank, if several cannot connect.

    Raises:
        PolicyError: the data needs a level that the host does not provide, or at which the accelerator does not start.
        UsageError: `--sandbox` is below the policy's level, or does not work here.
        DeviceError: the launcher fails.
    """
    if not is_enough(allowed.min_level, allowed.policy_level):
        option = levels.format_option(allowed.min_level)
        raise UsageError(f'--sandbox {option}: the policy demands isolation "{allowed.policy_level}" or more')

    # Start from what the host provides. The accelerator and then the ranks may each lower that, as far as is allowed.
    choice = _choose_for_host(allowed, visible_paths)
    if device.kind != "cpu":
        choice = _adapt_to_accelerator(replace(choice, has_driver=True), device, allowed, visible_paths)
    if ranks != 1:
        choice = _adapt_to_ranks(choice, ranks, allowed, visible_paths, needs_all=needs_all)
    return choice


def probe_level(highest: str = CONFINED, visible_paths: Sequence[Path] = ()) -> SandboxResult:
    """Run an empty program to see which level this host reaches, up to `highest`. Raises DeviceError if it fails."""
    result = run_inside((sys.executable, "-I", "-S", "-c", "pass"), _LIMIT_S, data=visible_paths, highest=highest)
    if result.code != 0:
        raise DeviceError(f"no program starts in the trainer's sandbox: {result.cause}")
    return result


def ranks_can_connect(highest: str, visible_paths: Sequence[Path], *, has_driver: bool) -> bool:
    """Return whether several ranks can connect to each other in such a sandbox."""
    command = (sys.executable, "-I", "-S", "-c", _CONNECT_TEST)
    return run_inside(command, _LIMIT_S, data=visible_paths, highest=highest, has_driver=has_driver).code == 0


def _choose_for_host(allowed: AllowedLevels, visible_paths: Sequence[Path]) -> SandboxChoice:
    """Choose the strongest level that the host provides, or the user's. Raises an error if that is too weak."""
    requested_level = allowed.user_level or CONFINED
    try:
        result = probe_level(requested_level, visible_paths)
    except DeviceError as error:  # this Python may need files that no sandbox shows
        level = probe_level(NONE, visible_paths).isolation
        _require_allowed(allowed, _Limit(level, cause=str(error)))
        return SandboxChoice(level=level, min_level=allowed.min_level, requested_level=level, reason=str(error))

    level = result.isolation
    choice = SandboxChoice(level=level, min_level=allowed.min_level, requested_level=requested_level)
    if level == CONFINED:
        return choice

    cause = f'this machine reaches "{level}": {levels.with_remedy(level, result.detail)}'
    _require_allowed(allowed, _Limit(level, cause))
    return replace(choice, reason="--sandbox says so" if allowed.user_level else result.detail)


def _adapt_to_accelerator(
    choice: SandboxChoice, device: Device, allowed: AllowedLevels, visible_paths: Sequence[Path]
) -> SandboxChoice:
    """Lower the level to one at which the accelerator starts, or raise an error if that is not allowed."""
    attempts = discovery.try_start(device.kind, tuple(visible_paths))
    failure = attempts.refused
    if failure is None:  # it starts at the strongest level that the host provides
        return choice
    level = attempts.result.isolation
    starts_in_chosen_sandbox = level != NONE and is_enough(level, choice.level)
    if starts_in_chosen_sandbox:
        return choice

    cause = f'{device.name} does not start at the level "{failure.isolation}" ({failure.cause})'
    _require_allowed(allowed, _Limit(level, cause), "--device cpu trains on the processor")
    return replace(choice, level=level, requested_level=level, reason=cause)


def _adapt_to_ranks(
    choice: SandboxChoice, ranks: int, allowed: AllowedLevels, visible_paths: Sequence[Path], *, needs_all: bool
) -> SandboxChoice:
    """If the ranks cannot connect, give up the sandbox where that is allowed, and otherwise all ranks but one."""
    if ranks_can_connect(choice.requested_level, visible_paths, has_driver=choice.has_driver):
        return replace(choice, ranks=ranks)
    # No level between the chosen one and `none` allows more sockets, so only `none` is worth trying.
    if not ranks_can_connect(NONE, visible_paths, has_driver=choice.has_driver):
        raise DeviceError(f"{ranks} ranks need 127.0.0.1, which does not answer here: --devices 1 trains on one device")

    limit = _Limit(NONE, cause=f'{ranks} ranks cannot meet at the level "{choice.level}"')
    if allowed.min_level == NONE:
        reason = f"the text is open, and {limit.cause}; --devices 1 keeps that level"
        return replace(choice, level=NONE, requested_level=NONE, ranks=ranks, reason=reason)
    if needs_all:
        raise _conflict_error(allowed, limit, "--devices 1 trains on one device")
    # The warning reads like that error, including the reason code at its end.
    return replace(choice, rank_warning=f"only one of {ranks} devices trains: {_conflict_error(allowed, limit)}")


def _require_allowed(allowed: AllowedLevels, limit: _Limit, *remedies: str) -> None:
    """Raise an error if `limit` is below the allowed levels."""
    if not is_enough(limit.level, allowed.min_level):
        raise _conflict_error(allowed, limit, *remedies)


def _conflict_error(allowed: AllowedLevels, limit: _Limit, *remedies: str) -> PolicyError | UsageError:
    """Return the error that says who demands more than `limit`: the policy, `--sandbox`, or the data's labels."""
    if not is_enough(limit.level, allowed.policy_level):
        # `--sandbox` cannot override the policy, so it is not suggested.
        problem = f'the policy demands isolation "{allowed.policy_level}", and {limit.cause}'
        return PolicyError("; ".join((problem, *remedies)), Reason.ISOLATION_TOO_LOW)

    effect = "lets the trainer use the network" if limit.level == NONE else "works here"
    remedies = (*remedies, f"--sandbox {levels.format_option(limit.level)} {effect}")
    if allowed.user_level:
        problem = f"--sandbox {levels.format_option(allowed.user_level)} was given, and {limit.cause}"
        return UsageError("; ".join((problem, *remedies)))
    problem = f"this text needs a trainer without network, and {limit.cause}"
    return PolicyError("; ".join((problem, *remedies)), Reason.ISOLATION_TOO_LOW)
