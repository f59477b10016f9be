"""Garbage in a document of any format is left out and counted, and real text in any script stays as it is."""

import gettext
import io
import random
from collections import Counter
from pathlib import Path

import pycountry
import pytest

from peers.data.gather import DataFile, documents_in
from peers.documents.garbage import without_garbage
from peers.documents.remarks import Remark, Remarks

GERMAN = "Die Größe der Fähre"
RUSSIAN = "Паром отправляется в девять часов"
JAPANESE = "こんにちは、フェリーは九時に出発します"
CHINESE = "渡轮每天早上九点从码头出发前往对岸"


def clean(text: str) -> tuple[str, dict[str, int]]:
    """Return the text without garbage, and the counts by the first word of each remark."""
    counts = Counter[Remark]()
    cleaned = without_garbage(text, counts)
    assert all(remark.remedy for remark in counts)
    return cleaned, {remark.what.split()[0].rstrip(","): count for remark, count in counts.items()}


@pytest.mark.parametrize(
    ("text", "written_as", "read_as"),
    [
        (GERMAN, "utf-8", "cp1252"),
        (GERMAN, "utf-8", "latin-1"),
        (GERMAN, "utf-8", "mac_roman"),
        ("It\N{RIGHT SINGLE QUOTATION MARK}s late", "utf-8", "cp1252"),
        (RUSSIAN, "utf-8", "cp1251"),
        (RUSSIAN, "utf-8", "cp1252"),
        (RUSSIAN, "cp1251", "cp1252"),
        (RUSSIAN, "koi8-r", "latin-1"),
        ("Αύριο αναχωρεί στις εννέα", "cp1253", "cp1252"),
        ("המעבורת יוצאת בתשע בבוקר", "cp1255", "cp1252"),
        (JAPANESE, "utf-8", "cp1252"),
        (JAPANESE, "utf-8", "cp932"),
        (JAPANESE, "cp932", "cp1252"),
        (CHINESE, "utf-8", "gbk"),
        (CHINESE, "gbk", "cp1252"),
        ("여객선은 아홉 시에 출발합니다", "euc-kr", "cp1252"),
    ],
)
def test_a_line_in_a_wrong_encoding_is_left_out(text: str, written_as: str, read_as: str) -> None:
    mojibake = text.encode(written_as).decode(read_as, "replace")

    assert clean(f"{text}\n{mojibake}\nEnd") == (f"{text}\nEnd", {"lines": 1})


@pytest.mark.parametrize(
    ("garbage", "rest"),
    [
        (JAPANESE.encode("iso2022_jp").decode(), ""),
        (JAPANESE.encode("iso2022_jp").decode().replace("\x1b", ""), ""),
        ("\x1b[1;31mred", "red"),
        ("(cid:51)(cid:72)", ""),
        ("(cid:51)(cid: is a prefix)", "(cid: is a prefix)"),
        ("=?utf-8?B?RsOkaHJl?=", ""),
        ("=D0=9F=D0=B0=D1=80=D0=BE=D0=BC", ""),
    ],
)
def test_escape_sequences_are_left_out(garbage: str, rest: str) -> None:
    assert clean(f"[{garbage}]") == (f"[{rest}]", {"escape": 1})


@pytest.mark.parametrize("character", "\x00\x08\x7f\x92\ue001\U000f0001\ufffd\uffff\ud800\U000e0041", ids=ascii)
def test_a_character_without_meaning_costs_only_itself(character: str) -> None:
    assert clean(f"The fer{character}ry leaves") == ("The ferry leaves", {"control": 1})


def test_two_numbers_do_not_become_one() -> None:
    assert clean("pages 10\ufffd12") == ("pages 10 12", {"control": 1})


def test_a_line_that_is_mostly_lost_is_left_out() -> None:
    lost = f"{RUSSIAN}, 9!".encode("cp1251").decode(errors="replace")

    assert clean(f"Start\n{lost}\nEnd")[0] == "Start\nEnd"


def test_a_message_in_invisible_tags_is_left_out() -> None:
    hidden = "".join(chr(0xE0000 + ord(letter)) for letter in "a secret message")

    assert clean(f"Hello{hidden}") == ("Hello", {"control": 16})


def test_line_ends_and_bullets_of_word_are_no_garbage() -> None:
    assert clean("\ufeffa\r\nb\fc\n\uf0b7\td") == ("a\nb\nc\n\N{BULLET}\td", {})


@pytest.mark.parametrize(
    "text",
    [
        "MAÇÃ VERDE E IRMÃ MAIS VELHA, SÃO PAULO",
        "«L'ÉTÉ» À CÔTÉ\xa0! ÂGE\xa0: 12 ans…",
        "„Spaß“ und »Gruß«, GRÖSSE ½ × ¾ ± 5 °C, 50 µg/m³",  # noqa: RUF001
        "Þú átt þó æðið; jäääär, töööö, hääyöaie",
        "ВІДПОВІДЬ: Ні, ЦІ РІЧКИ «СІРІ»",  # noqa: RUF001
        "Người Việt ở Đà Nẵng ÂM NHẠC ĐÃ VỀ",
        "می\u200cخواهم \u200f(۱۲) क्\u200dष ᠮᠣᠩ\u180eᠠ ภาษา\u200bไทย",  # noqa: RUF001
        "葛\U000e0100城 𠮷野家 哈哈哈哈哈哈哈哈哈哈 魑魅魍魎 ｶﾀｶﾅ",
        "\U0001f3f4\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f 👩\u200d🔬 ❤\ufe0f",
        "┌──┬──┐ ∑ √π ≈ ∞ ¯\\_(ツ)_/¯",
        "echo $BUILDS(B) a=C3 x=?y",
    ],
)
def test_unusual_text_stays(text: str) -> None:
    assert clean(text) == (text, {})


def test_the_names_of_countries_stay_in_over_a_hundred_languages() -> None:
    catalogues = sorted(Path(pycountry.LOCALES_DIR).glob("*/LC_MESSAGES/iso3166-1.mo"))
    assert len(catalogues) > 100

    for path in catalogues:
        translations = gettext.GNUTranslations(io.BytesIO(path.read_bytes()))
        names = "\n".join(translations.gettext(country.name) for country in pycountry.countries)
        assert clean(names)[1] == {}, path


def test_random_text_never_grows_and_is_valid_unicode() -> None:
    rng = random.Random(1)
    pieces = [*"\x1b$B()[m=?\n \x0e\x0f1aÃ¶\ufffd\ud800\ue000港\U000e0067\U0001f3f4", "(cid:1)", "=D0"]

    for _ in range(1000):
        text = "".join(rng.choices(pieces, k=rng.randrange(40)))
        cleaned, _ = clean(text)
        assert len(cleaned.encode().decode()) <= len(text)
        assert "\x1b" not in cleaned


def test_the_file_with_garbage_is_named() -> None:
    page = f"<p>{GERMAN}<p>{GERMAN.encode().decode('cp1252')}".encode()
    remarks = Remarks()

    texts = list(documents_in(io.BytesIO(page), DataFile(path=b"a.html"), remarks))

    assert texts == [GERMAN]
    assert "wrong encoding are left out: 1 in a.html; save the document again" in remarks.lines[0]


def test_misread_hebrew_is_recognised_although_its_words_are_short() -> None:
    line = "משרד האוצר דוח".encode("cp1255").decode("cp1252")

    assert without_garbage(f"Report\n{line}", Counter()) == "Report"
