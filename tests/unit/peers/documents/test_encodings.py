"""Web pages and mail are decoded as browsers decode them, and whatever cannot be decoded is counted."""

import random
from collections import Counter

import pytest
import webencodings

from peers.documents import encodings
from peers.documents.remarks import Remark


def decode(data: bytes, declared: str, encoding: str = "") -> tuple[str, dict[Remark, int]]:
    counts = Counter[Remark]()
    text = encodings.decode(data, declared, encoding, counts)
    return text, dict(counts)


@pytest.mark.parametrize(
    ("label", "codec", "text"),
    [
        ("iso-8859-8-i", "iso8859-8", "שלום לכם"),
        ("x-sjis", "cp932", "①髙橋ｶﾅ"),
        ("Shift_JIS", "cp932", "㈱山﨑"),
        ("euc-kr", "cp949", "똠방각하"),
        ("ks_c_5601-1987", "cp949", "똠방각하"),
        ("big5", "big5hkscs", "佢哋嘅"),
        ("big5", "cp950", "五€恒"),
        ("gb2312", "gb18030", "朱镕基𠀀"),
        ("gb2312", "gb18030", "图"),  # valid UTF-8 by chance
        (' "ISO-8859-1" ', "cp1252", "“5 €”"),
        ("iso-8859-9", "cp1254", "“ığ”"),
        ("tis-620", "cp874", "ท่าเรือ…"),
        ("x-mac-cyrillic", "mac-cyrillic", "Паром"),
        ("ibm850", "cp850", "Fähre"),
        ("unicode-1-1-utf-7", "utf-7", "Fähre 港"),
        ("iso-2022-kr", "iso2022_kr", "항구"),
        ("hz-gb-2312", "hz", "港口"),
        ("iso-2022-jp", "iso2022_jp_ext", "港 ｶﾅ 鷗"),
        ("utf-16", "utf-16-be", "Fähre"),
        ("utf-16", "utf-16-le", "Fähre"),
        ("iso-8859-1", "utf-8", "Łódź"),
        ("shift_jis", "utf-8", "港"),
        ("koi8-r", "utf-16", "Паром"),
        ("", "iso2022_jp", "会議は明日です"),
        ("x-martian", "ascii", "Plain text needs no label."),
    ],
)
def test_text_is_decoded_without_a_remark(label: str, codec: str, text: str) -> None:
    assert decode(text.encode(codec), label) == (text, {})


@pytest.mark.parametrize(
    ("label", "data", "text"),
    [
        ("iso-2022-jp", b"\x1b$B-!|b9A\x1b(B.", "①髙港."),
        ("iso-2022-jp", b"a\x0e6E\x0fb\xb6\xc5", "aｶﾅbｶﾅ"),
        ("euc-jp", b"\xad\xa1\xfc\xe2\xb9\xc1", "①髙港"),
        ("gbk", b"5\x80", "5€"),
    ],
)
def test_the_characters_that_windows_adds_are_decoded(label: str, data: bytes, text: str) -> None:
    assert decode(data, label) == (text, {})


@pytest.mark.parametrize(
    ("label", "bad_character"),
    [
        ("utf-8", b"\xff"),
        ("euc-jp", b"\xa9\xa1"),
        ("shift_jis", b"\x85\x9f"),
        ("euc-kr", b"\xc9\xa1"),
        ("big5", b"\x81\xa1"),
    ],
)
def test_one_bad_character_costs_one_character(label: str, bad_character: bytes) -> None:
    data = "大山".encode(label) + bad_character + "中央港口".encode(label)

    assert decode(data, label) == ("大山\ufffd中央港口", {encodings.BAD_CHARACTERS: 1})


def test_one_bad_character_in_iso_2022_jp_costs_one_character() -> None:
    assert decode(b"\x1b$B9A)!9A\x1b(B", "iso-2022-jp") == ("港\ufffd港", {encodings.BAD_CHARACTERS: 1})


def test_half_a_character_does_not_swallow_the_next_tag() -> None:
    assert decode(b"\x8d\x60\x8d<p>", "shift_jis") == ("港\ufffd<p>", {encodings.BAD_CHARACTERS: 1})


@pytest.mark.parametrize(
    ("label", "data", "remark"),
    [
        ("x-martian", b"F\xe4hre", encodings.UNKNOWN_ENCODING),
        ("base64", b"F\xe4hre", encodings.UNKNOWN_ENCODING),
        ("iso-2022-cn", b"\x1b$)A\x0e8[?Z\x0f", encodings.UNKNOWN_ENCODING),
        ("utf-8", "Паром уходит в девять".encode("cp1251"), encodings.WRONG_ENCODING),
        ("", "Паром уходит".encode("cp1251"), encodings.UNDECLARED_ENCODING),
        ("visual", "שלום לכם"[::-1].encode("iso8859-8"), encodings.VISUAL_ORDER),
    ],
)
def test_text_that_would_be_garbage_is_left_out(label: str, data: bytes, remark: Remark) -> None:
    assert decode(data, label) == ("", {remark: 1})


def test_the_policy_names_the_encoding_only_of_text_without_a_label() -> None:
    assert decode("Паром".encode("cp1251"), "us-ascii", encoding="cp1251") == ("Паром", {})
    assert decode("Паром".encode("koi8-r"), "koi8-r", encoding="cp1251") == ("Паром", {})


def test_western_text_without_a_label_is_read_with_a_remark() -> None:
    assert decode(b"Gr\xf6\xdfe", "") == ("Größe", {encodings.GUESSED_ENCODING: 1})


def test_any_bytes_under_any_label_give_text_that_can_be_stored() -> None:
    rng = random.Random(1)
    pieces = [b"\x1b$B", b"\x1b$(D", b"\x1b(I", b"\x1b", b"\x0e", b"+2D", b"~{", b"\x8f", b"a"]

    for label in [*webencodings.LABELS, "utf-7", "utf-32", "iso-2022-jp-2", "\0", "\udc80"]:
        for _ in range(10):
            data = b"".join(rng.choice([*pieces, rng.randbytes(2)]) for _ in range(rng.randrange(8)))
            text, _ = decode(data, label)

            assert text.encode().decode() == text
