"""Shows a page as it is once it has loaded, although no script runs.

Many pages hide all their content until fonts or scripts have arrived. Hiding everything keeps no secret, so it is
undone, while whatever is hidden inside stays hidden.
"""

import re
from collections import Counter
from collections.abc import Callable

from selectolax.lexbor import LexborNode

from peers.documents.html import remarks
from peers.documents.html.parsing import Page
from peers.documents.html.reader import Rendering
from peers.documents.html.writer import count_characters
from peers.documents.remarks import Remark

_SHOWN = ";display: block !important; visibility: visible !important; opacity: 1 !important"
_WRAPPERS = ("div", "main", "section", "article", "form")
_MAX_WRAPPERS = 4
_LOADER = re.compile(r"\b(?:pre|page)?load(?:er|ing)|spinner|splash|skip", re.IGNORECASE)
"""Matches the markup of a notice such as "Please wait", and of a link that skips to the content."""
_MAX_LOADER_CHARACTERS = 100


def render_loaded(page: Page, render: Callable[[], Rendering], counts: Counter[Remark]) -> Rendering:
    """Return the result of `render`, after showing any element that hides the whole page."""
    roots = page.tree.css("html, body")
    if page.has_script:
        _show(roots)
    rendering = render()
    if not page.has_script and not rendering.raw_text:
        _show(roots)
        return render()
    if not page.has_script or rendering.hidden_characters <= count_characters(rendering.raw_text):
        return rendering

    _show(_wrappers(roots[-1]))
    loaded = render()
    if loaded.hidden_characters < rendering.hidden_characters:
        counts[remarks.HIDDEN_WHILE_LOADING] += 1
    return loaded


def _show(nodes: list[LexborNode]) -> None:
    for node in nodes:
        node.attrs["style"] = (node.attributes.get("style") or "") + _SHOWN


def _wrappers(body: LexborNode) -> list[LexborNode]:
    """Return the nested elements that each hold all the content of a page."""
    nested = [body]
    while len(nested) <= _MAX_WRAPPERS:
        children = [child for child in nested[-1].iter(include_text=True) if _has_content(child)]
        if len(children) != 1 or children[0].tag not in _WRAPPERS:
            break
        nested.append(children[0])
    return nested[1:]


def _has_content(node: LexborNode) -> bool:
    if not node.is_element_node:
        return bool((node.text_content or "").strip())
    code_characters = sum(count_characters(code.text()) for code in node.css("script, style, noscript"))
    characters = count_characters(node.text()) - code_characters
    is_loader = characters <= _MAX_LOADER_CHARACTERS and _LOADER.search(node.html or "") is not None
    return characters > 0 and not is_loader
