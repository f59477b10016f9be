"""Writes and reads small pages for the tests."""

from collections import Counter

from peers.documents.html import page_text
from peers.documents.remarks import Remark

PARAGRAPHS = (
    "The council will repair the footbridge in May, because the last flood has loosened two of its wooden piers.",
    "Until the work is done, a ferry crosses the river every half hour, from six in the morning until midnight.",
    "Cyclists may take their bicycles on board, but dogs have to stay on the rear deck, and must be kept on a lead.",
    "The repair is paid from the fund for storm damage, so the other projects of this year will not be delayed.",
)
ARTICLE = "".join(f"<p>{paragraph}</p>" for paragraph in PARAGRAPHS)
BOILERPLATE = ("Opening hours", "Subscribe to our newsletter", "What a waste of money", "All rights reserved")


def site_page(article: str) -> str:
    """Return the body of a page with a menu, a sidebar, a comment and a footer around this article."""
    menu = "".join(f'<li><a href="/{n}">{name}</a></li>' for n, name in enumerate(("Home", "News", "Opening hours")))
    return f"""<div class="menu"><ul>{menu}</ul></div><article>{article}</article>
        <aside><p>Subscribe to our newsletter, and never miss a meeting of the council again.</p></aside>
        <div id="comments"><p>What a waste of money, when the old bridge was perfectly fine!</p></div>
        <footer><p>All rights reserved by the town and its council.</p></footer>"""


def read_page(body: str, css: str = "") -> tuple[str, set[Remark]]:
    """Return the text and the remarks of a page in standards mode."""
    counts = Counter[Remark]()
    text = page_text(f"<!doctype html><style>{css}</style>{body}".encode(), "utf-8", counts)
    return text, set(counts)
