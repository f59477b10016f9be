"""An EPUB gives the text that its reader sees, with the book's own style sheets applied."""

import io
from collections import Counter

from peers.documents import epub
from peers.documents.html import remarks
from peers.documents.remarks import Remark
from tests.unit.peers.data.sample_documents import make_zip
from tests.unit.peers.documents.html.pages import ARTICLE, BOILERPLATE, PARAGRAPHS, site_page


def read_book(chapters: dict[str, str], other_files: dict[str, str] | None = None) -> tuple[str, set[Remark]]:
    """Return the text and the remarks of a book. A chapter whose name starts with "extra" is not linear."""
    items = ""
    spine = ""
    for name in chapters:
        items += f'<item id="{name}" href="text/{name}.xhtml" media-type="application/xhtml+xml"/>'
        spine += f'<itemref idref="{name}" linear="{"no" if name.startswith("extra") else "yes"}"/>'
    parts = {
        "META-INF/container.xml": '<container><rootfile full-path="book/all.opf"/></container>',
        "book/all.opf": f"<package><manifest>{items}</manifest><spine>{spine}</spine></package>",
        **{f"book/text/{name}.xhtml": xhtml for name, xhtml in chapters.items() if xhtml},
        **{f"book/{name}": content for name, content in (other_files or {}).items()},
    }
    counts = Counter[Remark]()
    text = epub.epub_text(io.BytesIO(make_zip(parts)), counts)
    return text, set(counts)


def test_linked_and_imported_sheets_apply_to_the_chapters_that_link_them() -> None:
    body = '<p class="a">A</p><p epub:type="note">B</p><p>C</p>'
    chapters = {
        "one": f'<link rel="stylesheet" href="../css/main.css"/>{body}',
        "two": body,
        "three": f'<?xml-stylesheet href="../css/more/notes.css"?><html>{body}</html>',
    }
    sheets = {
        "css/main.css": '@import "more/notes.css"; @import "main.css"; .a { display: none }',
        "css/more/notes.css": '@namespace e "http://www.idpf.org/2007/ops"; [e|type~=note] { display: none }',
    }

    text, found = read_book(chapters, sheets)

    assert text.split() == ["C", "A", "B", "C", "A", "C"]
    assert found == set()


def test_a_sheet_outside_the_book_changes_no_colours() -> None:
    chapter = '<link rel="stylesheet" href="https://example.org/a.css"/><p>A</p><p style="color: white">secret</p>'

    assert read_book({"one": chapter}) == ("A", {remarks.SAME_COLOUR})


def test_a_chapter_that_resembles_a_web_page_keeps_its_whole_text() -> None:
    text, _ = read_book({"one": site_page(ARTICLE)})

    assert all(passage in text for passage in (*PARAGRAPHS, *BOILERPLATE))


def test_a_page_outside_the_reading_order_is_read_last_if_a_visible_link_leads_to_it() -> None:
    chapters = {
        "extra-notes": "<p>Note</p>",
        "extra-answers": "<p>secret</p>",
        "one": '<a href="extra-notes.xhtml#n1">A</a><a hidden="" href="extra-answers.xhtml">x</a>',
    }

    assert read_book(chapters) == ("A\n\nNote", {epub.UNLINKED})


def test_a_cover_gets_no_remark() -> None:
    assert read_book({"extra-cover": '<title>Cover</title><img src="a.png"/>', "one": "A"}) == ("A", set())


def test_a_missing_chapter_is_counted() -> None:
    assert read_book({"one": "", "two": "A"}) == ("A", {epub.NOT_HTML})


def test_chapters_are_read_as_xml() -> None:
    doctype = '<!DOCTYPE html [<!ENTITY nbsp "&#160;">]>'
    head = "<head><title/><style><![CDATA[ body > i { display: none } ]]></style></head>"
    body = '<div hidden=""/>A <![CDATA[<b>]]><i>secret</i> <span epub:type="pagebreak">12</span>B<br/>C'

    assert read_book({"one": f"{doctype}<html>{head}<body>{body}</body></html>"}) == ("A <b> B\nC", set())
