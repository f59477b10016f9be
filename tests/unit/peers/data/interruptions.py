"""Interrupts the packing of a corpus."""

import errno
from itertools import count

import pytest

from tests.unit.peers.data.packing import invoke_pack

FULL = OSError(errno.ENOSPC, "No space left on device")


def interrupted(owner: object, name: str, call: int, fault: BaseException, *words: object) -> str:
    """Runs the command, injecting a fault after a given call of a method.

    Returns its stderr, which is empty if that call never happened.
    """
    calls = count(1)
    method = getattr(owner, name)

    def failing(*given: object) -> None:
        method(*given)
        if next(calls) == call:
            raise fault

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, failing)
        result = invoke_pack(*words)
    assert result.exit_code == (next(calls) > call), result.output
    return result.stderr if result.exit_code else ""
