"""Finds the text that `tapestry start` would publish, and asks its owner for permission.

Nothing is written before the answer, so a folder is never labelled as open by a command that its owner has declined.
"""

import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

import typer

from peers.cli.corpus.source import TextSource, find_text_source, has_terminal, parse_open_licence
from peers.cli.output import print_message
from peers.data.policy_help import data_patterns
from peers.data.shards.sharing import sharing_obstacles
from swarm.errors import PolicyError, UsageError
from swarm.sovereignty.policy import POLICY_NAME, Dataset, Policy
from swarm.text.escaping import printable

_FOR_PRIVATE_TEXT = "`tapestry found --member` trains on text that stays private"
_NO_LICENCES = ("y", "yes", "n", "no")
"""Answers to the previous question, which are easily typed once more."""


def obtain_text(folder: Path, policy: Path | None, licence: str | None, *, port: int, is_confirmed: bool) -> TextSource:
    """Return the files to publish, once their owner has agreed.

    Raises:
        TapestryError: There is no text, its policy keeps it private, or its owner has not agreed.
    """
    if not folder.is_dir():
        problem = "is a file" if folder.exists() else "does not exist"
        raise UsageError(f"{folder} {problem}: put the text into a folder, and give that")
    if licence is not None:
        licence = parse_open_licence(licence)

    if policy is not None or os.path.lexists(folder / POLICY_NAME):
        source = find_text_source(folder, policy, licence, None)
        require_open(source.datasets, source.rules)
        if not is_confirmed:
            _ask_for_permission(folder, port)
        return source

    data_patterns(folder)  # refuses a folder without text
    if licence is None and (is_confirmed or not has_terminal()):
        raise UsageError(
            f"the text in {folder} would be published, and names no licence: if anybody may have it, give --yes and "
            "--licence ID, such as CC0-1.0"
        )
    if not is_confirmed:
        _ask_for_permission(folder, port)
    return find_text_source(folder, None, licence or _ask_for_licence(), None)


def require_open(datasets: Sequence[Dataset], policy: Policy) -> None:
    """Raise a `PolicyError` unless a run may pass on these data sets of the policy."""
    obstacles = sharing_obstacles(datasets, policy.isolation)
    if obstacles:
        obstacle, reason = next(iter(obstacles.items()))
        raise PolicyError(
            f"{obstacle}, so nothing is published: correct {policy.origin} if anybody may have the text; "
            f"{_FOR_PRIVATE_TEXT}",
            reason,
        )


def _ask_for_permission(folder: Path, port: int) -> None:
    where = f"port {port}" if port else "this machine"
    consequence = printable(f"Whoever reaches {where} can read {folder}{os.sep}")
    if not has_terminal():
        raise UsageError(f"{consequence}: give --yes if it may be published")

    with redirect_stdout(sys.stderr):  # `input` writes to standard output, which is for the result alone
        is_permitted = typer.confirm(f"{consequence}. May it be published?", default=False)
    if not is_permitted:
        raise UsageError(f"nothing was published: {_FOR_PRIVATE_TEXT}")


def _ask_for_licence() -> str:
    while True:
        with redirect_stdout(sys.stderr):
            answer = str(typer.prompt("Under which licence, such as CC0-1.0 or CC-BY-4.0?", prompt_suffix=" "))
        if answer.strip().lower() in _NO_LICENCES:
            continue
        try:
            return parse_open_licence(answer)
        except UsageError:
            print_message("Published text needs a named licence. Ctrl+C stops without publishing it.")
