"""Looks through the elements that only wrap content, such as hyperlinks, content controls and tracked changes."""

from collections.abc import Iterator

from peers.documents.docx import remarks
from peers.documents.docx.appearance import Surroundings
from peers.documents.docx.elements import Element

_WRAPPERS = frozenset(
    ("bdo", "customXml", "dir", "hyperlink", "ins", "moveTo", "sdt", "sdtContent", "smartTag", "w14:conflictIns")
)
"""Tracked deletions (`del`) and the old place of moved text (`moveFrom`) are not listed, so nobody reads them."""


def contents(parent: Element, surroundings: Surroundings) -> Iterator[tuple[Element, Surroundings]]:
    """Yield the children of an element, with the content of each wrapper in its place."""
    # A stack instead of recursion, so that the cost of an element does not depend on how deeply it is wrapped.
    stack = [(parent.stream(), surroundings)]
    while stack:
        children, surroundings = stack[-1]
        child = next(children, None)
        if child is None:
            stack.pop()
        elif child.name in _WRAPPERS:
            stack.append((child.stream(), surroundings))
        elif child.name == "sdtPr":
            if child.load().has_flag("showingPlcHdr"):
                stack[-1] = (children, surroundings.omitting(remarks.PLACEHOLDER))
        else:
            yield child, surroundings
