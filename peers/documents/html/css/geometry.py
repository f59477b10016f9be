"""Estimates whether a box is moved out of sight, scaled down or clipped away.

Without a layout, only the offsets that styles state are known. They are summed from the root, so the position is a
lower bound: a box in the flow may lie further right and further down.
"""

import math
from typing import NamedTuple

from peers.documents.html.css import values
from peers.documents.html.css.declarations import SIDES
from peers.documents.html.css.properties import Properties
from peers.documents.html.css.values import WINDOW_HEIGHT_PX, WINDOW_WIDTH_PX, Token

_FAR_PX = 2000.0
"""No layout brings a box back from this far beyond the page's left or upper edge."""
_PROBABLY_FAR_PX = 500.0
_FAR_RIGHT_PX = 4000.0
_FAR_FORWARD_PX = 9000.0
"""A page can be scrolled to the right and down, so only a much larger offset is meant to hide."""
_MAX_SLIT_PX = 2.0
"""Nothing can be read through an opening of this size. Text for screen readers sits in one of a single pixel."""
_MAX_SCALE = 1e6


class Place(NamedTuple):
    """Where a box is at least, relative to the page."""

    x_px: float = 0.0
    y_px: float = 0.0
    scale: float = 1.0
    right_edge_px: float = math.inf
    bottom_edge_px: float = math.inf
    """The edges at which an ancestor cuts its content off."""
    is_exact: bool = False
    """Whether the position does not depend on the flow, because it is measured from the page's corner."""
    is_in_positioned_box: bool = False
    is_probably_outside: bool = False
    is_translated: bool = False
    """Whether a transform has moved it. Slide shows move a long row in that way, of which one slide stays in view."""

    @property
    def is_outside(self) -> bool:
        is_far = min(self.x_px, self.y_px) <= -_FAR_PX or self.x_px >= _FAR_FORWARD_PX
        return is_far and not self.is_translated


def is_out_of_flow(properties: Properties) -> bool:
    return properties.keyword("position") in ("absolute", "fixed")


def has_offset(properties: Properties) -> bool:
    return any(properties.length_px(side, percent_of=1.0) is not None for side in SIDES)


def compute_place(properties: Properties, parent: Place) -> Place:
    position = properties.keyword("position")
    is_positioned = position in ("relative", "absolute", "fixed", "sticky")
    is_anchored = position == "fixed" or (position == "absolute" and not parent.is_in_positioned_box)
    if is_anchored and has_offset(properties):
        parent = Place(scale=parent.scale, is_exact=True)
    is_exact = parent.is_exact and is_out_of_flow(properties)

    width_px = size_px(properties, "width")
    height_px = size_px(properties, "height")
    shift_x_px, shift_y_px = _translation_px(properties, width_px, height_px)
    x_px = parent.x_px + _offset_px(properties, "left", "right", WINDOW_WIDTH_PX) + shift_x_px
    y_px = parent.y_px + _offset_px(properties, "top", "bottom", WINDOW_HEIGHT_PX) + shift_y_px

    is_probably_outside = min(x_px, y_px) <= -_PROBABLY_FAR_PX or x_px >= _FAR_RIGHT_PX
    is_probably_outside |= x_px >= parent.right_edge_px or y_px >= parent.bottom_edge_px
    if is_exact:
        # A box without a size is taken to be as large as a short line.
        em_px = properties.fonts.own_px
        is_probably_outside |= x_px < 0 and x_px + (width_px or 8 * em_px) <= 0
        is_probably_outside |= y_px < 0 and y_px + (height_px or 1.5 * em_px) <= 0
        is_probably_outside |= _ends_before_page(properties)
    elif (x_px, y_px) == (parent.x_px, parent.y_px):
        is_probably_outside |= parent.is_probably_outside
    if position == "fixed":
        is_probably_outside |= x_px >= WINDOW_WIDTH_PX or y_px >= WINDOW_HEIGHT_PX
    # Converters place whole pages by their offset, so only a box that is no page counts as pushed down.
    is_probably_outside |= y_px - parent.y_px >= _FAR_FORWARD_PX and height_px is None and _is_round(y_px - parent.y_px)

    right_edge_px = parent.right_edge_px
    bottom_edge_px = parent.bottom_edge_px
    if width_px is not None and _cuts_off(properties, "overflow-x"):
        right_edge_px = x_px + width_px + _padding_px(properties, "left", "right")
    if height_px is not None and _cuts_off(properties, "overflow-y"):
        bottom_edge_px = y_px + height_px + _padding_px(properties, "top", "bottom")

    return Place(
        x_px=x_px,
        y_px=y_px,
        scale=min(_MAX_SCALE, parent.scale * _scale(properties)),
        right_edge_px=right_edge_px,
        bottom_edge_px=bottom_edge_px,
        is_exact=is_exact,
        is_in_positioned_box=parent.is_in_positioned_box or is_positioned,
        is_probably_outside=is_probably_outside,
        is_translated=parent.is_translated or (shift_x_px, shift_y_px) != (0, 0),
    )


def _ends_before_page(properties: Properties) -> bool:
    """Return whether a box that is positioned on the page ends at its left or upper edge."""
    for start, end, window_px in (("left", "right", WINDOW_WIDTH_PX), ("top", "bottom", WINDOW_HEIGHT_PX)):
        from_end_px = properties.length_px(end, window_px) or 0.0
        if properties.length_px(start, window_px) is None and from_end_px >= window_px:
            return True
    return False


def is_turned_away(properties: Properties) -> bool:
    """Return whether a box shows its back and that is blank, as on a card that flips."""
    if properties.keyword("backface-visibility") != "hidden":
        return False
    angles = list(properties.tokens("rotate")[-1:]) if properties.keyword("rotate") in ("x", "y") else []
    for function in properties.functions("transform"):
        if function.lower_name in ("rotatex", "rotatey"):
            angles += values.arguments(function)[:1]
    return math.prod(math.cos(values.angle_radians(angle)) for angle in angles) < 0


def _is_round(offset_px: float) -> bool:
    """Return whether an offset is one such as 9999 or 10000, which a person chose for being large."""
    return offset_px % 1000 in (0, 999)


def _offset_px(properties: Properties, start: str, end: str, window_px: float) -> float:
    """Return how far margins and positioning move a box along one axis."""
    position = properties.keyword("position")
    # A percentage refers to a box of unknown size, and layouts with columns move boxes by up to all of it.
    offset_px = 0.0
    for name in (f"margin-{start}", f"padding-{start}"):
        offset_px += properties.length_px(name) or _beyond_whole_px(properties, name, window_px)

    if position not in ("relative", "absolute", "fixed"):
        return offset_px
    if position == "relative":
        start_px = properties.length_px(start) or _beyond_whole_px(properties, start, window_px)
        end_px = properties.length_px(end) or _beyond_whole_px(properties, end, window_px)
        return offset_px + (start_px or -end_px)

    from_start_px = properties.length_px(start, window_px)
    from_end_px = properties.length_px(end, window_px)
    if from_start_px is not None:
        is_unknown_share = position == "absolute" and from_start_px > 0 and properties.length_px(start) is None
        if is_unknown_share:  # such as 50 %, from which a negative margin then centres the box
            return max(0.0, offset_px) + _beyond_whole_px(properties, start, window_px)
        return offset_px + from_start_px
    if from_end_px is not None and from_end_px < 0 and (position == "fixed" or from_end_px <= -_PROBABLY_FAR_PX):
        return offset_px + (window_px - from_end_px if position == "fixed" else -from_end_px)
    if from_end_px is not None and from_end_px > window_px:
        return offset_px + window_px - from_end_px
    return offset_px


def _beyond_whole_px(properties: Properties, name: str, window_px: float) -> float:
    """Return a length in per cent if it is well above 100 %, and otherwise zero."""
    length_px = properties.length_px(name, window_px) or 0.0
    return length_px if abs(length_px) >= 1.5 * window_px else 0.0


def _translation_px(properties: Properties, width_px: float | None, height_px: float | None) -> tuple[float, float]:
    shifts: list[tuple[int, Token]] = list(enumerate(properties.tokens("translate")[:2]))
    for function in properties.functions("transform"):
        arguments = values.arguments(function)
        if function.lower_name in ("translate", "translate3d", "translatex"):
            shifts += enumerate(arguments[:2])
        elif function.lower_name == "translatey":
            shifts += enumerate(arguments[:1], start=1)
        elif function.lower_name == "matrix":
            shifts += enumerate(arguments[4:6])

    # Percentages refer to the box itself.
    em_px = properties.fonts.own_px
    own_size_px = (width_px or 8 * em_px, height_px or 1.5 * em_px)
    total_px = [0.0, 0.0]
    for axis, token in shifts:
        is_centring = token.type == "percentage" and abs(token.value) < 100
        if not is_centring:
            total_px[axis] += values.length_px(token, properties.fonts, own_size_px[axis]) or 0.0
    return total_px[0], total_px[1]


def _scale(properties: Properties) -> float:
    """Return the factor by which text shrinks in the direction in which it shrinks most."""
    scale = abs(properties.length_px("zoom", percent_of=1.0) or 1.0)  # browsers take a zoom of 0 for 1
    scale *= min(_factors(properties.tokens("scale")[:2]), default=1.0)
    if properties.keyword("rotate") in ("x", "y"):
        scale *= abs(math.cos(values.angle_radians(properties.tokens("rotate")[-1])))

    for function in properties.functions("transform"):
        arguments = values.arguments(function)
        factors = _factors(arguments)
        if function.lower_name in ("scale", "scale3d"):
            scale *= min(factors[:2], default=1.0)
        elif function.lower_name in ("scalex", "scaley"):
            scale *= min((*factors[:1], 1.0))
        elif function.lower_name in ("rotatex", "rotatey", "skew", "skewx", "skewy") and arguments:
            scale *= abs(math.cos(values.angle_radians(arguments[0])))
        elif function.lower_name == "matrix" and len(factors) == 6:
            scale *= min(math.hypot(*factors[:2]), math.hypot(*factors[2:4]))
        elif function.lower_name == "matrix3d" and len(factors) == 16:
            scale *= min(math.hypot(*factors[:2]), math.hypot(*factors[4:6]))
        scale = min(_MAX_SCALE, scale)
    return scale


def _factors(tokens: tuple[Token, ...]) -> list[float]:
    return [abs(factor) for token in tokens if (factor := values.factor(token)) is not None]


def size_px(properties: Properties, dimension: str) -> float | None:
    """Return the largest possible "width" or "height" of a box, or None if its content or its parent decides."""
    limits = [properties.length_px(dimension), properties.length_px(f"max-{dimension}")]
    known_limits = [limit for limit in limits if limit is not None]
    if not known_limits:
        return None
    return max(min(known_limits), properties.length_px(f"min-{dimension}", WINDOW_WIDTH_PX) or 0.0)


def _padding_px(properties: Properties, *sides: str) -> float:
    return sum(properties.length_px(f"padding-{side}", WINDOW_WIDTH_PX) or 0.0 for side in sides)


def _cuts_off(properties: Properties, overflow: str) -> bool:
    """Return whether content beyond the box along one axis cannot be reached, not even by scrolling."""
    is_contained = not properties.keywords("contain").isdisjoint(("paint", "strict", "content"))
    return is_contained or properties.keyword(overflow) in ("hidden", "clip")


def is_in_closed_row(properties: Properties, parent: Properties) -> bool:
    """Return whether a box is cut off in a grid's row without height, as the closed panels of an accordion are."""
    rows = parent.tokens("grid-template-rows")
    is_grid = not parent.keywords("display").isdisjoint(("grid", "inline-grid"))
    if not is_grid or len(rows) != 1 or rows[0].type not in ("dimension", "number") or rows[0].value != 0:
        return False
    may_shrink = properties.length_px("min-height") == 0
    return _cuts_off(properties, "overflow-y") or (may_shrink and _cuts_off(parent, "overflow-y"))


def is_closed_flex_item(properties: Properties, parent: Properties) -> bool:
    """Return whether a box in a flex box starts without size, may not grow, and cuts off its content."""
    if parent.keywords("display").isdisjoint(("flex", "inline-flex")) or is_out_of_flow(properties):
        return False
    is_column = any(word.startswith("column") for word in parent.keywords("flex-direction"))
    dimension, overflow = ("height", "overflow-y") if is_column else ("width", "overflow-x")
    # A percentage of a column's height is usually undefined, and then the content decides.
    basis_px = properties.length_px("flex-basis", None if is_column else WINDOW_WIDTH_PX)
    may_grow = properties.length_px("flex-grow") or properties.length_px(f"min-{dimension}", WINDOW_WIDTH_PX)
    return basis_px is not None and basis_px <= _MAX_SLIT_PX and not may_grow and _cuts_off(properties, overflow)


def has_no_room(properties: Properties) -> bool:
    """Return whether a box has next to no width or height, and keeps its content inside."""
    overflows = {properties.keyword("overflow-x"), properties.keyword("overflow-y")}
    # All values but `clip` also take hold of the other axis.
    holds_both_axes = not overflows <= {"", "visible", "clip"}
    for dimension, overflow, end in (("width", "overflow-x", "right"), ("height", "overflow-y", "bottom")):
        size = size_px(properties, dimension)
        if size is None and dimension == "height" and properties.length_px("line-height") == 0:
            size = 0.0 if "line-height" in properties.own else None
        if size is None or not (holds_both_axes or _cuts_off(properties, overflow)):
            continue
        # Content begins after the first padding, and may flow into the second.
        if size + _padding_px(properties, end) <= _MAX_SLIT_PX:
            return True
    return False


def is_indented_away(properties: Properties) -> bool:
    """Return whether `text-indent` moves the first line, and usually the only one, out of its box."""
    indent_px = properties.length_px("text-indent", WINDOW_WIDTH_PX) or 0.0
    padding_px = sum(properties.length_px(name) or 0.0 for name in ("padding-left", "margin-left"))
    if indent_px + padding_px <= -_PROBABLY_FAR_PX or indent_px >= _FAR_RIGHT_PX:
        return True
    width_px = size_px(properties, "width") or WINDOW_WIDTH_PX
    return indent_px >= width_px and _cuts_off(properties, "overflow-x")


def is_clipped_away(properties: Properties) -> bool:
    """Return whether `clip` or `clip-path` leaves nothing of a box."""
    shapes = properties.functions("clip-path")
    if is_out_of_flow(properties):
        shapes += properties.functions("clip")
    return any(_is_empty_shape(shape, properties) for shape in shapes)


def _is_empty_shape(shape: Token, properties: Properties) -> bool:
    width_px = size_px(properties, "width") or WINDOW_WIDTH_PX
    height_px = size_px(properties, "height") or WINDOW_HEIGHT_PX
    arguments = values.arguments(shape)
    keywords = [values.keyword(token) for token in arguments]
    end = next((position for position, word in enumerate(keywords) if word in ("at", "round")), len(arguments))
    arguments = tuple(token for token in arguments[:end] if values.keyword(token) not in ("nonzero", "evenodd"))

    def lengths_px(tokens: tuple[Token, ...], first_px: float, second_px: float) -> list[float]:
        """Return lengths whose percentages refer to two sizes in turn. Keywords are not a number."""
        wholes_px = (first_px, second_px)
        lengths = [values.length_px(token, properties.fonts, wholes_px[n % 2]) for n, token in enumerate(tokens)]
        return [math.nan if length is None else length for length in lengths]

    match shape.lower_name:
        case "rect" if len(arguments) == 4:
            top, right, bottom, left = lengths_px(arguments, height_px, width_px)
            return bottom - top <= _MAX_SLIT_PX or right - left <= _MAX_SLIT_PX
        case "inset" if 1 <= len(arguments) <= 4:
            while len(arguments) < 4:
                arguments += (arguments[max(0, len(arguments) - 2)],)
            top, right, bottom, left = lengths_px(arguments, height_px, width_px)
            return top + bottom >= height_px or left + right >= width_px
        case "circle" | "ellipse":
            return any(radius <= _MAX_SLIT_PX / 2 for radius in lengths_px(arguments, width_px, height_px))
        case "xywh":
            return any(size <= _MAX_SLIT_PX for size in lengths_px(arguments, width_px, height_px)[2:])
        case "polygon":
            coordinates = lengths_px(arguments, width_px, height_px)
            corners = list(zip(coordinates[::2], coordinates[1::2], strict=False))
            return len(set(corners)) < 3 or len(set(coordinates[::2])) == 1 or len(set(coordinates[1::2])) == 1
        case _:
            return False


def fills_container(properties: Properties) -> bool:
    """Return whether a positioned box is about as large as the box in which it is positioned, and lies on it."""
    for dimension, start, end in (("width", "left", "right"), ("height", "top", "bottom")):
        insets_px = [properties.length_px(side, WINDOW_WIDTH_PX) for side in (start, end)]
        if any(inset_px is not None and inset_px > _MAX_SLIT_PX for inset_px in insets_px):
            return False
        is_stretched = None not in insets_px and properties.length_px(dimension, WINDOW_WIDTH_PX) is None
        has_whole_size = properties.length_px(dimension) is None and (properties.length_px(dimension, 1.0) or 0) >= 0.9
        if not is_stretched and not has_whole_size:
            return False
    return True


def is_larger_than_a_word(properties: Properties) -> bool:
    for dimension, start, end, minimum_px in (("width", "left", "right", 20), ("height", "top", "bottom", 8)):
        size = properties.length_px(dimension, WINDOW_HEIGHT_PX)
        is_stretched = size is None and all(properties.length_px(side, 1.0) is not None for side in (start, end))
        if not is_stretched and (size or 0) < minimum_px:
            return False
    return True
