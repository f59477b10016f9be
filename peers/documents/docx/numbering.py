"""Computes the automatic numbers of clauses, headings and list items, which a DOCX does not store with its text.

A paragraph names a list (`num`) and a level. Each list takes its levels from a definition (`abstractNum`), and may
override some. Lists with the same definition share their counters, so one continues another unless it restarts them.
"""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from peers.documents.docx.elements import Element, integer
from peers.documents.docx.properties import ParagraphProperties, RunProperties, read_run_properties
from peers.documents.docx.styles import Styles
from peers.documents.docx.theme import Theme
from peers.documents.number_formats import format_number
from peers.documents.remarks import Remark

_LEVELS = range(9)
_MAX_PATTERN_CHARACTERS = 255
"""Word allows no more. The pattern is repeated for every paragraph, so it must be short."""
_PLACEHOLDER = re.compile(r"%([1-9])")
_WORD = re.compile(r"[^\W\d_]{2}")


class Label(NamedTuple):
    """What Word shows in front of a paragraph, with the space after it."""

    text: str
    run: RunProperties


class _Level(NamedTuple):
    pattern: str = ""
    """A text such as "Article %1.%2", where each placeholder stands for the number of a level."""
    number_format: str = "decimal"
    start: int = 0
    restarts_after: int | None = None
    """How many of the top levels restart this one. By default, all levels above it do."""
    uses_digits_only: bool = False
    separator: str = " "
    paragraph_style: str | None = None
    run: RunProperties = RunProperties()


@dataclass
class _Definition:
    levels: dict[int, _Level]
    list_style: str | None
    """If set, the real definition is that of the list which this style names."""
    counters: dict[int, int] = field(default_factory=dict[int, int])


@dataclass
class _List:
    definition_id: int | None
    levels: dict[int, _Level]
    starts: dict[int, int]
    used_levels: set[int] = field(default_factory=set[int])


class Numbering:
    """The lists of a document, with the state of their counters."""

    def __init__(self, elements: Iterable[Element], styles: Styles, theme: Theme, counts: Counter[Remark]) -> None:
        self._styles = styles
        self._theme = theme
        self._counts = counts
        self._definitions: dict[int | None, _Definition] = {}
        self._lists: dict[int | None, _List] = {}
        for element in elements:
            if element.name == "abstractNum":
                self._add_definition(element.load())
            elif element.name == "num":
                self._add_list(element.load())

    def next_label(self, paragraph: ParagraphProperties) -> Label | None:
        """Count a paragraph, and return its label. Bullets have none, because they carry no meaning."""
        numbered_list = self._lists.get(paragraph.list_id) if paragraph.list_id else None
        definition = self._definition_of(numbered_list) if numbered_list else None
        if numbered_list is None or definition is None:
            return None
        levels = definition.levels | numbered_list.levels
        depth = paragraph.list_level
        if depth is None:
            linked = (index for index, level in levels.items() if level.paragraph_style == paragraph.style)
            depth = next(linked, 0) if paragraph.style else 0
        if depth not in levels:
            return None

        _advance(definition.counters, numbered_list, levels, depth)
        level = levels[depth]
        if level.number_format == "bullet" and not _WORD.search(level.pattern):
            return None

        def number_for(placeholder: re.Match[str]) -> str:
            index = int(placeholder[1]) - 1
            if index > depth or index not in levels:
                return ""
            number_format = levels[index].number_format
            if level.uses_digits_only and number_format != "decimalZero":
                number_format = "decimal"
            return format_number(definition.counters[index], number_format, self._counts)

        text = _PLACEHOLDER.sub(number_for, level.pattern)
        return Label(text + level.separator, level.run) if text.strip() else None

    def _definition_of(self, numbered_list: _List) -> _Definition | None:
        definition = self._definitions.get(numbered_list.definition_id)
        if definition is None or definition.list_style is None:
            return definition
        style = self._styles.get("numbering", definition.list_style)
        linked_list = self._lists.get(style.formatting.paragraph.list_id)
        return self._definitions.get(linked_list.definition_id, definition) if linked_list else definition

    def _add_definition(self, element: Element) -> None:
        levels: dict[int, _Level] = {}
        for level in element.find_all("lvl"):
            depth = integer(level.attributes.get("ilvl")) or 0
            if depth in _LEVELS:
                levels[depth] = self._read_level(level)
        definition_id = integer(element.attributes.get("abstractNumId"))
        self._definitions[definition_id] = _Definition(levels, element.value("numStyleLink"))

    def _add_list(self, element: Element) -> None:
        numbered_list = _List(integer(element.value("abstractNumId")), levels={}, starts={})
        for override in element.find_all("lvlOverride"):
            depth = integer(override.attributes.get("ilvl")) or 0
            if depth not in _LEVELS:
                continue
            level = override.find("lvl")
            if level is not None:
                numbered_list.levels[depth] = self._read_level(level)
            start = integer(override.value("startOverride"))
            if start is not None:
                numbered_list.starts[depth] = start
        self._lists[integer(element.attributes.get("numId"))] = numbered_list

    def _read_level(self, element: Element) -> _Level:
        number_format = element.attributes_of("numFmt")
        pattern = (element.value("lvlText") or "")[:_MAX_PATTERN_CHARACTERS]
        # Only East Asian labels may touch their text. Otherwise "1." and "5 days" would become "1.5 days".
        needs_space = element.value("suff") != "nothing" or pattern[-1:].isascii()
        return _Level(
            pattern=pattern,
            number_format=number_format.get("format") or number_format.get("val", "decimal"),
            start=integer(element.value("start")) or 0,
            restarts_after=integer(element.value("lvlRestart")),
            uses_digits_only=element.has_flag("isLgl"),
            separator=" " if needs_space else "",
            paragraph_style=element.value("pStyle"),
            run=read_run_properties(element.find("rPr"), self._theme),
        )


def _advance(counters: dict[int, int], numbered_list: _List, levels: dict[int, _Level], depth: int) -> None:
    """Count one paragraph at this depth, and restart the levels below it."""
    for index, level in levels.items():
        if index > depth:
            if level.restarts_after is None or depth < level.restarts_after:
                counters.pop(index, None)
            continue
        # A list's own start applies when it first uses the level, even if another list has counted there before.
        is_restarted = index == depth and index in numbered_list.starts and index not in numbered_list.used_levels
        if is_restarted or index not in counters:
            counters[index] = numbered_list.starts.get(index, level.start)
            numbered_list.used_levels.add(index)
        elif index == depth:
            counters[index] += 1
