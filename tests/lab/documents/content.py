"""Draws a document from a language's words, independently of any format, and says what its reader sees."""

import random
from dataclasses import dataclass
from typing import Literal

from tests.lab.documents.languages import READINGS, Language

SOFT_HYPHEN = "\N{SOFT HYPHEN}"
_LATIN_NAMES = ("Linux", "UNESCO", "Open Data", "Python")
_CLAUSES_IN_SECTION = 3


@dataclass(frozen=True)
class Span:
    text: str
    style: Literal["plain", "bold", "raised", "lowered", "ruby"] = "plain"


Line = list[Span]
"""The content of one paragraph."""


@dataclass(frozen=True)
class Clause:
    """A paragraph that the writing program numbers, with items that it labels with letters."""

    number: int
    line: Line
    items: list[Line]


@dataclass(frozen=True)
class Section:
    heading: str
    paragraphs: list[Line]
    clauses: list[Clause]
    notice: Line
    """White text on a dark ground. It is visible, although its colour would hide it elsewhere."""
    table: list[list[str]]


@dataclass(frozen=True)
class Document:
    language: Language
    subject: str
    """The subject of a mail."""
    running_head: str
    columns: int
    sections: list[Section]

    def visible_text(self) -> str:
        """Return what a model should learn, with one paragraph or table row on each line."""
        lines = []
        for section in self.sections:
            lines.append(section.heading)
            lines += [_plain_text(paragraph) for paragraph in section.paragraphs]
            for clause in section.clauses:
                lines.append(f"{clause.number}. {_plain_text(clause.line)}")
                for letter, item in zip("abc", clause.items, strict=False):
                    lines.append(f"{letter}. {_plain_text(item)}")
            lines.append(_plain_text(section.notice))
            lines += [" ".join(row) for row in section.table]
        return "\n".join(lines)


def _plain_text(line: Line) -> str:
    marks = {"raised": "^", "lowered": "_"}
    text = "".join(marks.get(span.style, "") + span.text for span in line)
    return text.replace(SOFT_HYPHEN, "")


def draw_document(language: Language, generator: random.Random, *, sections: int, columns: int) -> Document:
    """Return a random document. A section fills about two thirds of a page."""
    author = _Author(language, generator)
    return Document(
        language=language,
        subject=author.phrase(4),
        running_head=author.phrase(4),
        columns=columns,
        sections=[author.section(index) for index in range(sections)],
    )


class _Author:
    """Draws the parts of a document."""

    def __init__(self, language: Language, generator: random.Random) -> None:
        self._language = language
        self._random = generator
        self._words = language.words.replace("|", SOFT_HYPHEN).split()
        self._space = " " if language.has_spaces else ""

    def phrase(self, words: int) -> str:
        return self._space.join(self._random.sample(self._words, words)).replace(SOFT_HYPHEN, "")

    def section(self, index: int) -> Section:
        clauses = []
        for offset in range(_CLAUSES_IN_SECTION):
            items = [self._paragraph(1), self._paragraph(1)] if offset == 1 else []
            clauses.append(Clause(index * _CLAUSES_IN_SECTION + offset + 1, self._paragraph(1), items))
        return Section(
            heading=self.phrase(3),
            paragraphs=[self._paragraph(self._random.randint(5, 8)) for _ in range(3)],
            clauses=clauses,
            notice=self._paragraph(1),
            table=[[self.phrase(1), str(self._random.randint(10, 999))] for _ in range(2)],
        )

    def _paragraph(self, sentences: int) -> Line:
        line = self._sentence()
        for _ in range(sentences - 1):
            line += [Span(self._space), *self._sentence()]
        return line

    def _sentence(self) -> Line:
        length = self._random.randint(7, 13)
        insertion_index = self._random.randint(1, length - 2)
        first_word = self._random.choice(self._words)
        line = [Span(first_word[0].upper() + first_word[1:])]
        for index in range(1, length):
            line.append(Span(self._space))
            if index == insertion_index:
                line += self._insertion()
                continue
            word = self._random.choice(self._words)
            line.append(Span(word, "ruby" if word in READINGS else "plain"))
            if index < length - 1 and self._random.random() < 0.06:
                line.append(Span(self._language.comma))
        return [*line, Span(self._language.full_stop)]

    def _insertion(self) -> Line:
        """Return something other than an ordinary word of the language."""
        number = self._random.randint(2, 99)
        # In a right-to-left line, "50 µg" and "µg 50" look the same, so no reader could tell them apart.
        unit = "µg" if self._language.is_right_to_left else " µg"
        choices = [
            [Span(str(1900 + number))],
            [Span(f"{number}.5")],
            [Span(f"{number}{unit}")],
            [Span(self._random.choice(_LATIN_NAMES))],
            [Span("10"), Span(str(self._random.randint(2, 12)), "raised")],
            [Span("CO"), Span("2", "lowered")],
            [Span(self.phrase(2), "bold")],
            [Span(f"({self.phrase(2)})")],
        ]
        return self._random.choice(choices)
