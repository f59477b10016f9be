"""Reads the styles of a DOCX, each with all that it inherits from the styles on which it is based."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from peers.documents.colours import Colour
from peers.documents.docx.elements import Element, integer, is_on
from peers.documents.docx.properties import (
    ParagraphProperties,
    RunProperties,
    merged,
    read_paragraph_properties,
    read_run_properties,
    read_shading,
)
from peers.documents.docx.theme import Theme

TABLE_REGIONS = (
    *("wholeTable", "band1Vert", "band2Vert", "band1Horz", "band2Horz"),
    *("firstCol", "lastCol", "firstRow", "lastRow", "nwCell", "neCell", "swCell", "seCell"),
)
"""The parts of a table that its style can format differently. Later ones override earlier ones."""


class Formatting(NamedTuple):
    """What a style, or one region of a table style, applies to its text."""

    run: RunProperties = RunProperties()
    paragraph: ParagraphProperties = ParagraphProperties()
    cell_shading: Colour | None = None

    def overridden_by(self, other: Formatting) -> Formatting:
        return Formatting(
            merged(self.run, other.run),
            merged(self.paragraph, other.paragraph),
            other.cell_shading or self.cell_shading,
        )


class Style(NamedTuple):
    formatting: Formatting
    regions: Mapping[str, Formatting]
    rows_per_band: int | None = None
    columns_per_band: int | None = None

    def overridden_by(self, other: Style) -> Style:
        regions = dict(self.regions)
        for name, formatting in other.regions.items():
            regions[name] = regions.get(name, Formatting()).overridden_by(formatting)
        return Style(
            self.formatting.overridden_by(other.formatting),
            regions,
            other.rows_per_band or self.rows_per_band,
            other.columns_per_band or self.columns_per_band,
        )


_NO_STYLE = Style(Formatting(), {})


class Styles:
    """The styles of a document by their id, and its default formatting."""

    def __init__(self, elements: Iterable[Element], theme: Theme) -> None:
        self.defaults = Formatting()
        self._theme = theme
        self._declared: dict[str, Style] = {}
        self._parents: dict[str, str | None] = {}
        self._default_ids: dict[str, str] = {}
        self._resolved: dict[str, Style] = {}
        for element in elements:
            if element.name == "style":
                self._add(element.load())
            elif element.name == "docDefaults":
                element.load()
                self.defaults = Formatting(
                    read_run_properties(element.find("rPrDefault", "rPr"), theme),
                    read_paragraph_properties(element.find("pPrDefault", "pPr"), theme),
                )

    def get(self, kind: str, style_id: str | None) -> Style:
        """Return a style. If there is none with this id, return the default of a kind such as "paragraph"."""
        if style_id not in self._declared:
            style_id = self._default_ids.get(kind)
        if style_id is None:
            return _NO_STYLE
        return self._resolved.get(style_id) or self._resolve(style_id)

    def _resolve(self, style_id: str) -> Style:
        # The chain is a dictionary, so that a circle of styles is noticed at once.
        chain: dict[str, Style] = {}
        ancestor: str | None = style_id
        while ancestor in self._declared and ancestor not in self._resolved and ancestor not in chain:
            chain[ancestor] = self._declared[ancestor]
            ancestor = self._parents[ancestor]
        style = self._resolved.get(ancestor or "", _NO_STYLE)
        for link_id, declared in reversed(chain.items()):
            style = style.overridden_by(declared)
            self._resolved[link_id] = style
        return style

    def _add(self, element: Element) -> None:
        style_id = element.attributes.get("styleId", "")
        regions = {
            region.attributes["type"]: self._read_formatting(region)
            for region in element.find_all("tblStylePr")
            if region.attributes.get("type") in TABLE_REGIONS
        }
        self._declared[style_id] = Style(
            self._read_formatting(element),
            regions,
            integer(element.value("tblPr", "tblStyleRowBandSize")),
            integer(element.value("tblPr", "tblStyleColBandSize")),
        )
        self._parents[style_id] = element.value("basedOn")
        if is_on(element.attributes.get("default")):
            self._default_ids[element.attributes.get("type", "paragraph")] = style_id

    def _read_formatting(self, element: Element) -> Formatting:
        return Formatting(
            read_run_properties(element.find("rPr"), self._theme),
            read_paragraph_properties(element.find("pPr"), self._theme),
            read_shading(element.find("tcPr"), self._theme) or read_shading(element.find("tblPr"), self._theme),
        )
