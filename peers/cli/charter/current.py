"""Finds the rules in force for a `tapestry charter` command that got no `--documents`.

A run's charter file remains the founding charter, and an amendment replaces all rules. So a draft that starts from the
file alone would be refused, or would undo every amendment so far.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.governing import read_rules
from peers.cli.long_work import ProgressReporter
from peers.cli.output import print_message
from swarm.charter import files
from swarm.charter.epochs import Rules
from swarm.charter.signing import check_not_expired, verify_charter
from swarm.clock import unix_s
from swarm.errors import TapestryError, UsageError

if TYPE_CHECKING:
    from swarm.net.invite import Invite

InviteOption = Annotated[
    str | None,
    typer.Option(
        description="Where to ask for the amendments so far; by default, the invite in this machine's state folders."
    ),
]
_REMEDY = "add --invite INVITE, or --documents with a running peer's STATE/governance"


@dataclass(frozen=True)
class DraftingRules:
    """The rules that an amendment starts from."""

    rules: Rules
    notice: str = ""
    """Where they come from or why they may be obsolete, unless the user has named the documents."""


def read_local_rules(charter: Path) -> Rules:
    """Return a charter's rules after the documents in this machine's state folders, even if the run has expired."""
    from peers.running.local_runs import find_run

    founding_rules = Rules.genesis(verify_charter(files.read(charter)))
    return find_run(founding_rules.run_id, [charter.parent]).apply_documents(founding_rules)


def find_drafting_rules(charter: Path, documents: list[Path] | None, invite: str | None) -> DraftingRules:
    """Return the rules after `documents`, or else the newest ones that the run or this machine has.

    Raises:
        UsageError: The invite is damaged, leads to another run, or comes with `documents`.
        NetworkError: Nobody answers at a typed invite.
        CharterError: The charter or a named document is not valid, or the run has expired.
    """
    if documents:
        if invite is not None:
            raise UsageError("give either --documents or --invite")
        return DraftingRules(read_rules(charter, documents))

    drafting = _find_newest(charter, invite)
    check_not_expired(drafting.rules.charter, unix_s())
    return drafting


def _find_newest(charter: Path, typed_invite: str | None) -> DraftingRules:
    from peers.running.local_runs import find_run
    from swarm.node.discovery.resolver import resolve

    local_rules = read_local_rules(charter)
    if typed_invite is not None:
        return _ask_run(resolve(typed_invite, print_message, local_rules.run_id), local_rules)

    # Scripts and offline machines continue without the run, so these two cases only warn.
    may_be_obsolete = f"this is {describe_epoch(local_rules)}. If the run has been amended since, {_REMEDY}"
    saved_invite = find_run(local_rules.run_id, [charter.parent]).read_invite()
    if saved_invite is None:
        return DraftingRules(local_rules, f"warning: this machine has no invite to the run, so {may_be_obsolete}")
    try:
        return _ask_run(saved_invite, local_rules)
    except TapestryError:
        return DraftingRules(local_rules, f"warning: the run does not answer, so {may_be_obsolete}")


def _ask_run(invite: "Invite", local_rules: Rules) -> DraftingRules:
    """Return the rules at the invite's nodes, or this machine's if those nodes lag behind."""
    from peers.running.invites import invite_to_dial
    from peers.running.visiting import fetch_run, run_until_signal

    with ProgressReporter() as progress:
        progress.report("asking the run for its amendments")
        run = run_until_signal(fetch_run(invite_to_dial(invite)))
    rules = run.rules if run.rules.epoch >= local_rules.epoch else local_rules
    return DraftingRules(rules, f"using {describe_epoch(rules)}, which is the run's newest")


def describe_epoch(rules: Rules) -> str:
    """Name the version of the charter that these rules have."""
    return f"the charter of amendment {rules.epoch}" if rules.epoch else "the founding charter"
