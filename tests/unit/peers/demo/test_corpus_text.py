"""Tests how the demo cleans downloaded paragraphs, and chooses those to train on and those to hold out for scoring."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.demo.text import cleaning

ENGLISH = "If you want to protect the contents, choose the box and use a password for the section."
COPY_CHARS = 50
"""A paragraph counts as a copy of a held-out one if they share a run of this many characters."""


def test_clean_joins_lines_and_removes_space_inside_japanese_only() -> None:
    assert cleaning.clean("  a\n  b\u00a0c ") == "a b c"
    assert cleaning.clean("設定でき\nます。 この bash は") == "設定できます。この bash は"
    assert cleaning.clean("이\n장에서는") == "이 장에서는"
    assert cleaning.clean("u\u0308ber") == "über"


@pytest.mark.parametrize(
    ("language", "paragraph"),
    [
        ("de", "Der Befehl wird nicht ausgeführt, wenn die Datei fehlt."),
        ("fr", "La commande est réexécutée avec le nom du fichier."),
        ("vi", "Bạn có thể cài đặt hệ thống này với một đĩa."),
        ("id", "Perintah ini akan menampilkan berkas yang dipilih."),
        ("ja", "ファイルを表示します。"),
        ("ko", "파일을 표시합니다."),
    ],
)
def test_a_paragraph_in_its_language_is_kept_and_english_is_not(language: str, paragraph: str) -> None:
    assert cleaning.is_in_language(language, paragraph)
    assert not cleaning.is_in_language(language, ENGLISH)


def test_every_paragraph_is_kept_for_an_unknown_language() -> None:
    assert cleaning.is_in_language("xx", "a language nobody listed")
    assert cleaning.is_in_language("xx", ENGLISH)


def test_select_keeps_the_first_of_equal_paragraphs_and_drops_short_and_undecodable_ones() -> None:
    raw = ["zwei  Wörter mehr", "kurz", "eins und zwei", "zwei Wörter\nmehr", "kaputt \ufffd kaputt"]

    assert cleaning.select(raw, min_chars=6) == ["zwei Wörter mehr", "eins und zwei"]


@given(
    shared=st.text("abcdef ", min_size=COPY_CHARS, max_size=COPY_CHARS),
    before=st.text("ghij", max_size=60),
    after=st.text("klmn", max_size=60),
)
def test_a_copy_is_found_wherever_the_shared_run_begins(shared: str, before: str, after: str) -> None:
    copy = before + shared + after
    unrelated = "x" * 80
    held_out = "y" * 13 + shared + "z" * 7

    assert cleaning.without_copies([copy, unrelated], [held_out], COPY_CHARS) == [unrelated]


def test_short_paragraphs_are_copies_only_when_equal() -> None:
    assert cleaning.without_copies(["Abbrechen", "Abbruch"], held_out=["Abbrechen"], run_chars=COPY_CHARS) == [
        "Abbruch"
    ]


def test_size_limit_counts_bytes_with_newlines() -> None:
    paragraphs = ["ää", "bbb", "c"]  # With their newlines, these have 5, 4 and 2 bytes.

    assert cleaning.take_within_limit(paragraphs, limit_bytes=5) == ["ää"]
    assert cleaning.take_within_limit(paragraphs, limit_bytes=9) == ["ää", "bbb"]


def test_about_a_tenth_is_held_out() -> None:
    messages = [f"message {number}" for number in range(2000)]

    held_out = [message for message in messages if cleaning.in_held_out_tenth(message)]

    assert 150 < len(held_out) < 250
