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


@pytest.mark.parametrize("order", ORDERS_OF_PAINTING)
@pytest.mark.parametrize("line_end", ["", " "])
def test_columns_that_are_one_em_apart_are_not_mixed(order: str, line_end: str) -> None:
    left = [
        "The harbour board met on Monday to",
        "hear the report on the outer wall,",
        "which the storms of the winter had",
    ]
    right = ["left in need of repairs. It is not", "yet", "known when the work will be ended."]
    painted = {
        old: column([line + line_end], x=50 + 214 * side, y=700 - 12 * row)
        for side, (olds, lines) in enumerate([(LEFT, left), (RIGHT, right)])
        for row, (old, line) in enumerate(zip(olds, lines, strict=False))
    }

    text = text_of("".join(painted.get(old, "") for old in ORDERS_OF_PAINTING[order]))

    assert text.split() == " ".join(left + right).split()


def test_loosely_justified_columns_that_nearly_touch_are_not_mixed() -> None:
    lines = textwrap.wrap(PARAGRAPH, 20)
    content = ""
    for index, line in enumerate(lines):
        side, row = divmod(index, 5)
        word_spacing = (132 - 6 * len(line)) / max(line.count(" "), 1)
        content += f"{word_spacing} Tw " + column([line], x=50 + 139 * side, y=700 - 12 * row)

    assert text_of(content).split() == PARAGRAPH.split()


TRANSCRIPT = [
    f"The {who} saw the {what} on that day."
    for who in ("pilot", "clerk", "nurse")
    for what in "abcdefghijklmnopqrstuvwxy"
]
NUMBERINGS = {
    "on the left": lambda number, line, y: text_at(f"{number:2}", 60, y, font="C") + text_at(line, 120, y),
    "on the right": lambda number, line, y: text_at(line, 120, y) + text_at(str(number), 520, y, size=8),
    "close to the line": lambda number, line, y: text_at(f"{number:2}", 100, y, font="C") + text_at(line, 120, y),
    "as part of the line": lambda number, line, y: text_at(f"{number:2} {line}", 100, y, font="C"),
    "every fifth line": lambda number, line, y: (
        text_at("" if number % 5 else str(number), 60, y) + text_at(line, 120, y)
    ),
}


@pytest.mark.parametrize("numbering", NUMBERINGS)
@pytest.mark.parametrize("restarts", [True, False])
def test_numbered_lines_are_kept_without_their_numbers(numbering: str, restarts: bool) -> None:
    pages = ["", "", ""]
    for index, line in enumerate(TRANSCRIPT):
        page, row = divmod(index, 25)
        pages[page] += NUMBERINGS[numbering]((row if restarts else index) + 1, line, 780 - 29 * row)

    assert text_of(*pages).split() == " ".join(TRANSCRIPT).split()


def test_an_answer_that_begins_several_double_spaced_pages_is_no_running_head() -> None:
    pages = [["Yes, sir.", *TRANSCRIPT[first : first + 20]] for first in (0, 20, 40)]

    text = text_of(*("".join(text_at(line, y=780 - 26 * row) for row, line in enumerate(page)) for page in pages))

    assert text.count("Yes, sir.") == 3


def test_the_numbers_of_a_table_and_of_a_list_stay() -> None:
    table = "".join(
        text_at(cell, 50 + 60 * x, 700 - 14 * y) for y in range(6) for x, cell in enumerate([f"{y + 1}", "Quay"])
    )
    items = column(["The board has agreed on these points:", *(f"{row + 1} {line}" for row, line in enumerate(LINES))])

    assert text_of(table).split("\n") == [f"{number}\tQuay" for number in range(1, 7)]
    assert all(f"{row + 1} {line}" in text_of(items) for row, line in enumerate(LINES))


def test_the_years_of_a_chronicle_stay() -> None:
    rows = [
        column([f"{1990 + row}"], y=700 - 12 * row) + column([line], 90, 700 - 12 * row)
        for row, line in enumerate(LINES)
    ]

    assert all(f"{1990 + row}" in text_of("".join(rows)) for row in range(len(LINES)))


def test_a_row_whose_number_is_painted_apart_is_no_running_head() -> None:
    numbers = "".join(text_at(str(number), y=800 - 24 * row) for row, number in enumerate([1, 7, 4, 9]))
    names = "".join(text_at(name, 99, 800 - 24 * row) for row, name in enumerate(["Quay", "Pier", "Ferry", "Crane"]))

    assert sorted(text_of(numbers + names).split()) == ["1", "4", "7", "9", "Crane", "Ferry", "Pier", "Quay"]


def test_a_second_copy_of_a_page_keeps_its_first_lines() -> None:
    letter = text_at("Dear all,", y=800) + text_at("The quay is shut.", y=770) + text_at("Erika", y=400)

    assert text_of(letter, letter).count("The quay is shut.") == 2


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
