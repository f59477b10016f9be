"""Takes a `tapestry run` command's invite and key from its command line, and finds those that the user has left out.

A command never guesses. It takes a run and a key from this machine (`peers.running.local_runs`) only if no others fit,
and says which they are. The rules in the folders only narrow the choice, since the visit checks the key again.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.output import print_message
from swarm.errors import TapestryError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from peers.running.local_runs import LocalRun
    from swarm.chain.run import Run

InviteArgument = Annotated[
    str | None,
    typer.Argument(
        description="An invite to any peer of the run that answers; by default, that of this machine's run."
    ),
]
KeyOption = Annotated[
    Path | None,
    typer.Option(
        "--identity", metavar="KEY", description="The founder's or a member's key file; by default, the only one found."
    ),
]
CheckKey = Callable[["Run", PeerId], None]
"""Raises a `CharterError` if a key may not do a command's work in a run."""

IF_KEY_IS_LOST = "A member replaces a lost key with `tapestry run rekey --identity RECOVERY_KEY --new NEW_KEY`"
_WHERE_KEYS_ARE = (
    "`tapestry found RUN` wrote RUN-founder.key beside RUN, and `tapestry join` wrote STATE-member.key beside its "
    f"state folder. {IF_KEY_IS_LOST}"
)
_MAX_NAME_LETTERS = 64
"""A peer's name or id is shorter than this, and an invite is much longer."""
_SHOWN_ID_DIGITS = 8


@dataclass(frozen=True)
class _Choice:
    """A run, and a key file that may do the command's work in it."""

    run: "LocalRun"
    key_file: Path


def split_invite(first: str | None, others: Sequence[str] = ()) -> tuple[str | None, list[str]]:
    """Return the invite, if a command's arguments begin with one, and the remaining arguments."""
    if first is None:
        return None, []
    is_address = first.startswith("/") and "/p2p/" in first
    is_long_word = len(first) > _MAX_NAME_LETTERS and "/" not in first and "\\" not in first
    if is_address or is_long_word:
        return first, list(others)
    return None, [first, *others]


def split_last_argument(first: str | None, second: str | None, name: str) -> tuple[str | None, str]:
    """Return the invite and the other argument of a command that takes `[INVITE] NAME`."""
    if second is not None:
        return first, second
    _, remaining = split_invite(first)
    if not remaining:
        raise UsageError(f"missing argument {name}")
    return None, remaining[0]


def find_access(
    invite: str | None, identity: Path | None, check_key: CheckKey, states: Sequence[Path] = ()
) -> tuple[str, Path]:
    """Return the invite and the key file for a command, and tell the user about those that were not typed.

    Args:
        states: State folders that the command names. Without an invite, they say which run is meant.

    Raises:
        UsageError: None or several fit. The error's notes name the candidates.
    """
    if invite is not None and identity is not None:
        return invite, identity
    from swarm.net.invite import encode

    runs = _candidate_runs(invite, identity, states)
    choices = _choices_of_key(runs, check_key) if identity is None else _choices_of_run(runs, identity)
    if len(choices) > 1:
        raise _several_choices_error(choices, identity)
    (choice,) = choices

    found: list[str] = []
    if invite is None:
        saved = choice.run.read_invite()
        if saved is None:
            raise UsageError(
                f"no state folder here has the invite of {_describe_run(choice.run)}: add the invite that its "
                "`tapestry bootstrap` prints"
            )
        invite = encode(saved)
        found.append(_describe_run(choice.run))
    if identity is None:
        found.append(f"the key {_shorten(choice.key_file)}")
    print_message(f"using {' and '.join(found)}")
    return invite, choice.key_file


def load_key(file: Path) -> Identity:
    """Read the key of `--identity`."""
    if not file.is_file():  # `load` advises a new key, which could sign nothing here
        raise UsageError(f"--identity: there is no file {file}; {_WHERE_KEYS_ARE}")
    return Identity.load(file)


def _candidate_runs(invite: str | None, identity: Path | None, states: Sequence[Path]) -> "list[LocalRun]":
    """Return the runs that the command line may mean, of which there is at least one."""
    from peers.running.local_runs import find_run, find_runs, list_folders
    from swarm.net.invite import decode

    if invite is not None:
        return [find_run(decode(invite).run_id, states)]

    beside_key = [] if identity is None else list_folders(identity.parent)
    runs = find_runs([*states, *beside_key])
    if states:
        runs = [run for run in runs if states[0].resolve() in run.folders]
    if not runs:
        raise UsageError(
            "found no run in the current folder or in this machine's state folders: add the invite, or go to the "
            "folder in which you founded or joined the run"
        )
    return runs


def _choices_of_key(runs: "Sequence[LocalRun]", check_key: CheckKey) -> list[_Choice]:
    """Return each key on this machine that passes `check_key` in one of the runs, or raise `UsageError` if none."""
    from peers.running.local_runs import keys_in_current_folder

    choices: dict[tuple[str, PeerId], _Choice] = {}  # Copies of a key count once.
    refusals: list[str] = []
    for local in runs:
        run = local.read_run()
        if run is None:
            continue
        own_files = local.keys_beside_folders()
        for file in (*own_files, *keys_in_current_folder()):
            try:
                key = Identity.load(file).peer_id
                check_key(run, key)
            except TapestryError as refusal:
                if file in own_files:  # The other files may have nothing to do with this run.
                    refusals.append(f"{_shorten(file)}: {refusal}")
                continue
            choices.setdefault((local.id, key), _Choice(local, file))

    if not choices:
        error = _error_listing(runs, f"found no key that may sign this: give --identity. {_WHERE_KEYS_ARE}")
        for line in refusals:
            error.add_note(line)
        raise error
    return list(choices.values())


def _choices_of_run(runs: "Sequence[LocalRun]", identity: Path) -> list[_Choice]:
    """Return each run that knows the typed key, or raise `UsageError` if none. The visit explains an unfit key."""
    key = load_key(identity).peer_id
    choices: list[_Choice] = []
    for local in runs:
        run = local.read_run()
        if run is not None and (key in run.rules.founder_keys or run.rules.history_with(key) is not None):
            choices.append(_Choice(local, identity))
    if not choices:
        raise _error_listing(runs, f"found no run that has {identity} among its members' keys: add the invite")
    return choices


def _error_listing(runs: "Sequence[LocalRun]", message: str) -> UsageError:
    error = UsageError(message)
    for run in runs:
        if run.folders:
            error.add_note(f"{_describe_run(run)} is in {_shorten(run.folders[0])}")
    return error


def _several_choices_error(choices: Sequence[_Choice], identity: Path | None) -> UsageError:
    """Return an error whose notes have the arguments that select each choice."""
    from swarm.net.invite import encode

    error = UsageError("several runs or keys fit: add the arguments of one line above")
    key_files = [choice.key_file.resolve() for choice in choices]
    for choice in choices:
        arguments: list[str] = []
        if key_files.count(choice.key_file.resolve()) > 1:  # The key alone does not tell its runs apart.
            saved = choice.run.read_invite()
            arguments.append("INVITE" if saved is None else encode(saved))
        if identity is None:
            arguments.append(f"--identity {shell_word(_shorten(choice.key_file))}")
        error.add_note(f"{_describe_run(choice.run)}: {' '.join(arguments)}")
    return error


def _describe_run(local: "LocalRun") -> str:
    run = local.read_run()
    short_id = local.id[:_SHOWN_ID_DIGITS]
    return f"run {short_id}" if run is None else f"run {run.charter.run.name} ({short_id})"


def _shorten(path: Path) -> Path:
    """Return a path in the current folder without that folder."""
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
