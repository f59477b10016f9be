"""Computes what an element's properties mean for its text: whether it is seen, and how it is set."""

import dataclasses
from collections.abc import Mapping
from enum import Enum, auto

from peers.documents.colours import BLACK, Colour, is_legible_size, is_placeholder_font
from peers.documents.html import remarks
from peers.documents.html.css import geometry, values
from peers.documents.html.css.declarations import FONT_SIZE_KEYWORDS_PX
from peers.documents.html.css.geometry import Place
from peers.documents.html.css.paint import Paint, compute_paint, has_opaque_background, is_illegibly_blurred
from peers.documents.html.css.properties import Properties
from peers.documents.html.css.values import PT_PER_PX, FontSizes, Value
from peers.documents.html.css.variables import Variables
from peers.documents.notation import is_symbol_font
from peers.documents.remarks import Remark

_FONT_STEP = 1.2
"""The ratio that `smaller` and `larger` stand for."""
_USUAL_X_HEIGHT_EM = 0.5
_MAX_FONT_NAME_TOKENS = 8
_MAX_FONT_NAME_CHARACTERS = 64
_MAX_SCRIPT_DEPTH = 4
_MIN_SCRIPT_SHIFT_EM = 0.2
_MIN_WORD_GAP_PX = 4


class Display(Enum):
    """The kind of box that an element makes."""

    NONE = auto()
    INLINE = auto()
    INLINE_BLOCK = auto()
    BLOCK = auto()
    LIST_ITEM = auto()
    CELL = auto()


@dataclasses.dataclass(frozen=True, eq=False, slots=True)
class Style:
    """The computed style of an element. The defaults are those of the page around the root element."""

    properties: Properties = dataclasses.field(default_factory=lambda: Properties({}, None))
    variables: Variables = dataclasses.field(default_factory=dict[str, str | None])
    paint: Paint = Paint()  # noqa: RUF009 - immutable
    place: Place = Place()  # noqa: RUF009 - immutable
    body_colour: Colour = BLACK
    display: Display = Display.BLOCK

    hides_content: bool = False
    """Whether nothing inside the element can be seen, whatever its own style."""
    hides_own_text: bool = False
    """Whether the text directly inside is hidden. A child may still show its own."""
    remark: Remark | None = None
    """What to count for the text directly inside, if a reader may see it differently."""
    content_remark: Remark | None = None
    """Set if all text inside is left out, although some readers may see it."""
    is_indented_away: bool = False

    scripts: str = ""
    """A "^" for each raised and a "_" for each lowered element that encloses the text."""
    symbol_font: str = ""
    is_apart: bool = False
    """Whether an inline element keeps a distance from its neighbours, even without spaces."""

    def with_colour_of_body(self) -> Style:
        """Return the style from which a table inherits in quirks mode."""
        return dataclasses.replace(self, paint=self.paint._replace(colour=self.body_colour))


def compute_style(declared: Mapping[str, Value], variables: Variables, parent: Style, name: str) -> Style:
    """Return the style of the element `name` from the declarations that have won the cascade."""
    properties = Properties(declared, parent.properties)
    if _is_plain(properties) and _is_plain(parent.properties) and variables is parent.variables and not parent.is_apart:
        return parent  # so that the descendants of nested blocks share their styles too
    properties.fonts = _font_sizes(properties, parent.properties.fonts, name)
    display = _display(properties, parent)
    paint = compute_paint(properties, parent.paint, name)
    place = geometry.compute_place(properties, parent.place)

    # Browsers ignore the size of an inline element or a cell. Its author meant to hide it, and some programs do.
    has_size = display not in (Display.INLINE, Display.CELL) and name != "tr"
    is_shut = properties.keyword("content-visibility") == "hidden"
    # The overflow of the root concerns the window, not the element's own box.
    is_shut |= name not in ("html", "body") and geometry.has_no_room(properties)
    hides_content = display is Display.NONE or paint.opacity == 0 or (is_shut and has_size) or _is_obscured(properties)

    content_remark = parent.content_remark
    is_folded_away = geometry.is_turned_away(properties) or geometry.is_in_closed_row(properties, parent.properties)
    is_folded_away |= geometry.is_closed_flex_item(properties, parent.properties)
    if is_shut or is_folded_away or properties.keyword("mso-hide") in ("all", "screen"):
        content_remark = remarks.PROBABLY_HIDDEN
    elif "line-through" in properties.keywords("text-decoration-line"):
        content_remark = remarks.STRUCK_OUT

    is_indented_away = parent.is_indented_away
    if display is not Display.INLINE:
        is_indented_away = geometry.is_indented_away(properties)
    hides_own_text, remark = _judge_text(properties, paint, place, content_remark, is_indented_away)

    return Style(
        properties=properties,
        variables=variables,
        paint=paint,
        place=place,
        body_colour=paint.colour if name == "body" else parent.body_colour,
        display=display,
        hides_content=hides_content,
        hides_own_text=hides_own_text,
        remark=remark,
        content_remark=content_remark,
        is_indented_away=is_indented_away,
        scripts=_scripts(properties, display, parent, name),
        symbol_font=_symbol_font(properties) if "font-family" in properties.own else parent.symbol_font,
        is_apart=_is_apart(properties, parent),
    )


def _is_plain(properties: Properties) -> bool:
    return properties.own == {"display"} and properties.keywords("display") == {"block"}


def _judge_text(
    properties: Properties, paint: Paint, place: Place, content_remark: Remark | None, is_indented_away: bool
) -> tuple[bool, Remark | None]:
    """Return whether an element's own text is left out, and the remark if that decision may be wrong."""
    font_size_pt = properties.fonts.own_px * _size_adjustment(properties) * place.scale * PT_PER_PX
    is_surely_hidden = (
        properties.keyword("visibility") in ("hidden", "collapse")
        or properties.keyword("-webkit-text-security") not in ("", "none")
        or not is_legible_size(font_size_pt)
        or paint.is_transparent
        or place.is_outside
    )
    if is_surely_hidden:
        return True, None
    if content_remark is not None:
        return True, content_remark
    is_overprinted = (properties.length_px("letter-spacing") or 0.0) <= -properties.fonts.own_px / 2
    is_placeholder = is_placeholder_font(_first_font(properties))
    if place.is_probably_outside or is_indented_away or is_overprinted or is_placeholder:
        return True, remarks.PROBABLY_HIDDEN
    if paint.has_contrast:
        return False, None
    if not paint.is_certain:
        return False, remarks.MAYBE_SAME_COLOUR
    return True, remarks.SAME_COLOUR


def _size_adjustment(properties: Properties) -> float:
    """Return about the factor by which `font-size-adjust` scales letters."""
    aspects = [token.value for token in properties.tokens("font-size-adjust")[:2] if token.type == "number"]
    return aspects[0] / _USUAL_X_HEIGHT_EM if aspects and aspects[0] >= 0 else 1.0


def _font_sizes(properties: Properties, parent: FontSizes, name: str) -> FontSizes:
    if "font-size" not in properties.own:
        return parent
    keyword = properties.keyword("font-size")
    relative_sizes_px = {"smaller": parent.own_px / _FONT_STEP, "larger": parent.own_px * _FONT_STEP}
    size_px = FONT_SIZE_KEYWORDS_PX.get(keyword, relative_sizes_px.get(keyword))
    if size_px is None:
        size_px = values.length_px(properties.tokens("font-size")[0], parent, percent_of=parent.own_px) or 0.0
    return FontSizes(size_px, size_px if name == "html" else parent.root_px)


def _display(properties: Properties, parent: Style) -> Display:
    keywords = properties.keywords("display") or {"inline"}
    if not keywords.isdisjoint(("none", "table-column", "table-column-group", "ruby-text")):
        return Display.NONE
    if "list-item" in keywords:
        return Display.LIST_ITEM
    if "table-cell" in keywords:
        return Display.CELL
    if keywords <= {"inline", "flow", "contents", "ruby", "math"} and keywords != {"flow"}:
        if not _has_items(parent):
            # A floated initial belongs to its word, so it does not count as a block.
            is_floated = properties.keyword("float") not in ("", "none")
            return Display.INLINE_BLOCK if is_floated or geometry.is_out_of_flow(properties) else Display.INLINE
        is_column = any(word.startswith("column") for word in parent.properties.keywords("flex-direction"))
        return Display.BLOCK if is_column else Display.INLINE_BLOCK
    return Display.INLINE_BLOCK if any("inline" in keyword for keyword in keywords) else Display.BLOCK


def _has_items(style: Style) -> bool:
    """Return whether an element lays out its children as a flex box or a grid."""
    return any(keyword.endswith(("flex", "grid")) for keyword in style.properties.keywords("display"))


def _is_apart(properties: Properties, parent: Style) -> bool:
    if _has_items(parent) or geometry.is_out_of_flow(properties) or properties.keyword("float") == "right":
        return True
    if properties.keyword("float") == "left":
        return False
    return any((properties.length_px(name) or 0) >= _MIN_WORD_GAP_PX for name in ("margin-left", "margin-right"))


def _is_obscured(properties: Properties) -> bool:
    for function in properties.functions("filter"):
        amounts = [values.factor(token) for token in values.arguments(function)]
        # These filters give the letters and their background one colour.
        if function.lower_name in ("brightness", "contrast") and amounts == [0] and has_opaque_background(properties):
            return True
        radii = values.arguments(function) if function.lower_name == "blur" else ()
        if radii and is_illegibly_blurred(values.length_px(radii[0], properties.fonts) or 0.0, properties):
            return True
    return geometry.is_clipped_away(properties)


def _scripts(properties: Properties, display: Display, parent: Style, name: str) -> str:
    if display not in (Display.INLINE, Display.INLINE_BLOCK):
        return ""
    mark = _script_mark(properties, display, parent, name)
    # Converters wrap a footnote's mark in a raised link and in a raised <sup>, although it is raised only once.
    if parent.scripts.endswith(mark) and (name != "sup" or "font-size" not in parent.properties.own):
        return parent.scripts
    return (parent.scripts + mark)[:_MAX_SCRIPT_DEPTH]


def _script_mark(properties: Properties, display: Display, parent: Style, name: str) -> str:
    """Return "^" for a raised element, "_" for a lowered one, and otherwise an empty string."""
    alignment = properties.keyword("vertical-align")
    if properties.keyword("font-variant-position") in ("super", "sub"):
        alignment = properties.keyword("font-variant-position")
    # Common style sheets set <sup> on the baseline and shift it by other means.
    if alignment == "super" or name == "sup":
        return "^"
    if alignment == "sub" or name == "sub":
        return "_"

    font_px = properties.fonts.own_px
    is_smaller = font_px < parent.properties.fonts.own_px
    if display is not Display.INLINE:
        return ""
    if alignment in ("top", "text-top") and is_smaller:
        return "^"
    rise_px = properties.length_px("vertical-align", percent_of=font_px) or 0.0
    if properties.keyword("position") == "relative" and is_smaller:
        rise_px += (properties.length_px("bottom") or 0.0) - (properties.length_px("top") or 0.0)
    if abs(rise_px) < _MIN_SCRIPT_SHIFT_EM * font_px or rise_px == 0:
        return ""
    return "^" if rise_px > 0 else "_"


def _symbol_font(properties: Properties) -> str:
    font = _first_font(properties)
    return font if is_symbol_font(font) else ""


def _first_font(properties: Properties) -> str:
    first_family = values.split(properties.tokens("font-family")[:_MAX_FONT_NAME_TOKENS])[0]
    words = [str(token.value) for token in first_family if token.type in ("ident", "string", "number")]
    return " ".join(word[:_MAX_FONT_NAME_CHARACTERS] for word in words)
