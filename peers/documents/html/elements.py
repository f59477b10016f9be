"""An element of a parsed page. It exists only while its part of the page is read."""

from collections.abc import Iterator

from selectolax.lexbor import LexborNode


class Element:
    """An element and its place in the tree."""

    __slots__ = ("attributes", "holds_data", "name", "node", "parent")

    def __init__(self, node: LexborNode, parent: Element | None) -> None:
        self.node = node
        self.parent = parent
        self.name = (node.tag or "").lower()
        self.attributes = {name: value or "" for name, value in node.attributes.items()}
        self.holds_data: bool | None = None
        """Whether a table holds data rather than serving the layout, once that has been decided."""

    def iter_children(self) -> Iterator[Element]:
        return (Element(node, self) for node in self.node.iter() if node.is_element_node)
