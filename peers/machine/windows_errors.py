"""Recognises the errors with which Windows blocks a library, a path or a connection, and names their remedies.

It works on text, because most such errors happen in another process. It imports only the standard library, and not even
`swarm.platform`, because the blocked library may be one that `import swarm` needs.
"""

import ctypes
import sys
from collections.abc import Generator
from contextlib import contextmanager

USE_WSL2 = "use Tapestry in WSL2, which `wsl --install` sets up (docs/guides/installing.md)"
FIREWALL_REMEDY = "a firewall blocks this Python: allow its outgoing connections in your firewall or security suite"
LONG_PATH_REMEDY = "choose a folder with a shorter path, or have an administrator turn on Windows' LongPathsEnabled"
_RUNTIME_REMEDY = (
    "Microsoft's Visual C++ runtime may be missing or too old: install it with "
    f"`winget install Microsoft.VCRedist.2015+.x64`. If that does not help, {USE_WSL2}"
)
_REMEDIES: dict[tuple[int, ...], str] = {
    # ERROR_INVALID_IMAGE_HASH, ERROR_ACCESS_DISABLED_BY_POLICY, and ERROR_SYSTEM_INTEGRITY_* for policy and reputation
    (577, 1260, 4551, 4556, 4557, 4558, 4559): (
        f"Smart App Control or your organisation's policy blocks a file that Tapestry needs: {USE_WSL2}"
    ),
    # ERROR_VIRUS_INFECTED, ERROR_VIRUS_DELETED
    (225, 226): f"your virus scanner blocks a file that Tapestry needs: see its protection history, or {USE_WSL2}",
    # ERROR_COMMITMENT_LIMIT
    (1455,): "Windows is out of virtual memory: close other programs, or let Windows manage its paging file's size",
    # ERROR_FILENAME_EXCED_RANGE
    (206,): f"a path is too long for Windows: {LONG_PATH_REMEDY}",
    # ERROR_MOD_NOT_FOUND, ERROR_PROC_NOT_FOUND, ERROR_DLL_INIT_FAILED
    (126, 127, 1114): _RUNTIME_REMEDY,
}
_FAILED_IMPORT = "DLL load failed"


def find_remedy(errors: str) -> str:
    """Return the remedy for an error message or a traceback, or "" if Windows has blocked nothing."""
    for codes, remedy in _REMEDIES.items():
        if any(_mentions(errors, code) for code in codes):
            return remedy
    return _RUNTIME_REMEDY if _FAILED_IMPORT in errors else ""


def with_remedy(cause: str) -> str:
    """Add the remedy to the cause of a failure, if Windows is to blame and the remedy is missing."""
    remedy = find_remedy(cause)
    if not remedy or remedy in cause:
        return cause
    return f"{cause.rstrip('.')}; {remedy}"


@contextmanager
def exit_if_blocked() -> Generator[None]:
    """End the program with one line, instead of a traceback, if Windows does not let a library load in the block."""
    try:
        yield
    except (ImportError, OSError) as error:
        remedy = find_remedy(str(error))
        if not remedy:
            raise
        cause = str(error).strip().splitlines()[-1]  # numpy puts a page of advice before it
        sys.exit(f"tapestry: {cause.rstrip('.')}; {remedy}")


def _mentions(errors: str, code: int) -> bool:
    if f"[WinError {code}]" in errors:
        return True
    # An ImportError has no code, but only Windows' message in the user's language.
    return sys.platform == "win32" and ctypes.FormatError(code).rstrip(".") in errors
