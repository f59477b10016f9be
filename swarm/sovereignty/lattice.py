"""The restrictions on data, as a lattice: everything made from two data sets is bound by the restrictions of both.

`join` combines restrictions, and never loosens them. Residencies intersect, uses intersect, licence terms and
protections add up, the stricter label and the higher isolation win. It is associative, commutative and idempotent, and
monotone: more inputs, or stricter ones, never give a looser output. `gate.py` decides what may leave.

Protections add up, since none contains another. Differential privacy does not hide an update from its recipients.
Secure aggregation does not limit what can be learnt from the sum.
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
    """Restrictions on a data set, an update or a model. The default has none."""

    label: Label = Label.OPEN
    residency: frozenset[str] | None = None
    """Jurisdictions in which it may be used; None for everywhere, empty for nowhere."""
    uses: frozenset[Use] = frozenset(Use)
    licences: frozenset[str] = frozenset()
    """The terms of every one of these hold."""
    isolation: str = NONE
    """The lowest isolation under which it may be worked on (`swarm.sandbox.levels`)."""
    privacy: frozenset[Privacy] = frozenset()
    """Protections, beyond licence gates, that anything derived from it needs before it leaves."""
    votes: bool = True
    """Whether votes on candidate bases that were scored on it may leave."""

    def join(self, other: "Restrictions") -> "Restrictions":
        """The restrictions on anything made from both."""
        bounds = [each for each in (self.residency, other.residency) if each is not None]
        return Restrictions(
            label=strictest((self.label, other.label)),
            residency=bounds[0].intersection(*bounds[1:]) if bounds else None,
            uses=self.uses & other.uses,
            licences=self.licences | other.licences,
            isolation=max(self.isolation, other.isolation, key=LEVELS.index),
            privacy=self.privacy | other.privacy,
            votes=self.votes and other.votes,
        )

    def may_be_used_in(self, jurisdiction: str) -> bool:
        return self.residency is None or jurisdiction in self.residency


def join_all(restrictions: Iterable[Restrictions]) -> Restrictions:
    """The restrictions on anything made from all of them; none if there are no inputs."""
    return reduce(Restrictions.join, restrictions, Restrictions())


def unaccepted_licences(licences: Iterable[str], accepted: Iterable[str]) -> list[str]:
    """The licences that are not accepted; an empty `accepted` accepts all. `A AND B` names both, as in SPDX."""
    known = frozenset(accepted)
    terms = [(licence, licence.split(" AND ")) for licence in sorted(licences)]
    return [licence for licence, parts in terms if known and licence not in known and not known.issuperset(parts)]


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
    """The restrictions on a data set, under a policy that demands a level of isolation.

    Open and controlled data may be used everywhere, sovereign and private data in their own jurisdiction only. A vote
    on a candidate base is derived from the data that it was scored on, and no mask or budget covers it. So data under a
    protection gives no votes, and private data only if its owner says so.
    """
    is_bound = dataset.label.tightness >= Label.SOVEREIGN.tightness
    return Restrictions(
        label=dataset.label,
        residency=frozenset({dataset.residency}) if is_bound else None,
        uses=frozenset(dataset.uses),
        licences=frozenset({dataset.licence}),
        isolation=isolation,
        privacy=frozenset({dataset.privacy} - {Privacy.LICENCE}),
        votes=dataset.privacy is Privacy.LICENCE and (dataset.label is not Label.PRIVATE or dataset.votes),
    )
