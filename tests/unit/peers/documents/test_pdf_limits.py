"""A PDF that is encrypted, damaged or too large is refused with the cause, and a damaged page is counted."""

import io
import random
from collections import Counter

import pytest

from peers.data.gather import DataFile, documents_in, parts_in
from peers.documents import limits, reading
from peers.documents.extract import documents_of
from peers.documents.limits import ParserLimits, RefusedError
from peers.documents.pdf import characters, line_ends, reader, remarks
from peers.documents.remarks import Remark
from swarm.errors import DataError
from swarm.sovereignty.files.formats import FileKind, Format
from tests.unit.peers.data.sample_documents import make_pdf
from tests.unit.peers.documents.pdf_files import BlockFont, actual_text, read, stream, text_at, write_pdf


def test_a_pdf_that_needs_a_password_is_refused() -> None:
    with pytest.raises(RefusedError, match="it is encrypted"):
        read(make_pdf("Minutes", password="x"))


def test_a_pdf_that_is_only_protected_against_changes_is_read() -> None:
    assert read(make_pdf("Minutes", password="")) == ("Minutes", {})


@pytest.mark.parametrize("content", [b"", b"<html>", write_pdf(text_at("Minutes"))[:200]], ids=["empty", "HTML", "cut"])
def test_a_broken_file_is_refused(content: bytes) -> None:
    with pytest.raises(RefusedError, match="damaged, or not PDF"):
        read(content)


def test_a_damaged_page_is_counted_and_a_blank_one_is_not() -> None:
    content = write_pdf(text_at("Lost"), "", text_at("Kept")).replace(b"stream\nx\x9c", b"stream\nzz", 1)

    assert read(content) == ("Kept", {remarks.DAMAGED: 1})


def test_a_pdf_whose_pages_give_far_more_text_than_its_size_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "_ALWAYS_BYTES", 0)

    with pytest.raises(RefusedError, match="unpacks to more than"):
        read(write_pdf("".join(text_at("a" * 30_000, y=100 * row) for row in range(5))))


REPAIRABLE = {
    "no pointer to the table of objects": (b"startxref", b"         "),
    "pages of a wrong type": (b"/Type/Pages", b"/Type/Other"),
}


@pytest.mark.parametrize("damage", REPAIRABLE)
def test_a_pdf_that_needs_repair_is_read(damage: str) -> None:
    assert read(write_pdf(text_at("Minutes")).replace(*REPAIRABLE[damage])) == ("Minutes", {})


def test_a_missing_page_is_counted() -> None:
    content = write_pdf(text_at("Lost"), text_at("Kept")).replace(b"/Kids[3 0 R", b"/Kids[9 0 R")

    assert read(content) == ("Kept", {remarks.DAMAGED: 1})


def test_forms_that_draw_each_other_a_billion_times_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reading, "LIMITS", ParserLimits(memory_bytes=200 * 2**20))
    forms = [
        stream("/Next Do " * 10, f"/Subtype/Form/BBox[0 0 9 9]/Resources<</XObject<</Next {number + 1} 0 R>>>>")
        for number in range(3, 13)
    ]
    content = write_pdf("/Next Do", objects=[*forms, "null"], resources="/XObject<</Next 3 0 R>>")

    with pytest.raises(DataError, match="more than 200 MiB of memory"):
        list(documents_in(io.BytesIO(content), DataFile(path=b"forms.pdf"), None))


def test_too_many_pages_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_PAGES", 2)

    with pytest.raises(RefusedError, match="more than 2 pages: split it"):
        read(write_pdf("", "", ""))


def test_too_many_characters_on_a_page_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(characters, "MAX_PAGE_CHARACTERS", 5)

    with pytest.raises(RefusedError, match="more than 5 characters"):
        read(write_pdf(text_at("Minutes")))


def test_no_page_is_lost_when_the_file_is_opened_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "_BYTES_PER_OPENING", 1)
    titles = [f"Part {letter}" for letter in "ABCDEFGHIJ"]

    assert read(write_pdf(*(text_at(title, y=400) for title in titles)))[0] == "\n\n".join(titles)


def random_page(rng: random.Random, font: BlockFont) -> str:
    """Return operators that paint glyphs of many scripts in any size, direction and place, often over each other."""
    alphabet = [*"ab1-.( ´^\xad\u0301\u200c\u200e\ue000שלم\u064eकि\u094dน図と한█", "لا", "ffi"]  # noqa: RUF001
    states = [
        "",
        "",
        "",
        "3 Tr",
        "1 g",
        "0 Tz",
        "-9 Tc",
        "4 Ts",
        "0 1 -1 0 200 0 cm",
        "-1 0 0 1 200 0 cm",
        "0 0 0 0 0 0 cm",
    ]
    operators = ""
    for _ in range(rng.randrange(1, 30)):
        painted = rng.choices(alphabet, k=rng.choice([1, 1, 2, 9]))
        x, y = rng.randrange(0, 200, 10), rng.randrange(90, 140, 4)
        text = font.at(painted, x, y, rng.choice([10, 10, 10, 5, 30, 0, -10, 9999]))
        if rng.random() < 0.2:
            replacement = "".join(rng.choices(alphabet, k=rng.randrange(3)))
            text = actual_text(replacement, text)
        operators += f"q {rng.choice(states)} {text} Q "
    return operators


def test_any_arrangement_of_glyphs_gives_text_without_internal_marks() -> None:
    rng = random.Random(1)
    for _ in range(15):
        font = BlockFont()

        text, _ = read(font.write_pdf(random_page(rng, font), random_page(rng, font)))

        assert not set(text) & set("\ufdd0\x01\x02\x03\ufffd\xad")


def test_a_damaged_file_gives_text_or_a_refusal() -> None:
    rng = random.Random(1)
    intact = write_pdf(text_at("The quay is open."), page_entries="/CropBox[0 650 200 750]")
    for _ in range(60):
        position = rng.randrange(len(intact))
        try:
            text, _ = read(intact[:position] + rng.randbytes(3) + intact[position + rng.randrange(9) :])
        except RefusedError as error:
            assert "quay" not in str(error)
        else:
            assert len(text) < 100


def test_a_long_pdf_comes_in_parts_that_together_are_its_text(monkeypatch: pytest.MonkeyPatch) -> None:
    content = write_pdf(*(text_at(f"Part {letter}.") for letter in "ABCDEFGH"), "")
    content = content.replace(b"/Kids[3 0 R", b"/Kids[99 0 R")
    whole_text, whole_counts = read(content)
    monkeypatch.setattr(line_ends, "_PASSAGE_CHARACTERS", 1)
    monkeypatch.setattr(reader, "_PASSAGES_PER_PART", 2)

    counts = Counter[Remark]()
    parts = [part.parse(counts) for part in documents_of(io.BytesIO(content), Format(FileKind.PDF), "", "a.pdf")]

    assert len(parts) == 3
    assert "".join(parts) == whole_text
    assert counts == whole_counts == {remarks.DAMAGED: 1}


def test_the_parts_of_a_pdf_are_one_document(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.data.gather.extracted", lambda *_: iter(["A long ", "book."]))

    parts = list(parts_in(io.BytesIO(), DataFile(path=b"a.pdf"), None))

    assert parts == [(b"A long ", False), (b"book.", False), (b"\n", True)]
