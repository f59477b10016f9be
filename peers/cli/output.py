"""Defines how every command prints its result, and how it exits.

    exit 0    success
    exit 1    a TapestryError, an error of the system, or Ctrl+C before a command had ended
    exit 2    wrong syntax, or a path that does not exist

A failure is one line on stderr, `tapestry: cause`, never a traceback. The error's notes, such as text to paste, appear
above it. With `--json` a command prints exactly one JSON document on stdout. Everything for people then goes to stderr.

The root command also repairs the command line before parsing it: an invite that was pasted with spaces or line breaks
in it becomes one argument again, and `~` is expanded where the shell has not done so.
"""

import os
import re
import sys
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Annotated, Any, NoReturn

import msgspec
import typer
from typer.core import TyperGroup
from typer.exceptions import Abort, TyperException

from peers.machine import windows_errors
from peers.terminal.wrapping import wrap_for_terminal
from swarm.errors import FULL_DISK_CODES, TapestryError, UsageError
from swarm.platform.keyboard import is_typed_command
from swarm.text.escaping import one_line, printable

_INVITE_PIECE = re.compile(r"(?:--[a-z-]+=|(?!-))[\W_]*[0-9A-Za-z]+[\W_]*")
"""Matches an argument that could be a piece of an invite, also after `--option=`."""
_MIN_INVITE_LENGTH = 100
"""Every invite has more characters than this."""
_MAX_INVITE_PIECES = 64
JsonFlag = Annotated[bool, typer.Option("--json", description="Print one JSON document on stdout; logs go to stderr.")]

FAILED = 1
WRONG_USAGE = 2
INTERRUPTED = 130
"""Typer's own exit code for Ctrl+C."""
_FULL_DISK_MESSAGES = tuple(map(os.strerror, FULL_DISK_CODES))
_NUMBER_REMEDIES = {
    "Input should be a valid number": "write a number with a point and without a unit, such as 0.5 or 1e-4",
    "Input should be a valid integer": "write a whole number in digits alone, such as 1200",
}
"""Maps Typer's complaints about values such as `0,5` or `10m` to the advice that replaces them."""


def rejoin_invites(argv: Sequence[str]) -> list[str]:
    """Return the arguments with the pieces of each invite joined. An invite's checksum shows where it ends."""
    joined: list[str] = []
    for may_be_invite, group in groupby(argv, _is_invite_piece):
        remaining = list(group)
        while remaining:
            count = _count_invite_pieces(remaining) if may_be_invite else 1
            joined.append(" ".join(remaining[:count]))
            del remaining[:count]
    return joined


def _is_invite_piece(argument: str) -> bool:
    return "/" not in argument and _INVITE_PIECE.fullmatch(argument) is not None


def _could_be_split_invite(pieces: Sequence[str]) -> bool:
    return len(pieces) > 1 and sum(map(len, pieces)) > _MIN_INVITE_LENGTH


def _count_invite_pieces(pieces: Sequence[str]) -> int:
    """Return how many of the leading pieces make up an invite, or 1 if no invite begins with the first."""
    if not _could_be_split_invite(pieces):
        return 1
    from swarm.net.invite import decode_any  # multiaddr loads slowly

    first = pieces[0]
    if first.startswith("--"):
        first = first.partition("=")[2]

    for count in range(1, min(len(pieces), _MAX_INVITE_PIECES) + 1):
        try:
            decode_any(" ".join((first, *pieces[1:count])))
        except UsageError:
            continue
        return count
    return 1


class TapestryGroup(TyperGroup):
    """The root command group, which turns every expected failure into one line and an exit code."""

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        windows_expand_args: bool = True,
        **extra: Any,  # the base class's signature; only its test runner fills it
    ) -> NoReturn:
        raw_argv = sys.argv[1:] if args is None else args
        argv = [_expand_home(argument) for argument in rejoin_invites(raw_argv)]
        try:
            code: object = super().main(
                argv, prog_name or "tapestry", complete_var, False, windows_expand_args, **extra
            )
        except KeyboardInterrupt, Abort:
            code = INTERRUPTED
        except TyperException as error:
            _fail(_explain_syntax_error(error, argv), error.exit_code)
        except TapestryError as error:
            for note in getattr(error, "__notes__", ()):
                for line in note.splitlines():
                    print_message(line)
            _fail(str(error), WRONG_USAGE if isinstance(error, UsageError) else FAILED)
        except OSError as error:
            location = f": {error.filename}" if error.filename else ""
            _fail(f"{error.strerror or error}{location}", FAILED)

        if code == INTERRUPTED:
            _fail("interrupted", FAILED)
        # Commands return nothing. An int is the code of typer's own exits, such as that of --help.
        sys.exit(code if isinstance(code, int) else 0)


def _explain_syntax_error(error: TyperException, argv: Sequence[str]) -> str:
    """Return Typer's message about a wrong command line, with better advice for two common mistakes."""
    command = getattr(getattr(error, "ctx", None), "command_path", "tapestry")
    cause = error.format_message().rstrip(".")
    for complaint, remedy in _NUMBER_REMEDIES.items():
        if complaint in cause:
            cause = cause.partition(complaint)[0] + remedy

    runs_of_pieces = (list(group) for is_piece, group in groupby(argv, _is_invite_piece) if is_piece)
    if "extra argument" in cause and any(map(_could_be_split_invite, runs_of_pieces)):
        cause = "too many words: if they are parts of an invite, it is cut or has a wrong letter; copy it again"
    return f"{cause} (see `{command} --help`)"


def _expand_home(argument: str) -> str:
    """Expand `~` in `--state=~/x` as well as in `--state ~/x`, because most shells expand only the second form."""
    prefix = ""
    path = argument
    if argument.startswith("--"):
        option, equals, path = argument.partition("=")
        prefix = option + equals

    if path == "~" or path.startswith(("~/", f"~{os.sep}")):
        return prefix + os.path.expanduser(path)  # noqa: PTH111
    return argument


def print_result(document: Mapping[str, Any], text: str, *, as_json: bool) -> None:
    """Print a command's result on stdout: the document for programs, or the text for people."""
    if as_json:
        print(msgspec.json.encode(document).decode(), flush=True)
    else:
        print(wrap_for_terminal(text, sys.stdout), flush=True)


def print_message(text: str) -> None:
    """Print a line for people on stderr. Control characters are removed, because the text may quote other peers."""
    print(wrap_for_terminal(printable(text), sys.stderr), file=sys.stderr, flush=True)


def is_interactive() -> bool:
    """Return whether a person has typed this command in a terminal, so that no script waits for its end."""
    has_terminal = all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr))
    return has_terminal and is_typed_command()


def _fail(cause: str, code: int) -> NoReturn:
    # Any write may be the first to meet a full disk. Only its message arrives here if it failed in another process.
    if cause.endswith(_FULL_DISK_MESSAGES):
        cause += ". Free some space on that disk, and type the command again"
    cause = windows_errors.with_remedy(cause)
    print_message(f"tapestry: {one_line(cause)}")
    sys.exit(code)
