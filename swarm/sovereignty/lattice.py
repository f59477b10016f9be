"""Combines the restrictions on data sets: whatever is made from two of them is bound by the restrictions of both.

The restrictions form a lattice, whose `join` never loosens anything. Residencies and uses intersect, licences and
protections accumulate, and the stricter label and the higher isolation level win. The join is associative, commutative,
idempotent and monotone, so more or stricter inputs never give a looser result. `gate.py` enforces that result.

A *protection* is a measure such as differential privacy or secure aggregation. Protections accumulate because none
implies another. Differential privacy does not hide an update from its recipients, and secure aggregation does not limit
what can be learnt from the sum.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import reduce
from typing import Protocol

from swarm.sandbox.levels import LEVELS, NONE
from swarm.sovereignty.labels import Label, strictest
from swarm.sovereignty.uses import Privacy, Use


@dataclass(frozen=True)
class Restrictions:
    """The restrictions on a data set, an update or a model. The defaults restrict nothing."""

    label: Label = Label.OPEN
    residency: frozenset[str] | None = None
    """The jurisdictions in which it may be used. None means everywhere, and an empty set means nowhere."""
    uses: frozenset[Use] = frozenset(Use)
    licences: frozenset[str] = frozenset()
    """The licences, all of whose terms apply."""
    isolation: str = NONE
    """The lowest isolation level at which it may be processed (`swarm.sandbox.levels`)."""
    privacy: frozenset[Privacy] = frozenset()
    """The protections, beyond licence checks, that anything derived from it needs before it leaves."""
    votes: bool = True
    """Whether a peer may score a round's proposed model on this data, and send out its vote on the model's quality."""

    def join(self, other: Restrictions) -> Restrictions:
        """Return the restrictions on anything that is made from both."""
        if self.residency is None:
            residency = other.residency
        elif other.residency is None:
            residency = self.residency
        else:
            residency = self.residency & other.residency

        return Restrictions(
            label=strictest((self.label, other.label)),
            residency=residency,
            uses=self.uses & other.uses,
            licences=self.licences | other.licences,
            isolation=max(self.isolation, other.isolation, key=LEVELS.index),
            privacy=self.privacy | other.privacy,
            votes=self.votes and other.votes,
        )

    def may_be_used_in(self, jurisdiction: str) -> bool:
        """Return whether a peer in this jurisdiction may use the data."""
        return self.residency is None or jurisdiction in self.residency


def join_all(restrictions: Iterable[Restrictions]) -> Restrictions:
    """Return the restrictions on anything that is made from all the inputs. Without inputs, nothing is restricted."""
    return reduce(Restrictions.join, restrictions, Restrictions())


def unaccepted_licences(licences: Iterable[str], accepted: Iterable[str]) -> list[str]:
    """Return the licences that are not accepted, sorted. An empty `accepted` accepts all of them.

    As in SPDX, `A AND B` names two licences. It is accepted if it is listed as a whole, or if both parts are.
    """
    accepted = frozenset(accepted)
    if not accepted:
        return []

    rejected: list[str] = []
    for licence in sorted(licences):
        if licence not in accepted and not accepted.issuperset(licence.split(" AND ")):
            rejected.append(licence)
    return rejected


class Labelled(Protocol):
    """A data set, as a policy file or a node's settings describe it."""

    @property
    def label(self) -> Label: ...
    @property
    def residency(self) -> str: ...
    @property
    def licence(self) -> str: ...
    @property
    def uses(self) -> tuple[Use, ...]: ...
    @property
    def privacy(self) -> Privacy: ...
    @property
    def votes(self) -> bool: ...


def restrictions_of(dataset: Labelled, isolation: str) -> Restrictions:
    """Return the restrictions on a data set, under a policy that demands the given isolation level."""
    # Open and controlled data may be used everywhere, but sovereign and private data only in their own jurisdiction.
    must_stay_home = dataset.label.tightness >= Label.SOVEREIGN.tightness

    # A quality vote is derived from the data that it was scored on, and no mask or privacy budget covers it. Data that
    # requires a protection therefore yields no votes, and private data does so only if its owner has opted in.
    needs_protection = dataset.privacy is not Privacy.LICENCE  # `LICENCE` means that licence checks are enough.
    owner_allows_votes = dataset.label is not Label.PRIVATE or dataset.votes

    return Restrictions(
        label=dataset.label,
        residency=frozenset({dataset.residency}) if must_stay_home else None,
        uses=frozenset(dataset.uses),
        licences=frozenset({dataset.licence}),
        isolation=isolation,
        privacy=frozenset({dataset.privacy} - {Privacy.LICENCE}),
        votes=not needs_protection and owner_allows_votes,
    )
