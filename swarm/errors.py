"""Defines every error that the library raises to its users, in one tree.

    TapestryError                 a sentence a person can act on; the command line prints it and exits 1
    ├── UsageError                wrong syntax, or a path that does not exist; exit 2
    ├── IdentityError             key file unreadable, malformed or readable by others
    ├── CharterError              charter malformed, unsigned, expired, or impossible (cap x members < 1)
    ├── PassportError             passport malformed, expired, revoked or signed by the wrong member
    ├── PolicyError               policy file malformed, or it forbids the request; ends in its reason code
    │   └── UnlabelledDataError   data without a label: refused, fail closed
    ├── DataError                 data folder missing, empty or unreadable
    ├── StateError                state folder corrupted or not writable; nothing in it is overwritten
    ├── LineageError              a statement or an exit bundle is not what was signed, or lacks a document it needs
    ├── ModelError                transformers refuses the config, or the model is not the charter's
    ├── DeviceError               the chosen accelerator is missing, or its memory is too small for one sequence
    ├── PluginError               a codec or outer optimizer is missing, is not the charter's, or has failed
    ├── NetworkError              an address that cannot be reached, a port in use, a daemon that does not start
    └── ProtocolError             a stranger's frame broke the rules; its stream is closed, nothing else changes
        └── RulesApartError       its author has other amendments or revocations, so both peers exchange documents

Expected outcomes are values, not errors: `Committed | Aborted | InDoubt`, `Permit | Denied`, `Admitted | Refused`.
"""

import errno
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

FULL_DISK_CODES = (errno.ENOSPC, errno.EDQUOT)


class TapestryError(Exception):
    """Root of the tree. The message is one sentence that says what to do."""


class UsageError(TapestryError):
    """The command was typed wrongly, or names a path that does not exist."""


class IdentityError(TapestryError):
    """A key file cannot be used."""


class CharterError(TapestryError):
    """A charter cannot be used."""


class PassportError(TapestryError):
    """A passport cannot be used."""


class PolicyError(TapestryError):
    """A policy file cannot be used, or forbids the request."""

    def __init__(self, message: str, code: str = "bad_value") -> None:
        """`code` is one of `swarm.sovereignty.reasons`. The message ends in it."""
        super().__init__(f"{message} [{code}]")
        self.code = code


class UnlabelledDataError(PolicyError):
    """Data without a label is refused."""

    def __init__(self, message: str, code: str = "unlabelled") -> None:
        super().__init__(message, code)


class DataError(TapestryError):
    """A data folder cannot be used."""


class StateError(TapestryError):
    """A state folder cannot be used. Its files are kept."""


class LineageError(TapestryError):
    """A signed statement about a model, or an exit bundle, does not verify."""


class ModelError(TapestryError):
    """A model cannot be built, or is not the one the charter names."""


class DeviceError(TapestryError):
    """This machine cannot compute what the user asked for."""


class PluginError(TapestryError):
    """A plug-in is missing, differs from the one that the charter pins, or has failed."""


class NetworkError(TapestryError):
    """The network, the address or the daemon failed."""


class ProtocolError(TapestryError):
    """A frame from another peer broke the protocol."""


class RulesApartError(ProtocolError):
    """A frame was made under other rules of the run than those in force here."""


def first_line(error: BaseException) -> str:
    """Return the first line of a library's error, to quote it in a message of ours.

    If that line ends in a colon, the cause is on the second line, which is then included.
    """
    lines = str(error).splitlines()
    if not lines:
        return type(error).__name__
    if len(lines) > 1 and lines[0].endswith(":"):
        return f"{lines[0]} {lines[1].strip()}"
    return lines[0]


@contextmanager
def disk_errors(path: Path, action: str = "use") -> Generator[None]:
    """Turn an OSError in the block into a StateError that reads "cannot ACTION PATH", followed by the cause."""
    try:
        yield
    except OSError as error:
        raise StateError(f"cannot {action} {path}: {error.strerror}") from None
