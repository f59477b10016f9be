"""Recognises a run whose only region is the whole world, where the labels of text bind its updates to no country."""

from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.sovereignty.labels import Label


def travels_worldwide(label: Label, charter: Charter) -> bool:
    """Return whether peers anywhere could read single updates, although the label keeps those within their region."""
    # A region that admits machines of an unknown country has no border.
    is_one_world = len(charter.regions) == 1 and UNNAMED_JURISDICTION in charter.jurisdictions
    return label is not Label.OPEN and is_one_world and not isinstance(charter.aggregation, SecureSum)


def warn_of_worldwide_updates(label: Label, charter: Charter) -> list[str]:
    """Return a warning if the run gives text with this label none of the protection that regions are for."""
    if not travels_worldwide(label, charter):
        return []
    return [
        f"warning: your text is {label}, but this run has one region for the whole world, so peers in any country can "
        "read your single updates. A run from `tapestry found --member` has a region for each country"
    ]
