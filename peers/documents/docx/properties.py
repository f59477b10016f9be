"""Reads those properties of runs and paragraphs that decide whether text is seen, and what it means.

A property that is None is not set, so it is inherited from a style.
"""

from typing import NamedTuple

from peers.documents.colours import Colour
from peers.documents.docx.elements import Element, integer, is_on, points
from peers.documents.docx.theme import TRANSPARENT, Theme, plain_colour

HALF_POINTS = 2
TWIPS = 20
"""Word's usual units of length, by how many make a point."""
AUTOMATIC = Colour(-1.0, -1.0, -1.0)
"""Stands for the colour "auto", which overrides an inherited colour and lets Word choose black or white."""
_MAX_FONT_NAME_CHARACTERS = 64


class RunProperties(NamedTuple):
    style: str | None = None
    is_hidden: bool | None = None
    is_always_hidden: bool | None = None
    """Meant for the marks of paragraphs. Programs may ignore it on other text."""
    is_deleted: bool | None = None
    is_struck: bool | None = None
    is_struck_twice: bool | None = None
    colour: Colour | None = None
    letter_fill: Colour | None = None
    """An effect of Word 2010 that replaces the colour, and may be translucent."""
    outline: Colour | None = None
    has_relief: bool | None = None
    """Whether the letters have a shadow or an edge, which shows them on their own colour."""
    highlight: Colour | None = None
    shading: Colour | None = None
    size_pt: float | None = None
    complex_size_pt: float | None = None
    """The size of scripts such as Arabic, Hebrew and Thai."""
    is_complex: bool | None = None
    width_percent: int | None = None
    fitted_width_pt: float | None = None
    """The width into which the whole run is squeezed."""
    letter_spacing_pt: float | None = None
    alignment: str | None = None
    """One of "baseline", "superscript" and "subscript"."""
    raised_pt: float | None = None
    ascii_font: str | None = None
    other_font: str | None = None


class ParagraphProperties(NamedTuple):
    style: str | None = None
    list_id: int | None = None
    list_level: int | None = None
    shading: Colour | None = None
    line_height_pt: float | None = None
    """The height at which lines are cut off. It is infinite if they grow with their text."""
    indent_pt: float | None = None
    frame_offset_pt: float | None = None
    frame_height_pt: float | None = None
    """The height at which the paragraph's frame is cut off, if it is."""
    is_drop_cap: bool | None = None


def merged[Properties: (RunProperties, ParagraphProperties)](base: Properties, *overrides: Properties) -> Properties:
    """Return the properties that result when each set overrides those before it."""
    values = list(base)
    for override in overrides:
        for index, value in enumerate(override):
            if value is not None:
                values[index] = value
    return base._make(values)


def read_run_properties(element: Element | None, theme: Theme) -> RunProperties:
    """Read a loaded `rPr` element. The earlier formatting that a tracked change keeps inside it is ignored."""
    if element is None or not element.children:
        return RunProperties()
    found = {child.name: child for child in element.children}
    values = {name: child.attributes.get("val", "1") for name, child in found.items()}

    def flag(*names: str) -> bool | None:
        flags = [is_on(values[name]) for name in names if name in values]
        return any(flags) if flags else None

    fonts = found["rFonts"].attributes if "rFonts" in found else {}
    return RunProperties(
        style=values.get("rStyle"),
        is_hidden=flag("vanish"),
        is_always_hidden=flag("specVanish"),
        is_deleted=flag("del", "moveFrom"),
        is_struck=flag("strike"),
        is_struck_twice=flag("dstrike"),
        colour=(theme.text_colour(found["color"].attributes, "val") or AUTOMATIC) if "color" in found else None,
        letter_fill=theme.fill(found["w14:textFill"]) if "w14:textFill" in found else None,
        outline=theme.fill(found["w14:textOutline"]) if "w14:textOutline" in found else None,
        has_relief=flag("emboss", "imprint", "shadow"),
        highlight=(plain_colour(values["highlight"]) or TRANSPARENT) if "highlight" in found else None,
        shading=theme.shading(found["shd"].attributes) if "shd" in found else None,
        size_pt=points(values.get("sz"), HALF_POINTS),
        complex_size_pt=points(values.get("szCs"), HALF_POINTS),
        is_complex=flag("rtl", "cs"),
        width_percent=integer(values.get("w")),
        fitted_width_pt=points(values.get("fitText"), TWIPS),
        letter_spacing_pt=points(values.get("spacing"), TWIPS),
        alignment=values.get("vertAlign"),
        raised_pt=points(values.get("position"), HALF_POINTS),
        # A font of the theme overrides a named one, and is never a symbol font.
        ascii_font=_font_name(fonts.get("asciiTheme") or fonts.get("ascii")),
        other_font=_font_name(fonts.get("hAnsiTheme") or fonts.get("hAnsi")),
    )


def read_paragraph_properties(element: Element | None, theme: Theme) -> ParagraphProperties:
    """Read a loaded `pPr` element."""
    if element is None:
        return ParagraphProperties()
    spacing = element.attributes_of("spacing")
    line_height_pt = points(spacing.get("line"), TWIPS)
    if line_height_pt is not None and spacing.get("lineRule") != "exact":
        line_height_pt = float("inf")
    indent = element.attributes_of("ind")
    frame = element.attributes_of("framePr")
    frame_offsets_pt = [abs(points(frame.get(axis), TWIPS) or 0) for axis in ("x", "y")]
    return ParagraphProperties(
        style=element.value("pStyle"),
        list_id=integer(element.value("numPr", "numId")),
        list_level=integer(element.value("numPr", "ilvl")),
        shading=read_shading(element, theme),
        line_height_pt=line_height_pt,
        indent_pt=points(indent.get("left") or indent.get("start"), TWIPS),
        frame_offset_pt=max(frame_offsets_pt) if frame else None,
        frame_height_pt=points(frame.get("h"), TWIPS) if frame.get("hRule") == "exact" else None,
        is_drop_cap=frame.get("dropCap") in ("drop", "margin") if frame else None,
    )


def read_shading(properties: Element | None, theme: Theme) -> Colour | None:
    """Return the shading among the loaded properties of a paragraph, a table or a cell."""
    shading = properties.find("shd") if properties else None
    return theme.shading(shading.attributes) if shading else None


def _font_name(name: str | None) -> str | None:
    """Return the first font of a list. LibreOffice adds substitutes after a semicolon."""
    return name[:_MAX_FONT_NAME_CHARACTERS].partition(";")[0] if name else None
