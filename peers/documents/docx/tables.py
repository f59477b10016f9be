"""Walks through the rows and cells of a table, and works out the style and the background of each cell."""

from collections.abc import Iterator
from itertools import chain
from math import inf
from typing import NamedTuple

from peers.documents.colours import Colour, is_legible_size
from peers.documents.docx import remarks
from peers.documents.docx.appearance import MAX_PAGE_PT, Surroundings
from peers.documents.docx.clipping import Room
from peers.documents.docx.containers import contents
from peers.documents.docx.elements import Element, is_on, points
from peers.documents.docx.properties import TWIPS, read_shading
from peers.documents.docx.styles import TABLE_REGIONS, Formatting, Styles
from peers.documents.docx.theme import Theme

Contents = Iterator[tuple[Element, Surroundings]]

_LOOK_BITS = {
    "firstRow": 0x20,
    "lastRow": 0x40,
    "firstColumn": 0x80,
    "lastColumn": 0x100,
    "noHBand": 0x200,
    "noVBand": 0x400,
}
_DEFAULT_LOOK = 0x4A0
_CORNERS = {
    "nwCell": {"firstRow", "firstCol"},
    "neCell": {"firstRow", "lastCol"},
    "swCell": {"lastRow", "firstCol"},
    "seCell": {"lastRow", "lastCol"},
}


class Cell(NamedTuple):
    contents: Contents
    room: Room


class _Axis(NamedTuple):
    """The regions that a table style has along the rows, or along the columns. Those that are off have no name."""

    first: str
    last: str
    bands: tuple[str, str]
    band_size: int

    def regions(self, index: int, *, is_last: bool) -> set[str]:
        ends = {self.first if index == 0 else "", self.last if is_last else ""} - {""}
        band = (index - bool(self.first)) // self.band_size
        return ends or {self.bands[band % 2]}


class Table:
    """A table that is being read."""

    def __init__(self, element: Element, surroundings: Surroundings, styles: Styles, theme: Theme) -> None:
        self._theme = theme
        properties, self._contents = _split_properties(contents(element, surroundings), "tblPr")
        table = properties.get("tblPr")
        self._style = styles.get("table", table.value("tblStyle") if table else None)
        self._shading = read_shading(table, theme)
        self._is_off_page = table is not None and _is_off_page(table)
        self._formats: dict[frozenset[str], Formatting] = {}
        look = _read_look(table)
        self._rows = _Axis(
            first="firstRow" if "firstRow" in look else "",
            last="lastRow" if "lastRow" in look and self._style.regions else "",
            bands=("", "") if "noHBand" in look else ("band1Horz", "band2Horz"),
            band_size=self._style.rows_per_band or 1,
        )
        self._columns = _Axis(
            first="firstCol" if "firstColumn" in look else "",
            last="lastCol" if "lastColumn" in look and self._style.regions else "",
            bands=("", "") if "noVBand" in look else ("band1Vert", "band2Vert"),
            band_size=self._style.columns_per_band or 1,
        )

    def rows(self) -> Iterator[Iterator[Cell]]:
        """Yield the cells of each row that is not deleted. Each cell must be read before the next is asked for."""
        for row, surroundings, regions in _along(self._rows, self._contents, "tr"):
            properties, cells = _split_properties(contents(row, surroundings), "tblPrEx", "trPr")
            row_properties = properties.get("trPr")
            if row_properties and row_properties.find("del"):
                continue
            height_pt = _fixed_height_pt(row_properties)
            is_marked_hidden = row_properties is not None and row_properties.has_flag("hidden")
            if is_marked_hidden or self._is_off_page or not is_legible_size(height_pt):
                cells = ((cell, around.omitting(remarks.INVISIBLE)) for cell, around in cells)
            shading = read_shading(properties.get("tblPrEx"), self._theme) or self._shading
            yield self._cells(cells, regions, shading, height_pt)

    def _cells(
        self, cells: Contents, row_regions: set[str], row_shading: Colour | None, height_pt: float
    ) -> Iterator[Cell]:
        for cell, surroundings, column_regions in _along(self._columns, cells, "tc"):
            properties, blocks = _split_properties(contents(cell, surroundings), "tcPr")
            cell_properties = properties.get("tcPr")
            if cell_properties and cell_properties.find("cellDel"):
                continue
            formatting = self._formatting(row_regions | column_regions)
            shading = read_shading(cell_properties, self._theme) or formatting.cell_shading
            inside = surroundings.shaded(row_shading).shaded(shading)._replace(table_style=formatting)
            if cell_properties and _is_merged_away(cell_properties):
                inside = inside.omitting(remarks.INVISIBLE)
            yield Cell(_placed(blocks, inside), _room(cell_properties, height_pt))

    def _formatting(self, regions: set[str]) -> Formatting:
        corners = {corner for corner, edges in _CORNERS.items() if edges <= regions}
        key = frozenset({"wholeTable", *regions, *corners})
        if key not in self._formats:
            formatting = self._style.formatting
            for region in TABLE_REGIONS:
                if region in key and region in self._style.regions:
                    formatting = formatting.overridden_by(self._style.regions[region])
            self._formats[key] = formatting
        return self._formats[key]


def _split_properties(children: Contents, *names: str) -> tuple[dict[str, Element], Contents]:
    """Load the properties with which a table, row or cell begins. Return them, and the content after them."""
    properties: dict[str, Element] = {}
    for child, surroundings in children:
        if child.name in names:
            properties[child.name] = child.load()
        elif child.name in ("tr", "tc", "p", "tbl", "altChunk"):
            return properties, chain([(child, surroundings)], children)
    return properties, children


def _along(axis: _Axis, children: Contents, name: str) -> Iterator[tuple[Element, Surroundings, set[str]]]:
    """Yield the rows of a table or the cells of a row, each with the regions of the style that it lies in."""
    members = enumerate(entry for entry in children if entry[0].name == name)
    if not axis.last:
        for index, (element, surroundings) in members:
            yield element, surroundings, axis.regions(index, is_last=False)
        return
    # To know whether a member is the last, it must be held in memory while the next is looked for.
    current = next(members, None)
    while current is not None:
        index, (element, surroundings) = current
        element.load()
        current = next(members, None)
        yield element, surroundings, axis.regions(index, is_last=current is None)


def _placed(blocks: Contents, cell: Surroundings) -> Contents:
    for block, surroundings in blocks:
        yield block, cell.omitting(surroundings.omission) if surroundings.omission else cell


def _read_look(table_properties: Element | None) -> set[str]:
    """Return the options of a table, which switch regions of its style on or off. Older files have them as bits."""
    look = table_properties.attributes_of("tblLook") if table_properties else {}
    if not _LOOK_BITS.keys().isdisjoint(look):
        return {option for option in _LOOK_BITS if is_on(look.get(option))}
    try:
        bits = int(look.get("val", ""), 16)
    except ValueError:
        bits = _DEFAULT_LOOK
    return {option for option, bit in _LOOK_BITS.items() if bits & bit}


def _is_off_page(table_properties: Element) -> bool:
    position = table_properties.attributes_of("tblpPr")
    offsets = (table_properties.attributes_of("tblInd").get("w"), position.get("tblpX"), position.get("tblpY"))
    return any(abs(points(offset, TWIPS) or 0) > MAX_PAGE_PT for offset in offsets)


def _fixed_height_pt(row_properties: Element | None) -> float:
    """Return the height at which a row is cut off, which is infinite if it grows with its text."""
    height = row_properties.attributes_of("trHeight") if row_properties else {}
    if height.get("hRule") != "exact":
        return inf
    return points(height.get("val"), TWIPS) or inf


def _room(cell_properties: Element | None, row_height_pt: float) -> Room:
    if cell_properties is None:
        return Room(height_pt=row_height_pt)
    is_vertical = cell_properties.value("textDirection") not in (None, "lrTb", "tb")
    if is_vertical or cell_properties.find("vMerge"):
        return Room()
    width = cell_properties.attributes_of("tcW")
    width_pt = points(width.get("w"), TWIPS) if width.get("type", "dxa") == "dxa" else None
    return Room(width_pt or inf, row_height_pt)


def _is_merged_away(cell_properties: Element) -> bool:
    """Return whether a cell continues its neighbour, in which case Word shows only the neighbour's text."""
    merges = cell_properties.find_all("vMerge") + cell_properties.find_all("hMerge")
    return any(merge.attributes.get("val") != "restart" for merge in merges)
