"""Extracts paragraphs of prose from HTML manuals, leaving out navigation, scripts and code listings."""

from html.parser import HTMLParser

_BLOCK_TAGS = frozenset(
    {"p", "h1", "h2", "h3", "h4", "h5", "h6", "li", "td", "th", "tr", "dt", "dd", "div", "ul", "ol", "dl"}
    | {"table", "section", "article", "body", "blockquote", "br", "hr"}
)
"""Elements whose start and end begin a new paragraph."""
_DROPPED_TAGS = frozenset(
    ("head", "script", "style", "noscript", "nav", "header", "footer", "aside", "button", "pre", "svg", "select")
)
_DROPPED_CLASSES = frozenset({"navheader", "navfooter", "toc"})
_VOID_TAGS = frozenset(
    ("area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "track", "wbr")
)
"""Elements that have no end tag."""


def paragraphs(page: str) -> list[str]:
    """Return the paragraphs of one HTML page, in order. Their white space is not normalised yet."""
    parser = _ProseParser()
    parser.feed(page)
    parser.close()
    return [text for text in parser.blocks if text.strip()]


class _ProseParser(HTMLParser):
    """A parser that collects the text of each block element in `blocks`, and skips the content of dropped elements."""

    def __init__(self) -> None:
        super().__init__(convert_charrefs=True)
        self.blocks = [""]
        self._dropped_stack: list[str] = []
        """The open elements from the outermost dropped one inwards. Text is kept only while this is empty."""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in _BLOCK_TAGS:
            self.blocks.append("")
        if tag in _VOID_TAGS:
            return

        class_attribute = dict(attrs).get("class") or ""
        has_dropped_class = any(name in _DROPPED_CLASSES for name in class_attribute.split())
        if self._dropped_stack or tag in _DROPPED_TAGS or has_dropped_class:
            self._dropped_stack.append(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag in self._dropped_stack:
            # Also close the elements that were left open inside, as a browser does with an unclosed <p>.
            while self._dropped_stack[-1] != tag:
                self._dropped_stack.pop()
            self._dropped_stack.pop()
        if tag in _BLOCK_TAGS:
            self.blocks.append("")

    def handle_data(self, data: str) -> None:
        if not self._dropped_stack:
            self.blocks[-1] += data
