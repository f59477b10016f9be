"""Defines how every command prints its result, and how it exits.

    exit 0    success
    exit 1    a TapestryError, an error of the system, or Ctrl+C before a command had ended
    exit 2    wrong syntax, or a path that does not exist

A failure is one line on stderr, `tapestry: cause`, never a traceback. The error's notes, such as text to paste, stand
above it. With `--json` a command prints exactly one JSON document on stdout. Everything for people then goes to stderr.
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

from peers.terminal.wrapping import wrap_for_terminal
from swarm.errors import TapestryError, UsageError
from swarm.text.escaping import one_line, printable

_PIECE = re.compile(r"(?:--[a-z-]+=|(?!-))[\W_]*[0-9A-Za-z]+[\W_]*")
"""A word that may be a part of an invite, also behind `--option=`."""
_FEWEST_LETTERS = 100
"""Every invite has more."""
_MAX_WORDS = 64
JsonFlag = Annotated[bool, typer.Option("--json", help="Print one JSON document on stdout; logs go to stderr.")]

FAILED = 1
WRONG_USAGE = 2
INTERRUPTED = 130
"""Typer's own exit code for Ctrl+C."""
_NO_NUMBER = {
    "Input should be a valid number": "write a number with a point and without a unit, such as 0.5 or 1e-4",
    "Input should be a valid integer": "write a whole number in digits alone, such as 1200",
}
"""Typer's words for `0,5` or `10m`, and the remedy."""


def rejoin_invites(words: Sequence[str]) -> list[str]:
    """The words of a command line, with each invite as one. Its checksum tells which words belong to it."""
    whole: list[str] = []
    for may_be_invite, group in groupby(words, _is_piece):
        left = list(group)
        while left:
            count = _words_of_invite(left) if may_be_invite else 1
            whole.append(" ".join(left[:count]))
            del left[:count]
    return whole


def _is_piece(word: str) -> bool:
    return "/" not in word and _PIECE.fullmatch(word) is not None


def _is_long(words: Sequence[str]) -> bool:
    return len(words) > 1 and sum(map(len, words)) > _FEWEST_LETTERS


def _words_of_invite(words: Sequence[str]) -> int:
    """The number of words of the invite that begins with the first one; 1 if none begins there."""
    if not _is_long(words):
        return 1
    from swarm.net.invite import decode_any  # multiaddr loads slowly

    first = words[0].partition("=")[2] if words[0].startswith("--") else words[0]
    for count in range(1, min(len(words), _MAX_WORDS) + 1):
        try:
            decode_any(" ".join((first, *words[1:count])))
        except UsageError:
            continue
        return count
    return 1


class TapestryGroup(TyperGroup):
    """The root command group: maps every expected failure to one line and an exit code."""

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        windows_expand_args: bool = True,
        **extra: Any,  # the base class's signature; only its test runner fills it
    ) -> NoReturn:
        typed = [_expand_home(word) for word in rejoin_invites(sys.argv[1:] if args is None else args)]
        try:
            code: object = super().main(
                typed, prog_name or "tapestry", complete_var, False, windows_expand_args, **extra
            )
        except (KeyboardInterrupt, Abort):
            code = INTERRUPTED
        except TyperException as error:
            command = getattr(getattr(error, "ctx", None), "command_path", "tapestry")
            cause = error.format_message().rstrip(".")
            for words, remedy in _NO_NUMBER.items():
                cause = cause.partition(words)[0] + remedy if words in cause else cause
            pieces = (list(group) for is_piece, group in groupby(typed, _is_piece) if is_piece)
            if "extra argument" in cause and any(map(_is_long, pieces)):
                cause = "too many words: if they are parts of an invite, it is cut or has a wrong letter; copy it again"
            _fail(f"{cause} (see `{command} --help`)", error.exit_code)
        except TapestryError as error:
            for note in getattr(error, "__notes__", ()):
                for line in note.splitlines():
                    print_message(line)
            _fail(str(error), WRONG_USAGE if isinstance(error, UsageError) else FAILED)
        except OSError as error:
            place = f": {error.filename}" if error.filename else ""
            _fail(f"{error.strerror or error}{place}", FAILED)
        if code == INTERRUPTED:
            _fail("interrupted", FAILED)
        # Commands return nothing. An int is the code of typer's own exits, such as that of --help.
        sys.exit(code if isinstance(code, int) else 0)


def _expand_home(word: str) -> str:
    """Expands `~/` in `--state=~/x` as in `--state ~/x`: most shells expand only the second form."""
    option, equals, path = word.partition("=") if word.startswith("--") else ("", "", word)
    return option + equals + os.path.expanduser(path) if path.startswith("~/") or path == "~" else word  # noqa: PTH111


def print_result(document: Mapping[str, Any], text: str, *, as_json: bool) -> None:
    """Prints a command's result: the document for programs, or the text for people."""
    print(msgspec.json.encode(document).decode() if as_json else wrap_for_terminal(text, sys.stdout), flush=True)


def print_message(text: str) -> None:
    """Prints a line for people on stderr, without control characters: it may quote other peers."""
    print(wrap_for_terminal(printable(text), sys.stderr), file=sys.stderr, flush=True)


def _fail(cause: str, code: int) -> NoReturn:
    print_message(f"tapestry: {one_line(cause)}")
    sys.exit(code)
