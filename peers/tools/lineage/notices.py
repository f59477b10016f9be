"""Words the effect of withdrawn data on a model, for the terminal, for `--json` and for the model's card."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path

from peers.models.card import as_code
from peers.models.files import CARD_NAME
from peers.provenance.withdrawn import AFFECTED_NOTICE, AssessedWithdrawal, is_affected
from peers.tools.lineage.withdrawal_evidence import EVIDENCE_NAME
from swarm.charter.withdrawal import describe_withdrawal
from swarm.sovereignty.auditing.stored_heads import owner_of
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sovereignty.withdrawn import has_unstated, read_withdrawn
from swarm.storage.disk import read_file, replace_file
from swarm.text.escaping import printable

_MEMBERS_WORD = "Which rounds counted the data is its owner's signed statement, and is as true as that member's ledger."
_NOT_RECALLED = (
    "A model cannot forget, and copies cannot be recalled: whoever already has an affected model, or a build from one, "
    "keeps it until they delete it."
)
_MODEL = "this model"
_HEADING = "## Withdrawn data"
_NEXT_HEADING = r"(?=^## |\Z)"


def describe_withdrawn(
    entry: AssessedWithdrawal, subject: str = _MODEL, quote: Callable[[str], str] = printable
) -> str:
    """Say what was withdrawn, and what that means for a model. `quote` makes the member's own words harmless."""
    return f"{quote(describe_withdrawal(entry.withdrawal))}. {_as_sentence(_describe_effect(entry, subject))}"


def _describe_effect(entry: AssessedWithdrawal, subject: str) -> str:
    match entry.effect:
        case "absent":
            return f"no round of {subject} counted it"
        case "retrained":
            return (
                f"the run went back to round {entry.stated_in - 1:,} and was retrained without it, "
                f"so no round of {subject} counted it"
            )
        case "counted":
            return f"{subject} is affected from round {entry.first_affected:,} on, and has not been retrained"
        case "rolled-back":
            return f"{subject} is affected: it is of that round or a later one, and is not in the run's present history"
        case "adapted":
            return "the build counts as affected, because stages were trained on a base that was rolled back since"
        case "unknown":
            return f"{subject} counts as affected, because the records do not show that it was made without the data"


def _as_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def withdrawal_lines(withdrawals: Sequence[AssessedWithdrawal], subject: str = _MODEL) -> list[str]:
    """Return a line for each withdrawal, and one on what follows from them. There are none without a withdrawal."""
    if not withdrawals:
        return []
    lines = [f"withdrawn data: {describe_withdrawn(entry, subject)}" for entry in withdrawals]
    return [*lines, f"{_MEMBERS_WORD} {_NOT_RECALLED}"]


def unstated_notice(state: Path, withdrawals: Sequence[AssessedWithdrawal]) -> list[str]:
    """Return a warning if a state folder's own peer has withdrawn data that is not among the run's withdrawals.

    Raises:
        StateError: the folder cannot be read.
    """
    withdrawn = read_withdrawn(state)
    statements = [entry.withdrawal for entry in withdrawals]
    if not withdrawn or not has_unstated(statements, withdrawn, owner_of(state / LEDGER_NAME)):
        return []
    return [
        f"the peer in {state} has withdrawn data, and the records there do not state that, so this model may be "
        "affected although its lineage does not say so. `tapestry run withdraw` shows the affected rounds"
    ]


def records_notice(folder: Path) -> list[str]:
    """Return a line that says what the evidence in a model folder discloses, or no line if it has none."""
    if not (folder / EVIDENCE_NAME).exists():
        return []
    return [
        f"{EVIDENCE_NAME} lets anybody check this with `tapestry lineage verify`. It has the run's records, which show "
        "each round's members, countries, tokens and losses, but no training text."
    ]


def withdrawal_fields(withdrawals: Sequence[AssessedWithdrawal]) -> dict[str, object]:
    """Return the same facts for a JSON document."""
    return {"affected": is_affected(withdrawals), "withdrawals": list(withdrawals)}


def markdown_section(withdrawals: Sequence[AssessedWithdrawal], subject: str = _MODEL) -> str:
    """Return the section of a card that lists the withdrawals, or an empty string if there are none."""
    if not withdrawals:
        return ""
    lines = [_HEADING, ""]
    if is_affected(withdrawals):
        warning = _as_sentence(f"{subject} {AFFECTED_NOTICE}")
        lines += [f"**{warning}**", ""]
    lines += [f"- {describe_withdrawn(entry, subject, as_code)}" for entry in withdrawals]
    lines += ["", f"{_MEMBERS_WORD} {_NOT_RECALLED} Later withdrawals are not listed here.", "", ""]
    return "\n".join(lines)


def with_withdrawals(card: str, withdrawals: Sequence[AssessedWithdrawal]) -> str:
    """Return a model card whose first section lists these withdrawals, in place of an older list."""
    flags = re.MULTILINE | re.DOTALL
    card = re.sub(rf"^{_HEADING}\n.*?{_NEXT_HEADING}", "", card, flags=flags)
    return re.sub(_NEXT_HEADING, lambda _: markdown_section(withdrawals), card, count=1, flags=flags)


def update_card(folder: Path, withdrawals: Sequence[AssessedWithdrawal]) -> None:
    """List the withdrawals in the card of a model folder, if it has one. Raises StateError."""
    path = folder / CARD_NAME
    data = read_file(path)
    if data is None or not withdrawals:
        return
    # The owner may have edited the card, in any encoding.
    card = with_withdrawals(data.decode(errors="surrogateescape"), withdrawals)
    replace_file(path, [card.encode(errors="surrogateescape")])
