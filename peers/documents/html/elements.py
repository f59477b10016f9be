"""An element of a parsed page, with what selectors ask about it. It exists only while its part of the page is read."""

import re
from collections.abc import Iterator
from typing import Any

from selectolax.lexbor import LexborNode

_CLASS_NAME = re.compile(r"[^ \t\r\n\f]+")


class Element:
    """An element and its place in the tree."""

    __slots__ = ("_children", "attributes", "classes", "has_quirks", "id", "index", "memo", "name", "node", "parent")

    def __init__(self, node: LexborNode, parent: "Element | None", index: int, has_quirks: bool) -> None:
        self.node = node
        self.parent = parent
        self.index = index
        """The number of elements before this one in its parent."""
        self.has_quirks = has_quirks
        self.name = (node.tag or "").lower()
        self.attributes = {name: value or "" for name, value in node.attributes.items()}
        self.id = self.fold_case(self.attributes.get("id", ""))
        self.classes = frozenset[str](_CLASS_NAME.findall(self.fold_case(self.attributes.get("class", ""))))
        self.memo: dict[object, Any] = {}
        """Results that selectors keep here, so that they search no ancestors or siblings twice."""
        self._children: list[Element] | None = None

    def fold_case(self, name: str) -> str:
        """Return a class or an id as it is compared. Quirks mode ignores its case."""
        return name.lower() if self.has_quirks else name

    @property
    def children(self) -> "list[Element]":
        if self._children is None:
            self._children = list(self.iter_children())
        return self._children

    def iter_children(self) -> "Iterator[Element]":
        """Yield the child elements without keeping them in memory."""
        nodes = (node for node in self.node.iter() if node.is_element_node)
        for index, node in enumerate(nodes):
            yield Element(node, self, index, self.has_quirks)

    def release(self) -> None:
        """Drop the children, whose references to this element would keep it from being freed at once."""
        self._children = None
