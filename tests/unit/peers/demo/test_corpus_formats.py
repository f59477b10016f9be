"""Tests how the demo extracts prose from manual pages (groff), HTML help pages and gettext translations (.po files).

In the samples, "not text" marks what must be left out, such as macros, code, tables and navigation.
"""

from peers.demo.text import groff, markup, plone

MANUAL_PAGE = r"""
.\" a comment
'\" t
.TH MOUNT 8
.ie  \n(.g .ds Aq \(aq
.de  URL
\fI\\$2\fP not text
..
.if  \n[.g] \{\
.  mso www.tmac
.am URL not text
.\}
.SH BEZEICHNUNG
\fBmount\fP \- ein Dateisystem
einhängen \" said quietly
.PP
Siehe
.BR umount (8)
und
.I "zwei Wörter" .
.nf
    code --not text
.fi
.TS
l l.
table	not text
.TE
.TP
\fB\-l\fP
»\&.conf« \(lqauf\(rq \[u00E4]\(:o\s-1X\s0 \e
.EX
unended example
.SS "Noch etwas"
Schluss\h'-04'.
"""


def test_prose_is_extracted_from_a_manual_page() -> None:
    paragraphs = groff.paragraphs(MANUAL_PAGE)

    assert [" ".join(text.split()) for text in paragraphs] == [
        "mount - ein Dateisystem einhängen",
        "Siehe umount(8) und zwei Wörter .",
        "-l ».conf« “auf” äöX \\",
        "Schluss.",
    ]


def test_a_manual_page_in_the_bsd_dialect_mdoc_gives_nothing() -> None:
    assert groff.paragraphs(".Sh NAME\n.Nm ls\n.Nd list\nText.") == []


HTML_PAGE = """<!DOCTYPE html><html><head><title>not text</title><script>var not = "text";</script></head>
<body><header><p>not text<br></header><div class="navheader"><table><tr><td>not <img> text</table></div>
<h1>도움말</h1><p>첫 번째 <span>단락</span>입니다 &amp; 끝.</p><p>둘째<br>셋째
<pre>not text</pre><ul><li>넷째</ul><aside><p>not text</aside></body></html>"""


def test_an_html_page_gives_its_headings_paragraphs_and_list_items() -> None:
    paragraphs = markup.paragraphs(HTML_PAGE)

    assert [text.strip() for text in paragraphs] == ["도움말", "첫 번째 단락입니다 & 끝.", "둘째", "셋째", "넷째"]


PO_FILE = r"""
msgid ""
msgstr ""
"Language: de\n"

#. Default: "Close"
#: a.py:1
msgid "close"
msgstr "Schließen \"jetzt\""

msgid "long"
msgstr ""
"erste Zeile\n"
"zweite"

#, fuzzy
msgid "guessed"
msgstr "geraten"

msgid "untranslated"
msgstr ""

#~ msgid "gone"
#~ msgstr "weg"

msgctxt "menu"
msgid "file"
msgid_plural "files"
msgstr[0] "Datei"
msgstr[1] "Dateien"
"""


def test_a_po_file_gives_ids_and_translations_except_guessed_empty_and_obsolete_ones() -> None:
    assert list(plone.parse_messages(PO_FILE)) == [
        ("close", 'Schließen "jetzt"'),
        ("long", "erste Zeile\nzweite"),
        ("file", "Datei"),
        ("file", "Dateien"),
    ]
