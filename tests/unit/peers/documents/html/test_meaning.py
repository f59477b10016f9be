"""The text of a page keeps its meaning, its order and its gaps, in any script and encoding."""

from collections import Counter

import pytest

from peers.documents.html import page_text, remarks
from peers.documents.limits import RefusedError
from peers.documents.remarks import Remark
from tests.unit.peers.documents.html.pages import read_page


@pytest.mark.parametrize(
    ("markup", "text"),
    [
        ("<p>a<b>b</b>\n &amp; c", "ab & c"),
        ("<table><tr><td>1<td>2<tr><td>3</table><pre>a\n  b</pre>c<br>d", "1\t2\n3\n\na\n  b\n\nc\nd"),
        ("<table><tr><td><p>1</p><td><p>2</p><tr><td></td><td><p>3</p></table>", "1\t2\n3"),
        ("<table><tr><th>A<th>B<th>C<tr><td>1<td><td>3<tr><td><td>2<td></table>x", "A\tB\tC\n1\t\t3\n\t2\n\nx"),
        ("<table border=1><tr><td>1<td><p>&nbsp;</p><td><p>3</p></table>", "1\t\t3"),
        ("<html><body><p>a</p></body></html><p>b", "a\n\nb"),
        ("<div>a</div><div><br></div><div>b<br></div><div>c</div>", "a\n\nb\nc"),
        ("<p>a</p><p>&nbsp;&zwnj;&nbsp;&#847;</p><p>b</p>", "a\n\nb"),
        ("<p style='white-space:pre-line'>a   b\nc</p>", "a b\nc"),
        ("<div style='display:flex'><span>a</span><span>b</span></div>", "a b"),
        ("<span style='display:block'>a</span>b<div style='display:inline'>c</div>", "a\nbc"),
        ("<span style='float:left; margin-right:6px'>T</span>he Do&shy;nau<wbr>dampfer", "The Donaudampfer"),
        ("to<span hidden>secret </span>ge<span style='font-size:0'>x</span>ther", "together"),
        ("a <span class=pagenum>[12]</span>sentence", "a sentence"),
        ("Name: <input value=Ada><select><option>x<option selected>UK</select>", "Name: Ada UK"),
        ("<input type=checkbox checked>Yes <input type=radio>No<input type=checkbox hidden>", "☒ Yes ☐ No"),
        ("He said <q>no</q>.", "He said “no”."),
        ("<p>図書館は\n九時に<b>\n開きます</b>。\n“はい”", "図書館は九時に開きます。“はい”"),
        ("<p>도서관은\n아홉 시에</p><p>図書館 は</p>", "도서관은 아홉 시에\n\n図書館 は"),
        ("<ruby>図<rp>(<rt>と<rp>)</rp>書<rt>しょ</rt>\n館<rtc>かん</ruby>は", "図書館は"),
        ("می<b>&zwnj;</b>روم", "می\u200cروم"),
        ("<p dir=rtl>שלום 12 עולם</p>", "שלום 12 עולם"),
        ("to <bdo dir=rtl>gro.elpmaxe@ada</bdo> now", "to ada@example.org now"),
        ("<bdo dir=ltr>(םלוע) 12 םולש</bdo>", "שלום 12 (עולם)"),
        ("<bdo dir=rtl>שלום עולם</bdo>", "שלום עולם"),
    ],
)
def test_words_keep_their_order_and_their_gaps(markup: str, text: str) -> None:
    assert read_page(markup) == (text, set())


@pytest.mark.parametrize(
    ("markup", "text"),
    [
        ("10<sup>6</sup> germs", "10^6 germs"),
        ("10<sup>-</sup><sup><b>6</b></sup> m", "10^-6 m"),
        ("x<sup>n + 1</sup>", "x^(n + 1)"),
        ("2<sup>2<sup>n</sup></sup>", "2^(2^n)"),
        ("CO<sub>2</sub> and x<sub>i</sub><sup>2</sup>", "CO_2 and x_i^2"),
        ("the 1<sup>st</sup> Brand<sup>®</sup>", "the 1st Brand®"),
        ("10<span style='vertical-align:super'>6</span>", "10^6"),
        ("10<span style='font-variant-position:super'>6</span>", "10^6"),
        ("10<span style='vertical-align:.4em'>6</span>", "10^6"),
        ("10<span style='position:relative; top:-.5em; font-size:75%'>6</span>", "10^6"),
        ("10<sup style='vertical-align:baseline; position:relative; top:-.5em'>6</sup>", "10^6"),
        ("in 1998<a href=#n role=doc-noteref><sup>12</sup></a>.", "in 1998^12."),
        ("in 1998<sup><a href=#n epub:type=noteref>12</a></sup>.", "in 1998^12."),
        ("3<sup>1</sup>&frasl;<sub>2</sub> cups", "3 1/2 cups"),
        ("50 <font face=Symbol>m</font>g", "50 μg"),
        ("<span style='font-family:\"Symbol\", serif'>\uf0b3 <b>p</b></span>", "≥ π"),
        ("<span style='font-family:Arial, Symbol'>m</span>", "m"),
        ("<math><mfrac><mrow><mi>a</mi><mo>+</mo><mi>b</mi></mrow><mn>2</mn></mfrac></math>", "(a+b)/2"),
        ("<math><mn>2</mn> <mfrac><mn>1</mn><mn>2</mn></mfrac></math>", "2 1/2"),
        ("<math><msup><mn>10</mn><mrow><mo>-</mo><mn>6</mn></mrow></msup><mi>m</mi></math>", "10^-6 m"),
        ("<math><msqrt><mi>a</mi><mi>b</mi></msqrt><mo>=</mo><mi>sin</mi><mi>θ</mi></math>", "√(ab)=sin θ"),
        ("<math><mroot><mi>x</mi><mn>3</mn></mroot><mphantom><mn>9</mn></mphantom></math>", "x^(1/3)"),
        ("<math><semantics><mi>x</mi><annotation>secret</annotation></semantics></math>", "x"),
        ("<m:math><m:msub><m:mi>x</m:mi><m:mn>1</m:mn></m:msub></m:math>", "x_1"),
        ("<math><mtable><mtr><mtd><mn>1</mn></mtd><mtd><mn>2</mn></mtd></mtr></mtable></math>", "1, 2"),
    ],
)
def test_numbers_and_symbols_keep_their_meaning(markup: str, text: str) -> None:
    assert read_page(markup) == (text, set())


def test_a_symbol_without_a_character_is_counted() -> None:
    assert read_page("a<font face=Webdings>b</font>") == ("a", {remarks.UNKNOWN_SYMBOLS})


@pytest.mark.parametrize(
    ("markup", "text"),
    [
        ("<ol><li>a<li hidden>x<li><p>b</ol><ul><li>c</ul>", "1. a\n\n2. b\n\nc"),
        ("<ol start=4 type=I><li>a<li value=9>b<li>c</ol>", "IV. a\nIX. b\nX. c"),
        ("<ol reversed><li>a<li>b<li></ol>", "3. a\n2. b"),
        ("<ol><li>a<ol type=a start=27><li>b</ol><li>c</ol>", "1. a\naa. b\n2. c"),
        ("<ol><li>a</li><ol><li>b<li>c</ol><li>d</ol>", "1. a\n1. b\n2. c\n2. d"),
        ("<ol style='list-style:persian inside' start=12><li>a</ol>", "۱۲. a"),
        ("<ol style='list-style:none'><li>a</ol>", "a"),
    ],
)
def test_list_items_have_the_numbers_that_a_browser_shows(markup: str, text: str) -> None:
    assert read_page(markup) == (text, set())


def test_counters_of_a_style_sheet_number_clauses() -> None:
    css = """ol { counter-reset: c; list-style: none } li::before { counter-increment: c; content: counters(c, ".") }
        h2 { counter-increment: h } h2:before { content: "§ " counter(h, upper-roman) " " }"""
    page = "<h2>A</h2><ol><li>a<ol><li>b<li>c</ol><li>d</ol><h2>B</h2><ol><li>e</ol>"

    assert read_page(page, css) == ("§ I A\n\n1 a\n1.1 b\n1.2 c\n2 d\n\n§ II B\n\n1 e", set())


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ('<meta charset="windows-1250">Łódź'.encode("cp1250"), "Łódź"),
        ('<meta charset="iso-8859-1">Łódź'.encode(), "Łódź"),
        ('<meta charset="utf-16">Łódź'.encode(), "Łódź"),
        ("<p>Łódź".encode("utf-16"), "Łódź"),
        ("<META CONTENT='text/html; CHARSET=x-sjis' HTTP-EQUIV=Content-Type>①港".encode("cp932"), "①港"),
        ("<!-- <meta charset=koi8-r> --><meta charset=cp1251>Порт открыт".encode("cp1251"), "Порт открыт"),
        ("<?xml version='1.0' encoding='euc-kr'?><title/><p>항구".encode("cp949"), "항구"),
        ("<meta charset=iso-8859-8>.םלוע Ada Byron 12.5 םולש".encode("iso8859-8"), "שלום Ada Byron 12.5 עולם."),
        ("<meta charset=iso-8859-8>שלום עולם".encode("iso8859-8"), "שלום עולם"),
        (b"<title>Ferry\n times</title><p>Nine", "Ferry times\n\nNine"),
        (b"<title>Ferry</title><h1>Ferry</h1><p>Nine", "Ferry\n\nNine"),
        (b"", ""),
    ],
)
def test_a_file_is_decoded_as_a_browser_decodes_it(content: bytes, text: str) -> None:
    counts = Counter[Remark]()

    assert page_text(content, "", counts) == text
    assert not counts


@pytest.mark.parametrize("content", [b"<p>\0\0\0", b"%PDF-1.7\n\0"])
def test_a_file_of_another_kind_is_refused_with_a_remedy(content: bytes) -> None:
    with pytest.raises(RefusedError, match=r"no HTML, but .*: correct its ending"):
        page_text(content, "", Counter())
