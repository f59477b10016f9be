"""Finds the text boxes in a drawing, and judges whether the drawing is seen and whether it may cover other text.

Word has two kinds of drawings: DrawingML (`drawing`) and the older VML (`pict`). Without laying out the pages it is
unknown what exactly lies under a drawing, so only its size, its fill and its way of wrapping text are judged.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from peers.documents.colours import BLACK, WHITE, Colour, is_legible_size, is_visible_on
from peers.documents.docx.appearance import MAX_PAGE_PT
from peers.documents.docx.clipping import Room
from peers.documents.docx.elements import Element, integer, is_on, points
from peers.documents.docx.theme import TRANSPARENT, Theme, plain_colour

_EMUS = 12_700
_PIXELS = 4 / 3
"""The units of length in DrawingML and in VML, by how many make a point."""
_MIN_COVERING_OPACITY = 0.9
_VML_SHAPES = frozenset(("v:shape", "v:rect", "v:roundrect", "v:oval", "v:polyline", "v:image", "v:group"))
_READABLE_GRAPHICS = ("/picture", "/wordprocessingShape", "/wordprocessingGroup", "/wordprocessingCanvas", "Drawing")
_COVERING_OUTLINES = frozenset(("rect", "roundRect", "ellipse", "flowChartProcess"))
"""The outlines with which people cover text. Arrows, brackets and the like point at it."""


class TextBox(NamedTuple):
    content: Element
    fill: Colour | None
    automatic_colour: Colour | None = None


@dataclass
class Drawing:
    """The visible parts of a drawing."""

    text_boxes: list[TextBox] = field(default_factory=list[TextBox])
    word_art: list[str] = field(default_factory=list[str])
    opaque_fills: list[Colour] = field(default_factory=list[Colour])
    has_picture: bool = False
    has_object: bool = False
    """Whether it holds a chart, a diagram or the like, whose text is stored elsewhere."""
    width_pt: float | None = None
    height_pt: float | None = None
    clips_text: bool = True
    """False if a text box grows with its text, passes it on to another box, or sets it vertically."""
    is_off_page: bool = False
    left_pt: float = 0.0
    """How far it is at least from the left edge of the page."""
    overlaps_text: bool = False
    """Whether it floats, and the text does not flow around it."""
    is_behind_text: bool = False

    @property
    def room(self) -> Room:
        if not self.clips_text or self.width_pt is None or self.height_pt is None:
            return Room()
        return Room(self.width_pt, self.height_pt)

    @property
    def may_cover_text(self) -> bool:
        is_opaque = bool(self.opaque_fills) or self.has_picture
        return is_opaque and self._shares_place_with_text and not self.is_behind_text

    def covers_paragraph(self, *, has_text: bool) -> bool:
        """Return whether it looks like the black or blank box with which people cover text.

        A light box with text of its own is usually a caption. A black box hides black text from behind as well.
        """
        if not self.opaque_fills or not self._shares_place_with_text:
            return False
        is_black = any(not is_visible_on(BLACK, fill) for fill in self.opaque_fills)
        return is_black or not (has_text or self.is_behind_text)

    @property
    def _shares_place_with_text(self) -> bool:
        is_rule = any(side is not None and not is_legible_size(side) for side in (self.width_pt, self.height_pt))
        return self.overlaps_text and not is_rule and not self.is_off_page


def read_drawing(element: Element, theme: Theme) -> Drawing:
    """Read a loaded `drawing` or `pict` element."""
    drawing = Drawing()
    for child in element.children:
        if child.name in ("wp:anchor", "wp:inline"):
            if not is_on(child.attributes_of("wp:docPr").get("hidden")):
                _read_placement(child, drawing)
                _collect_shapes(child, drawing, theme)
        elif child.name in _VML_SHAPES:
            _read_vml_placement(child, drawing)
            _collect_vml_shapes(child, drawing)
        else:
            _collect_shapes(child, drawing, theme)
    return drawing


def _read_placement(anchor: Element, drawing: Drawing) -> None:
    extent = anchor.attributes_of("wp:extent")
    drawing.width_pt = points(extent.get("cx"), _EMUS)
    drawing.height_pt = points(extent.get("cy"), _EMUS)
    drawing.overlaps_text = anchor.find("wp:wrapNone") is not None
    drawing.is_behind_text = is_on(anchor.attributes.get("behindDoc"))
    if left_offset := anchor.find("wp:positionH", "wp:posOffset"):
        drawing.left_pt = points(left_offset.text, _EMUS) or 0.0
    for axis, size_pt in (("wp:positionH", drawing.width_pt), ("wp:positionV", drawing.height_pt)):
        offset = anchor.find(axis, "wp:posOffset")
        is_from_edge = anchor.attributes_of(axis).get("relativeFrom") == "page"
        if offset is not None and _is_off_page(points(offset.text, _EMUS), size_pt, is_from_edge=is_from_edge):
            drawing.is_off_page = True


def _is_off_page(offset_pt: float | None, size_pt: float | None, *, is_from_edge: bool) -> bool:
    if not offset_pt:
        return False
    page_start_pt = 0 if is_from_edge else -MAX_PAGE_PT
    return offset_pt > MAX_PAGE_PT or offset_pt + (size_pt or 0) < page_start_pt


def _collect_shapes(element: Element, drawing: Drawing, theme: Theme) -> None:
    is_hidden = element.attributes_of("wp:cNvPr").get("hidden")
    if is_on(is_hidden or element.attributes_of("pic:nvPicPr", "pic:cNvPr").get("hidden")):
        return
    if element.name == "wp:wsp":
        _add_shape(element, drawing, theme)
    elif element.name == "txbxContent":
        drawing.text_boxes.append(TextBox(element, None))
    elif element.name == "pic:pic":
        drawing.has_picture = True
    elif element.name == "a:graphicData" and not element.attributes.get("uri", "/picture").endswith(_READABLE_GRAPHICS):
        drawing.has_object = True
    else:
        for child in element.children:
            _collect_shapes(child, drawing, theme)


def _add_shape(shape: Element, drawing: Drawing, theme: Theme) -> None:
    properties = shape.find("wp:spPr")
    fill = theme.fill(properties) if properties else None
    style_fill = shape.find("wp:style", "a:fillRef")
    if shape.find("wp:spPr", "a:blipFill"):
        drawing.has_picture = True
    elif fill is None and style_fill and integer(style_fill.attributes.get("idx")):
        fill = theme.drawing_colour(style_fill)
    outline = shape.attributes_of("wp:spPr", "a:prstGeom").get("prst", "rect")
    if fill and fill.alpha >= _MIN_COVERING_OPACITY and outline in _COVERING_OUTLINES:
        drawing.opaque_fills.append(fill)

    box = shape.find("wp:txbx")
    if box is None:
        return
    style_font = shape.find("wp:style", "a:fontRef")
    automatic_colour = theme.drawing_colour(style_font) if style_font else None
    for content in box.children:
        if content.name.endswith("txbxContent"):
            drawing.text_boxes.append(TextBox(content, fill, automatic_colour))
    is_linked = "id" in box.attributes
    is_vertical = shape.attributes_of("wp:bodyPr").get("vert", "horz") != "horz"
    if is_linked or is_vertical or shape.find("wp:bodyPr", "a:spAutoFit"):
        drawing.clips_text = False


def _read_vml_placement(shape: Element, drawing: Drawing) -> None:
    style = _vml_style(shape)
    drawing.width_pt = points(style.get("width"), _PIXELS)
    drawing.height_pt = points(style.get("height"), _PIXELS)
    is_wrapped = shape.attributes_of("w10:wrap").get("type", "none") != "none"
    drawing.overlaps_text = style.get("position") == "absolute" and not is_wrapped
    drawing.is_behind_text = style.get("z-index", "").startswith("-")
    drawing.left_pt = points(style.get("margin-left") or style.get("left"), _PIXELS) or 0.0
    for side, axis, size_pt in (("left", "horizontal", drawing.width_pt), ("top", "vertical", drawing.height_pt)):
        offset_pt = points(style.get(f"margin-{side}") or style.get(side), _PIXELS)
        if _is_off_page(offset_pt, size_pt, is_from_edge=style.get(f"mso-position-{axis}-relative") == "page"):
            drawing.is_off_page = True


def _collect_vml_shapes(shape: Element, drawing: Drawing) -> None:
    style = _vml_style(shape)
    if style.get("visibility") == "hidden" or style.get("display") == "none":
        return
    fill = _vml_fill(shape)
    word_art = shape.attributes_of("v:textpath").get("string")
    if word_art:
        drawing.word_art.append(word_art)
    elif shape.find("v:imagedata"):
        drawing.has_picture = True
    elif fill.alpha >= _MIN_COVERING_OPACITY and (shape.name != "v:shape" or shape.find("v:textbox")):
        drawing.opaque_fills.append(fill)

    for child in shape.children:
        if child.name in _VML_SHAPES:
            _collect_vml_shapes(child, drawing)
        elif child.name == "v:textbox":
            drawing.text_boxes += [TextBox(content, fill) for content in child.find_all("txbxContent")]
            box_style = _vml_style(child)
            is_vertical = box_style.get("layout-flow", "").startswith("vertical")
            if "mso-next-textbox" in box_style or is_vertical or is_on(box_style.get("mso-fit-shape-to-text")):
                drawing.clips_text = False


def _vml_fill(shape: Element) -> Colour:
    fill = shape.attributes_of("v:fill")
    if shape.name == "v:group" or not is_on(shape.attributes.get("filled", "t")) or not is_on(fill.get("on", "t")):
        return TRANSPARENT
    colour = plain_colour(fill.get("color") or shape.attributes.get("fillcolor")) or WHITE
    # The opacity is a share of 1, or of 65,536 if it ends in "f".
    opacity = fill.get("opacity", "1")
    share = points(opacity.removesuffix("f"), 65_536 if opacity.endswith("f") else 1)
    return colour if share is None else colour._replace(alpha=min(1.0, max(0.0, share)))


def _vml_style(element: Element) -> dict[str, str]:
    declarations = (entry.partition(":") for entry in element.attributes.get("style", "").lower().split(";"))
    return {name.strip(): value.strip() for name, _, value in declarations}
