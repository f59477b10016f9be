"""Warns a founder who adopts a model that is affected by data which was withdrawn from an earlier run.

This only repeats what the model's folder says. `tapestry lineage verify` checks that, and can find later withdrawals.
"""

from contextlib import suppress
from pathlib import Path

from peers.models.files import CARD_NAME
from peers.provenance.dsse import read_statement
from peers.provenance.subjects import STATEMENT_NAME
from peers.provenance.withdrawn import AFFECTED_NOTICE, is_affected
from swarm.errors import TapestryError
from swarm.text.escaping import shell_word

_MAX_CARD_BYTES = 2**20
"""The notice is in the card's first section, so a longer card is read only this far."""


def withdrawn_data_warnings(adopted: Path | None) -> list[str]:
    """Return a warning if the card or the signed statement in an adopted folder says that the model is affected."""
    if adopted is None or not (_card_says_affected(adopted) or _statement_says_affected(adopted)):
        return []
    return [
        "the adopted model is affected by data that was withdrawn from its run, so the new run is too, although its "
        f"lineage will not show it. See `tapestry lineage verify {shell_word(adopted)}`, and adopt a retrained model"
    ]


def _card_says_affected(folder: Path) -> bool:
    card = folder / CARD_NAME
    with suppress(OSError):
        if card.is_file():
            with card.open("rb") as file:
                return AFFECTED_NOTICE.encode() in file.read(_MAX_CARD_BYTES)
    return False


def _statement_says_affected(folder: Path) -> bool:
    with suppress(TapestryError, OSError):  # most models have no statement
        _, statement = read_statement(folder / STATEMENT_NAME)
        return is_affected(statement.predicate.withdrawals)
    return False
