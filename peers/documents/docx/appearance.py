"""Decides whether a reader sees a run of text, from its own properties, its styles and what lies behind it."""

from enum import Enum
from functools import lru_cache
from typing import NamedTuple

from peers.documents.colours import BLACK, WHITE, Colour, is_legible_size, is_placeholder_font, is_visible_on
from peers.documents.docx import remarks
from peers.documents.docx.properties import AUTOMATIC, ParagraphProperties, RunProperties, merged
from peers.documents.docx.styles import Formatting
from peers.documents.remarks import Remark

MAX_PAGE_PT = 1200
"""The long side of A3. The page's real size is stored after its text, so anything beyond this is taken to be off it."""
_MAX_MARGIN_PT = 200
_DEFAULT_SIZE_PT = 10.0
_MIN_SCRIPT_OFFSET = 0.15
"""As a share of the font's size. Converters from PDF shift ordinary words by less."""
_MIN_INDEX_OFFSET = 0.08
_LETTER_WIDTH = 0.5
"""Of an average letter, as a share of the font's size."""
_MIN_ADVANCE_PT = 0.5
"""Letters that are squeezed closer together than this form a blot."""


class Script(Enum):
    NORMAL = "baseline"
    RAISED = "superscript"
    LOWERED = "subscript"
    SLIGHTLY_LOWERED = "slightly lowered"
    """Either a subscript as LibreOffice writes some, or an ordinary word that a converter has shifted."""


class Surroundings(NamedTuple):
    """What a run gets from the page, text box, table and paragraph around it."""

    backgrounds: tuple[Colour, ...] = (WHITE,)
    """The opaque colours that may lie behind the text. There are several if that depends on the program."""
    automatic_colour: Colour | None = None
    """A shape's choice for text without a colour. Elsewhere Word chooses one that stands out."""
    table_style: Formatting = Formatting()
    paragraph_style: RunProperties = RunProperties()
    omission: Remark | None = None
    """If all text here is left out, the remark that says why."""

    def shaded(self, colour: Colour | None) -> Surroundings:
        if colour is None or colour.alpha == 0:
            return self
        return self._replace(backgrounds=tuple(colour.over(background) for background in self.backgrounds))

    def omitting(self, remark: Remark) -> Surroundings:
        return self._replace(omission=self.omission or remark)


class Appearance(NamedTuple):
    """How a run is shown."""

    is_hidden: bool
    """Whether the run is certainly not shown, so that it is left out without a remark."""
    may_be_hidden: bool
    """Whether some program hides the run. Unlike a colour or a size, this affects its drawings too."""
    omission: Remark | None
    """If the run is left out for another reason, the remark that says why."""
    leaves_gap: bool
    """Whether the run takes up room although it cannot be seen, so that it separates words."""
    hides_complex_scripts: bool
    script: Script
    size_pt: float
    ascii_font: str
    other_font: str

    @property
    def is_shown(self) -> bool:
        return not self.is_hidden and self.omission is None


def is_out_of_sight(paragraph: ParagraphProperties) -> bool:
    """Return whether a paragraph is moved off the page, or its lines are cut to a sliver."""
    # Word ignores a height of zero.
    for height_pt in (paragraph.line_height_pt, paragraph.frame_height_pt):
        if height_pt and not is_legible_size(abs(height_pt)):
            return True
    is_indent_on_page = -_MAX_MARGIN_PT < (paragraph.indent_pt or 0) < MAX_PAGE_PT
    return not is_indent_on_page or (paragraph.frame_offset_pt or 0) > MAX_PAGE_PT


def run_appearance(
    direct: RunProperties, character_style: RunProperties, defaults: RunProperties, surroundings: Surroundings
) -> Appearance:
    styles = (surroundings.table_style.run, surroundings.paragraph_style, character_style)
    run = merged(defaults, *styles, direct)
    size_pt = run.size_pt or _DEFAULT_SIZE_PT
    complex_size_pt = run.complex_size_pt or size_pt

    hidden_by_styles = [style.is_hidden for style in styles]
    # Word follows the rule for toggles, LibreOffice writes as if the nearest style decided, and an author who hid
    # text twice did not mean to show it. So text is left out if either rule hides it, with a remark if they differ.
    is_toggled_hidden = _toggled(direct.is_hidden, defaults.is_hidden, hidden_by_styles)
    may_be_hidden = bool(is_toggled_hidden or run.is_hidden or run.is_always_hidden)
    is_struck = _toggled(direct.is_struck, defaults.is_struck, [style.is_struck for style in styles])
    has_contrast = _has_contrast(run, surroundings)
    is_legible = _is_legible(run, min(size_pt, complex_size_pt) if run.is_complex else size_pt)

    omission = surroundings.omission
    if may_be_hidden or not has_contrast or not is_legible:
        omission = omission or remarks.INVISIBLE
    elif is_struck or run.is_struck_twice:
        omission = omission or remarks.STRUCK_OUT

    return Appearance(
        is_hidden=bool(direct.is_deleted or (is_toggled_hidden and run.is_hidden)),
        may_be_hidden=may_be_hidden,
        omission=omission,
        leaves_gap=not has_contrast and is_legible and not may_be_hidden,
        hides_complex_scripts=not is_legible_size(complex_size_pt),
        script=_script(run, size_pt),
        size_pt=size_pt,
        ascii_font=run.ascii_font or "",
        other_font=run.other_font or run.ascii_font or "",
    )


def _toggled(direct: bool | None, default: bool | None, styles: list[bool | None]) -> bool:
    """Return a toggle property (ECMA-376 part 1, 17.7.3): each kind of style that sets it reverses it."""
    if direct is not None:
        return direct
    return bool(default) or styles.count(True) % 2 == 1


def _has_contrast(run: RunProperties, surroundings: Surroundings) -> bool:
    backgrounds = surroundings.shaded(run.shading).shaded(run.highlight).backgrounds
    colour = run.letter_fill or run.colour
    if colour is None or colour == AUTOMATIC:
        colour = surroundings.automatic_colour
    if colour is None:
        # Word turns automatic text white in a dark paragraph or cell, but not under the highlighter. A dark shading of
        # single words is a common way to black them out, and programs differ on it.
        if backgrounds == surroundings.backgrounds and not (run.highlight and run.highlight.alpha):
            return True
        colour = BLACK
    if run.has_relief and colour == WHITE:
        return True
    inks = (colour, run.outline or colour)
    return all(_is_any_visible(inks, background) for background in backgrounds)


@lru_cache(maxsize=256)
def _is_any_visible(inks: tuple[Colour, ...], background: Colour) -> bool:
    return any(is_visible_on(ink, background) for ink in inks)


def _is_legible(run: RunProperties, size_pt: float) -> bool:
    width_pt = size_pt * (run.width_percent or 100) / 100
    # Converters from PDF pull single letters together to imitate kerning, but never by a whole em.
    is_overprinted = (run.letter_spacing_pt or 0) <= -size_pt
    is_squeezed = width_pt * _LETTER_WIDTH < _MIN_ADVANCE_PT or not is_legible_size(run.fitted_width_pt or size_pt)
    is_off_page = abs(run.raised_pt or 0) > MAX_PAGE_PT
    is_drawn_as_bars = is_placeholder_font(run.ascii_font or "") or is_placeholder_font(run.other_font or "")
    return is_legible_size(size_pt) and not (is_overprinted or is_squeezed or is_off_page or is_drawn_as_bars)


def _script(run: RunProperties, size_pt: float) -> Script:
    if run.alignment in (Script.RAISED.value, Script.LOWERED.value):
        return Script(run.alignment)
    raised_pt = run.raised_pt or 0
    if abs(raised_pt) < _MIN_SCRIPT_OFFSET * size_pt:
        return Script.SLIGHTLY_LOWERED if -raised_pt >= _MIN_INDEX_OFFSET * size_pt else Script.NORMAL
    return Script.RAISED if raised_pt > 0 else Script.LOWERED
