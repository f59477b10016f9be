"""Interrupts `tapestry corpus pack` at a chosen point."""

import errno
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.unit.peers.data.packing import invoke_pack

DISK_FULL = OSError(errno.ENOSPC, "No space left on device")


def pack_with_fault(
    source: Path,
    out: Path,
    options: Sequence[object],
    *,
    method: tuple[type, str],
    after_call: int,
    fault: BaseException,
) -> str:
    """Run the command, and raise `fault` once `method` (a class and a name) has been called `after_call` times.

    Returns:
        The command's stderr, or an empty string if it finished before that call.
    """
    owner, name = method
    original = getattr(owner, name)
    calls = 0

    def call_then_fail(*args: object) -> None:
        nonlocal calls
        original(*args)
        calls += 1
        if calls == after_call:
            raise fault

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, call_then_fail)
        result = invoke_pack(source, out, *options)

    was_interrupted = calls >= after_call
    assert result.exit_code == (1 if was_interrupted else 0), result.output
    return result.stderr if was_interrupted else ""
