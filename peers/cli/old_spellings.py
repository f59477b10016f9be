"""Keeps the earlier spellings of renamed options working, so that existing scripts and service files still run.

To rename an option, give it its new name in the command and add a line to `OLD_SPELLINGS`. Every command that has the
new option then accepts the old spelling too, but leaves it out of `--help`, tab completion and the reference manual.
"""

import copy
from typing import Any

OLD_SPELLINGS = {
    "--days": "--valid-days",
    "--island": "--train-alone",
    "--link": "--link-mbit",
    "--no-island": "--no-train-alone",
    "--round0": "--initial-weights",
    "--rung": "--memory-mode",
    "--state0": "--initial-weights",
    "--witness": "--notary",
}
"""Maps each old spelling to the current one."""


def add_old_spellings(command: Any) -> None:
    """Add a hidden option to a Typer command for each old spelling of its options.

    An old spelling is skipped if the command uses it for something else.
    """
    taken = {spelling for option in command.params for spelling in option.opts}

    for option in list(command.params):
        old_spellings = [old for old in _old_spellings_of(option.opts) if old not in taken]
        if not old_spellings:
            continue

        # The copy has the same parameter name, so the parser stores its value where the visible option reads it.
        alias = copy.copy(option)
        alias.opts = old_spellings
        alias.secondary_opts = _old_spellings_of(option.secondary_opts)
        alias.hidden = True
        alias.expose_value = False
        command.params.append(alias)


def _old_spellings_of(spellings: list[str]) -> list[str]:
    return [old for old, current in OLD_SPELLINGS.items() if current in spellings]
