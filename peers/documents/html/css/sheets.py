"""Collects the rules that apply to a page on a desktop screen, from its <style> elements and its linked sheets."""

import functools
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import unquote, unquote_to_bytes

import tinycss2
from tinycss2.bytes import decode_stylesheet_bytes

from peers.documents.archive import resolve_link
from peers.documents.html.css import conditions, values
from peers.documents.html.css.declarations import Block, parse_value, read_block, without_embedded_data
from peers.documents.html.css.effort import Effort, check_css_size
from peers.documents.html.css.selectors import Selector, compile_selector
from peers.documents.html.css.values import Token, Value
from peers.documents.html.parsing import Page

_MAX_IMPORT_DEPTH = 8
_MAX_CACHED_SHEETS = 64
_FONT_SERVICES = re.compile(r"(?:https?:)?//(?:fonts\.googleapis\.com|fonts\.bunny\.net|use\.typekit\.net)/")
"""Their style sheets only define fonts."""
_FOREIGN_PSEUDO_SELECTOR = re.compile(r":-(?:moz|ms|o)-", re.IGNORECASE)
"""Other browsers drop the whole rule, which is how authors address just one."""


class Rule(NamedTuple):
    """One selector with its declarations."""

    selector: Selector
    block: Block
    layer: tuple[str, ...]


class _Import(NamedTuple):
    link: str
    layer: tuple[str, ...]


@dataclass(eq=False)
class Sheet:
    """The content of one style sheet."""

    rules: list[Rule] = field(default_factory=list[Rule])
    imports: list[_Import] = field(default_factory=list[_Import])
    layers: list[tuple[str, ...]] = field(default_factory=list[tuple[str, ...]])
    """The cascade layers, in the order in which they are mentioned."""
    last_frames: dict[str, Block] = field(default_factory=dict[str, Block])
    """The state in which each animation ends, by its name."""
    characters: int = 0
    """Its size without embedded pictures, once its nested selectors are written out."""


class PageSheets(NamedTuple):
    """The style sheets of a page."""

    found: list[tuple[Sheet, tuple[str, ...]]]
    """In the order of the cascade, each with the layer into which it is imported."""
    missing: list[str]
    """The links to those that cannot be read."""


class _Context(NamedTuple):
    """What the enclosing rules pass on to a nested one."""

    selectors: str = ""
    layer: tuple[str, ...] = ()


class Sheets:
    """Reads the style sheets of one document. A sheet that several chapters share is parsed once."""

    def __init__(self, read_file: Callable[[str], bytes | None]) -> None:
        """`read_file` returns another file of the same document by its path, or None if there is no such file."""
        self.effort = Effort()
        self._read_file = read_file
        self._files: dict[str, str | None] = {}
        self._parsed: dict[tuple[str, bool], Sheet] = {}

    def of_page(self, page: Page, folder: str) -> PageSheets:
        """Return the sheets of a page whose links are relative to `folder`."""
        sheets = PageSheets([], [])

        def add_sheet(css: str, sheet_folder: str, layer: tuple[str, ...], importers: tuple[str, ...]) -> None:
            sheet = self._parse(css, page.has_quirks)
            for imported in sheet.imports:
                add_link(imported.link, sheet_folder, layer + imported.layer, importers)
            sheets.found.append((sheet, layer))

        def add_link(link: str, link_folder: str, layer: tuple[str, ...], importers: tuple[str, ...]) -> None:
            self.effort.spend(100)
            path = resolve_link(link_folder, re.split("[?#]", link, maxsplit=1)[0].replace("\\", "/"))
            if path in importers or _FONT_SERVICES.match(link):
                return
            css = _embedded_sheet(link) or self._read(path)
            if css is None or len(importers) > _MAX_IMPORT_DEPTH:
                sheets.missing.append(link)
            else:
                add_sheet(css, path.rpartition("/")[0], layer, (*importers, path))

        for css, link in _sources(page):
            if link:
                add_link(link, folder, (), ())
            else:
                add_sheet(css, folder, (), ())
        return sheets

    def _read(self, path: str) -> str | None:
        if path not in self._files:
            data = self._read_file(path)
            self._files[path] = None if data is None else _decode(data)
        return self._files[path]

    def _parse(self, css: str, has_quirks: bool) -> Sheet:
        if (css, has_quirks) not in self._parsed:
            sheet = parse_sheet(without_embedded_data(css), has_quirks)
            self.effort.add_sheet(sheet.characters)
            self._parsed[css, has_quirks] = sheet
        return self._parsed[css, has_quirks]


def _sources(page: Page) -> Iterator[tuple[str, str]]:
    """Yield either the text or the address of each sheet that is switched on."""
    # XHTML can also link a sheet by a processing instruction, which HTML takes for a comment.
    document = page.tree.root.parent if page.tree.root else None
    for node in document.iter(include_text=True) if document else ():
        markup = "" if node.is_element_node else node.html or ""
        if "?xml-stylesheet" in markup and (link := re.search(r"""href\s*=\s*["']([^"']+)""", markup)):
            yield "", link[1]

    preferred_title = ""
    for node in page.tree.css("style, link[rel~=stylesheet i][href], link[rel][as=style i][onload][href]"):
        attributes = {name: value or "" for name, value in node.attributes.items()}
        is_css = attributes.get("type", "").partition(";")[0].strip().lower() in ("", "text/css", "text/x-oeb1-css")
        is_off = node.tag == "link" and ("disabled" in attributes or "alternate" in attributes["rel"].lower().split())
        # Pages load a sheet for "print" or in advance, and switch it on once it has arrived.
        is_for_screen = "onload" in attributes or conditions.media_matches(parse_value(attributes.get("media", "")))
        if not is_css or is_off or not is_for_screen:
            continue

        title = attributes.get("title", "")
        preferred_title = preferred_title or title
        if title in ("", preferred_title):
            yield (node.text(), "") if node.tag == "style" else ("", attributes["href"].strip())


def _embedded_sheet(link: str) -> str:
    """Return the sheet in a `data:` address that is not in base64, or an empty string."""
    header, _, content = link.partition(",")
    if not header.lower().startswith("data:text/css") or "base64" in unquote(header).lower():
        return ""
    return _decode(unquote_to_bytes(content))


def _decode(data: bytes) -> str:
    text, _ = decode_stylesheet_bytes(data)
    return text


@functools.lru_cache(_MAX_CACHED_SHEETS)  # the pages of a site share their sheets
def parse_sheet(css: str, has_quirks: bool) -> Sheet:
    check_css_size(len(css))
    parser = _SheetParser(Sheet(characters=len(css)), has_quirks)
    parser.add_rules(tinycss2.parse_stylesheet(css, skip_comments=True, skip_whitespace=True), _Context())
    return parser.sheet


class _SheetParser:
    def __init__(self, sheet: Sheet, has_quirks: bool) -> None:
        self.sheet = sheet
        self._has_quirks = has_quirks
        self._namespaces: dict[str, str] = {}

    def add_rules(self, nodes: list[Token], context: _Context) -> None:
        """Add the content of a sheet or a block. Declarations in it belong to the selectors of `context`."""
        block = read_block(nodes, self._has_quirks)
        if context.selectors and (block.normal or block.important):
            self._add_block(block, context)
        for node in nodes:
            if node.type == "qualified-rule":
                selectors = self._resolve_nesting(node.prelude, context.selectors)
                self.add_rules(_content(node), context._replace(selectors=selectors))
            elif node.type == "at-rule":
                self._add_at_rule(node, context)

    def _resolve_nesting(self, prelude: list[Token], outer: str) -> str:
        if not outer:
            return tinycss2.serialize(prelude).strip()
        selectors: list[str] = []
        for tokens in values.split(prelude):
            selector = tinycss2.serialize(tokens).strip()
            if "&" not in selector:
                selector = f"& {selector}"
            self.sheet.characters += len(outer) * selector.count("&")
            check_css_size(self.sheet.characters)
            selectors.append(selector.replace("&", f":is({outer})"))
        return ",".join(selectors)

    def _add_block(self, block: Block, context: _Context) -> None:
        if _FOREIGN_PSEUDO_SELECTOR.search(context.selectors):
            return
        for tokens in values.split(tinycss2.parse_component_value_list(context.selectors, skip_comments=True)):
            selector = compile_selector(tokens, self._namespaces)
            if selector is not None:
                self.sheet.rules.append(Rule(selector, block, context.layer))

    def _add_at_rule(self, rule: Token, context: _Context) -> None:
        prelude = values.significant(rule.prelude)
        match rule.lower_at_keyword:
            case "media" if conditions.media_matches(prelude):
                self.add_rules(_content(rule), context)
            case "supports" if conditions.is_supported(prelude):
                self.add_rules(_content(rule), context)
            case "layer":
                layers = [context.layer + self._layer_name(name) for name in values.split(prelude)]
                self.sheet.layers += layers
                self.add_rules(_content(rule), context._replace(layer=layers[0]))
            case "import" if prelude:
                self._add_import(prelude)
            case "namespace" if prelude and prelude[0].type == "ident":
                # The parser keeps the prefixes of the page, and books all use the same one for their own attributes.
                is_epub = "idpf.org/2007/ops" in _address(prelude[-1])
                self._namespaces[prelude[0].value] = "epub" if is_epub else prelude[0].lower_value
            case "keyframes" | "-webkit-keyframes" if prelude and prelude[0].type in ("ident", "string"):
                self._add_keyframes(prelude[0].value, _content(rule))
            case _:
                pass

    def _layer_name(self, tokens: Value) -> tuple[str, ...]:
        names = tuple(token.value for token in tokens if token.type == "ident")
        return names or (f"unnamed {id(self.sheet)} {len(self.sheet.layers)}",)

    def _add_import(self, prelude: Value) -> None:
        layer: tuple[str, ...] = ()
        media: list[Token] = []
        for token in prelude[1:]:
            if "layer" in (values.keyword(token), values.function_name(token)):
                layer = self._layer_name(values.arguments(token) if token.type == "function" else ())
            elif values.function_name(token) != "supports":
                media.append(token)
        link = _address(prelude[0])
        if link and conditions.media_matches(media):
            self.sheet.imports.append(_Import(link, layer))

    def _add_keyframes(self, name: str, frames: list[Token]) -> None:
        for frame in frames:
            if frame.type != "qualified-rule":
                continue
            if any(values.keyword(token) == "to" or values.factor(token) == 1 for token in frame.prelude):
                self.sheet.last_frames[name] = read_block(_content(frame), self._has_quirks)
        self.sheet.last_frames.setdefault(name, Block({}, {}))


def _content(rule: Token) -> list[Token]:
    return tinycss2.parse_blocks_contents(rule.content or [], skip_comments=True, skip_whitespace=True)


def _address(token: Token) -> str:
    if values.function_name(token) == "url" and values.arguments(token):
        token = values.arguments(token)[0]
    return token.value.strip() if token.type in ("url", "string") else ""
