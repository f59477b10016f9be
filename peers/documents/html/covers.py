"""Finds the text that lies under an opaque box or a picture.

A cover may come after the text that it hides. A first walk through the page therefore collects the covers, and a page
that has any is walked again. Without a layout, a cover is only known to hide text in three cases: it fills the box in
which it is positioned, that box is part of a line, or the text is positioned at a point within the cover.
"""

from collections import defaultdict
from typing import NamedTuple

from peers.documents.html.css import geometry
from peers.documents.html.css.paint import has_opaque_background, has_picture
from peers.documents.html.css.style import Display, Style

_PAGE = -1
_MAX_COVERS_IN_A_BOX = 64
_MIN_OPACITY = 0.9
_PICTURES = ("img", "canvas", "video", "svg")

Rank = tuple[float, int]
"""A box's `z-index` and its number in the page. A box is painted over those of a lower rank."""


class Layer(NamedTuple):
    """Where an element lies among the boxes that overlap."""

    container: int = _PAGE
    """The number of the box in which the element's children are positioned."""
    is_container_inline: bool = False
    covered_by: Rank | None = None


class _Cover(NamedTuple):
    rank: Rank
    area_px: tuple[float, float, float, float] | None
    """The left, top, right and bottom edges, or None if it covers all of its container."""


class Covers:
    """The covers of one page, by the box in which they are positioned."""

    def __init__(self) -> None:
        self._by_container = defaultdict[int, list[_Cover]](list)

    def __bool__(self) -> bool:
        return bool(self._by_container)

    def add(self, style: Style, number: int, parent: Layer) -> None:
        """Note an opaque box, if it is known what it covers."""
        properties = style.properties
        is_in_box = parent.container != _PAGE and properties.keyword("position") == "absolute"
        is_whole = is_in_box and (geometry.fills_container(properties) or parent.is_container_inline)
        width_px = properties.length_px("width")
        height_px = properties.length_px("height")

        area_px = None
        if not is_whole:
            if width_px is None or height_px is None:
                return
            place = style.place
            area_px = (place.x_px, place.y_px, place.x_px + width_px, place.y_px + height_px)
        covers = self._by_container[parent.container]
        if len(covers) < _MAX_COVERS_IN_A_BOX:
            covers.append(_Cover(_rank(style, number), area_px))

    def layer(self, style: Style, number: int, parent: Layer) -> Layer:
        """Return the layer of an element, given the covers that are known."""
        properties = style.properties
        is_positioned = properties.keyword("position") in ("relative", "absolute", "fixed", "sticky")
        if not is_positioned and not properties.functions("transform") and not properties.tokens("z-index"):
            return parent

        rank = _rank(style, number)
        covering = [parent.covered_by] if parent.covered_by is not None else []
        if geometry.is_out_of_flow(properties) and geometry.has_offset(properties):
            for cover in self._by_container.get(parent.container, ()):
                if cover.area_px is not None and _starts_within(style, cover.area_px):
                    covering.append(cover.rank)
        covering = [cover_rank for cover_rank in covering if cover_rank > rank]
        if not is_positioned:
            return parent._replace(covered_by=max(covering, default=None))

        covering += [cover.rank for cover in self._by_container.get(number, ()) if cover.area_px is None]
        is_inline = style.display is Display.INLINE
        return Layer(number, is_inline, max(covering, default=None))


def is_cover(style: Style, name: str) -> bool:
    """Return whether a box is opaque, lies over the page, and is large enough to hide a word."""
    properties = style.properties
    if not geometry.is_out_of_flow(properties) or _rank(style, 0) < (0, 0):
        return False
    is_picture = name in _PICTURES or has_picture(properties)
    is_painted = properties.keyword("visibility") in ("", "visible") and style.paint.opacity >= _MIN_OPACITY
    # Effects for the mouse pointer keep their box shrunk or moved aside.
    is_in_place = not properties.functions("transform") and not style.place.is_probably_outside
    is_opaque = is_picture or has_opaque_background(properties)
    return is_opaque and is_painted and is_in_place and geometry.is_larger_than_a_word(properties)


def _rank(style: Style, number: int) -> Rank:
    return style.properties.length_px("z-index") or 0.0, number


def _starts_within(style: Style, area_px: tuple[float, float, float, float]) -> bool:
    left_px, top_px, right_px, bottom_px = area_px
    middle_of_line_px = style.place.y_px + style.properties.fonts.own_px / 2
    return left_px <= style.place.x_px < right_px and top_px <= middle_of_line_px < bottom_px
