"""Defines what a lineage states about data that a member has withdrawn from the run, and how it affects the model."""

from collections.abc import Iterable
from typing import Literal

import msgspec

from swarm.charter.withdrawal import Withdrawal

Effect = Literal["absent", "retrained", "counted", "rolled-back", "adapted", "unknown"]
"""How withdrawn data bears on a model. The model is clean in the first two cases, and affected in all others.

absent        no round of the model counted the data, and none had to be repeated
retrained     the run went back to a base before the data, and continued without it
counted       one of the model's rounds counted the data, or may have
rolled-back   the model is not in the run's history, and is not older than the data's first round
adapted       a build's stages were trained on a base that is not in the run's history, and were rebased since
unknown       the records do not show which of the model's rounds the member has vouched for
"""

AFFECTED_NOTICE = "is affected by data that was withdrawn from its run"
"""The words with which the card of an affected model says so."""


class AssessedWithdrawal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A member's withdrawal of data, with its effect on one model."""

    withdrawal: Withdrawal
    """What the member has signed."""
    stated_in: int
    """The round whose record carries the withdrawal, or 0 if none does yet."""
    effect: Effect
    first_affected: int = 0
    """The model's first round that counted the data or may have, if that is known."""

    @property
    def affects_model(self) -> bool:
        """Whether the model has seen the data, or nothing proves that it has not."""
        return self.effect not in ("absent", "retrained")


def is_affected(withdrawals: Iterable[AssessedWithdrawal]) -> bool:
    """Return whether any of these withdrawals affects the model."""
    return any(entry.affects_model for entry in withdrawals)
