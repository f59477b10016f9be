"""Reads the articles in the files that `wikiextractor` makes from a Wikipedia dump.

The tool writes three forms under the same file names, so the first line decides which one a file has:

    <doc id="1" url="..." title="...">      the default: title, empty line, text, </doc>
    {"id": "1", "title": ..., "text": ...}  with --json
    bare text                               with --text: two empty lines end an article
"""

from collections.abc import Iterator
from itertools import chain, repeat
from xml.sax.saxutils import unescape

from peers.data.formats.fields import Row
from peers.data.formats.json_rows import json_lines
from peers.data.formats.lines import MAX_CHARACTERS
from swarm.errors import DataError

_OPENING_TAG = "<doc "
_CLOSING_TAG = "</doc>"


def wiki_rows(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    """Yield each article's location, and a row with its "text". Raises DataError."""
    blank_lines = 0
    for first_line in lines:
        if not first_line.isspace():
            break
        blank_lines += 1
    else:
        return

    if first_line.startswith(_OPENING_TAG):
        read = _tagged_articles
    elif first_line.startswith('{"'):
        read = json_lines
    else:
        read = _bare_articles

    all_lines = chain(repeat("\n", blank_lines), [first_line], lines)
    for where, row in read(all_lines, name):
        text = row.get("text")
        if isinstance(text, str):  # wikiextractor writes &, < and > as entities in every form
            row = {**row, "text": unescape(text)}
        yield where, row


def _tagged_articles(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    article: _Article | None = None
    for number, line in enumerate(lines, 1):
        if article is None:
            if line.startswith(_OPENING_TAG):
                article = _Article(f"{name}, line {number}")
            elif not line.isspace():
                raise DataError(f"{name}, line {number}: text outside of <doc> and </doc>: extract the dump again")
        elif line.rstrip() == _CLOSING_TAG:
            text = article.text
            is_title_alone = "\n" not in text and article.lines[1:2] in (["\n"], ["\r\n"])  # such as a redirect
            yield article.where, {"text": "" if is_title_alone else text}
            article = None
        elif line.startswith(f"{_OPENING_TAG}id="):
            break  # the next article begins before this one has ended
        else:
            article.add(line)
    if article is not None:
        raise DataError(f"{article.where}: an article without </doc>: the file is cut off, so extract the dump again")


def _bare_articles(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    article = _Article(f"{name}, line 1")
    for number, line in enumerate(chain(lines, ["\n", "\n"]), 1):
        if line.isspace() and article.lines and article.lines[-1].isspace():
            text = article.text
            if text:
                yield article.where, {"text": text}
            article = _Article(f"{name}, line {number + 1}")
        else:
            article.add(line)


class _Article:
    """The lines of the article that is being read, with a limit on their total size."""

    def __init__(self, where: str) -> None:
        self.where = where
        self.lines: list[str] = []
        self._size = 0

    def add(self, line: str) -> None:
        self.lines.append(line)
        self._size += len(line)
        if self._size > MAX_CHARACTERS:
            raise DataError(f"{self.where}: an article longer than {MAX_CHARACTERS:,} characters")

    @property
    def text(self) -> str:
        return "".join(self.lines).strip("\r\n")
