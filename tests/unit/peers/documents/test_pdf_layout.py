"""The lines of a PDF become paragraphs, which columns, running heads, footnotes and hyphens do not break."""

import textwrap

import pytest

from tests.unit.peers.documents.pdf_files import column, read, text_at, write_pdf

PARAGRAPH = (
    "The harbour board met on the first day of the month and agreed that the old ferry should run until the new bridge "
    "is open, because the people of the island have no other way to reach the town, and because the school and the "
    "doctor are both on the other side of the water."
)
LINES = textwrap.wrap(PARAGRAPH, 36)


def text_of(*pages: str) -> str:
    text, counts = read(write_pdf(*pages))
    assert not counts
    return text


def test_lines_are_joined_and_paragraphs_stay_apart() -> None:
    content = text_at("Minutes", y=740, size=18) + column(LINES) + column(LINES, y=700 - 12 * len(LINES) - 8)

    assert text_of(content) == f"Minutes\n\n{PARAGRAPH}\n\n{PARAGRAPH}"


def test_short_lines_and_list_items_stay_lines() -> None:
    lines = ["Harbour Board", "1 Quay Street", "1. Open the meeting at nine sharp", "2. Close the meeting at ten sharp"]

    assert text_of(column(lines)) == "\n".join(lines)


def test_the_cells_of_a_table_stay_in_their_rows() -> None:
    rows = [("Ferry", "1", "200"), ("Bridge", "12", "000"), ("Quay", "3", "5")]
    cells = [text_at(cell, 50 + 100 * x, 700 - 14 * y) for y, row in enumerate(rows) for x, cell in enumerate(row)]

    assert text_of("".join(cells)) == "Ferry\t1\t200\nBridge\t12\t000\nQuay\t3\t5"


LEFT = [column([line], y=700 - 12 * row) for row, line in enumerate(LINES[:4])]
RIGHT = [column([line], x=300, y=700 - 12 * row) for row, line in enumerate(LINES[4:])]
ORDERS_OF_PAINTING = {
    "in reading order": LEFT + RIGHT,
    "right column first": RIGHT + LEFT,
    "line by line": [line for pair in zip(LEFT, RIGHT, strict=True) for line in pair],
    "from the bottom": LEFT[::-1] + RIGHT[::-1],
}


@pytest.mark.parametrize("order", ORDERS_OF_PAINTING)
def test_a_sentence_continues_in_the_next_column(order: str) -> None:
    assert text_of("".join(ORDERS_OF_PAINTING[order])) == PARAGRAPH


def test_a_word_that_is_painted_last_is_read_in_its_place() -> None:
    content = column(["The ferry        at nine.", "", "It is late."]) + column(["leaves"], x=110)

    assert text_of(content).split("\n")[0] == "The ferry leaves at nine."


def test_an_initial_belongs_to_the_first_line() -> None:
    content = text_at("T", 50, 688, size=26, font="C") + column(
        ["he ferry leaves the quay at nine", "and is back at ten."], x=67
    )

    assert text_of(content) == "The ferry leaves the quay at nine and is back at ten."


@pytest.mark.parametrize("foot", ["{}", "- {} -", "Page {} of 4", "Harbour Board, sheet {}"])
def test_a_sentence_continues_past_running_heads_and_page_numbers(foot: str) -> None:
    pages = []
    for index in range(4):
        head = "Annual report" if index % 2 else "Harbour Board 2024"
        margins = text_at(foot.format(index + 1), 280, 40, size=9) + text_at(head, y=800, size=9)
        pages.append(margins + column(LINES[2 * index : 2 * index + 2], y=760))

    assert text_of(*pages) == PARAGRAPH


def test_numbered_headings_are_no_running_heads() -> None:
    pages = [text_at(f"Chapter {number}", y=780, size=18) + column(LINES, y=740) for number in (1, 2)]

    assert text_of(*pages) == f"Chapter 1\n\n{PARAGRAPH}\n\nChapter 2\n\n{PARAGRAPH}"


def test_pages_that_repeat_their_only_line_keep_it() -> None:
    assert text_of(text_at("Notice", y=800), text_at("Notice", y=800)) == "Notice\n\nNotice"


def test_a_footnote_follows_the_paragraph_that_it_interrupts() -> None:
    first_page = column(LINES[:4], y=300) + text_at("1 See the minutes.", y=200, size=8)

    assert text_of(first_page, column(LINES[4:])) == f"{PARAGRAPH}\n\n1 See the minutes."


@pytest.mark.parametrize(
    ("end", "start", "expected"),
    [
        ("regu-", "lation", "regulation"),
        ("well-", "known", "well-known"),
        ("Anglo-", "Saxon", "Anglo-Saxon"),
        ("pre-", "and post-war", "pre- and post-war"),
        ("COVID-", "19", "COVID-19"),
        ("re-cover, re-", "cover", "re-cover, re-cover"),
        ("with out without with-", "out", "with out without without"),
    ],
)
def test_a_hyphen_at_a_line_end_stays_only_if_it_belongs_to_the_word(end: str, start: str, expected: str) -> None:
    opening = "The board of the harbour spoke about the"

    assert text_of(column([f"{opening} {end}", f"{start} again."])) == f"{opening} {expected} again."


def test_a_compound_goes_on_after_a_line_that_is_not_full() -> None:
    lines = [
        "The board of the harbour wrote to all of the people",
        "on the island by E-",
        "Mail and asked them to come to the town hall today.",
    ]

    assert text_of(column(lines)) == f"{lines[0]} {lines[1]}{lines[2]}"


def test_a_late_word_at_the_end_of_a_loose_line_is_read_in_its_place() -> None:
    lines = ["The ferry leaves the quay at nine", "and is back in the old", "by noon on each day of the whole", "week."]

    assert text_of(column(lines) + column(["harbour"], x=200, y=688)) == " ".join([*lines[:2], "harbour", *lines[2:]])


def test_the_lines_of_a_table_divide_cells_that_are_close() -> None:
    assert text_of(column(["12"]) + column(["300"], x=66) + "64 695 m 64 712 l S") == "12\t300"
