"""Tests decoding text files.

UTF-8 and encodings with a byte order mark are read as they are. Other files are refused with a guess at their code
page, which the user can then name explicitly.
"""

# ruff: noqa: RUF001 - letters of many scripts look alike
import pytest

from swarm.text.code_pages import likely_encoding
from swarm.text.decoding import NotTextError, decode_chunks, is_encoding

SENTENCES = [
    ("cp1252", "Der Rat hat den Entwurf geprüft und zurückgegeben."),
    ("cp1252", "The fee is £5 for 3 m²."),
    ("cp850", "Die Länder beschließen über den Antrag."),
    ("latin-1", "Le conseil a déjà étudié la proposition à Genève."),
    ("latin-1", "Voilà, c'est ça."),
    ("mac_roman", "Le conseil a déjà étudié la proposition à Genève."),
    ("cp1252", "¿Dónde está el niño? Mañana habrá una reunión."),
    ("cp1252", "Rådet har läst förslaget och återlämnat det."),
    ("cp1250", "Rada zwróciła się już do posłów."),
    ("iso8859_2", "Społeczność międzynarodowa śledzi wyniki."),
    ("cp1250", "Rada návrh přečetla a vrátila."),
    ("cp1250", "A tanács megvizsgálta a javaslatot, és elfogadta őt."),
    ("cp1254", "Kurul öneriyi inceledi ve yarın geri gönderecek, çünkü ışık yoktu."),
    ("cp1257", "Taryba svarstė pasiūlymą ir grąžino jį."),
    ("cp1251", "Совет рассмотрел предложение."),
    ("koi8_r", "Совет рассмотрел предложение."),
    ("cp1253", "Το συμβούλιο εξέτασε την πρόταση."),
    ("cp932", "評議会は提案を検討しました。"),
    ("gb18030", "理事会审议了这项提案。"),
    ("big5", "理事會審議了這項提案。"),
    ("cp949", "이사회는 그 제안을 검토했습니다."),
]


@pytest.mark.parametrize(("encoding", "sentence"), SENTENCES)
def test_one_sentence_is_enough_to_tell_its_code_page(encoding: str, sentence: str) -> None:
    """Many code pages agree on a sentence's letters, so any guess that gives the sentence back is right."""
    data = sentence.encode(encoding)

    guess = likely_encoding(data)

    assert guess
    assert data.decode(guess) == sentence


@pytest.mark.parametrize(("encoding", "sentence"), SENTENCES)
def test_refusal_names_the_line_and_a_code_page_with_which_decoding_succeeds(encoding: str, sentence: str) -> None:
    data = sentence.encode(encoding)
    guess = likely_encoding(data)

    with pytest.raises(NotTextError, match=f"line 3: not UTF-8 text, but probably {guess}") as refusal:
        list(decode_chunks([b"one\ntwo\n" + data]))

    assert refusal.value.likely == guess
    assert "".join(decode_chunks([data], guess)) == sentence


@pytest.mark.parametrize("prefix", ["", "a"], ids=["even offset", "odd offset"])
def test_a_long_line_may_be_cut_within_a_character(prefix: str) -> None:
    line = prefix + "評議会は提案を検討しました。" * 400  # each of these characters has two bytes
    without_last_byte = line.encode("cp932")[:-1]

    assert likely_encoding(without_last_byte) == "cp932"


@pytest.mark.parametrize("data", [bytes(range(256)) * 4, b"plain"], ids=["noise", "ascii"])
def test_noise_and_plain_ascii_have_no_code_page(data: bytes) -> None:
    assert likely_encoding(data) == ""


def split_into_chunks(data: bytes, chunk_bytes: int) -> list[bytes]:
    return [data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("chunk_bytes", [1, 3, 64, 1000])
def test_character_split_across_chunks_is_decoded_intact(encoding: str, chunk_bytes: int) -> None:
    text = "Größe 三つ目 👩‍🔬\r\n" * 20
    chunks = split_into_chunks(text.encode(encoding), chunk_bytes)

    assert "".join(decode_chunks(chunks)) == text


POLISH = "Zażółć gęślą jaźń\n" * 5
JAPANESE = "三つ目 テスト\n" * 5
NAMED_ENCODINGS = pytest.mark.parametrize(
    ("named_encoding", "text"),
    [("cp1250", POLISH), ("cp932", JAPANESE), ("gb18030", JAPANESE), ("utf-16-le", POLISH), ("utf-16", POLISH)],
    ids=["cp1250", "cp932", "gb18030", "utf-16-le", "utf-16"],
)


@NAMED_ENCODINGS
def test_named_encoding_is_used_for_text_without_a_byte_order_mark(named_encoding: str, text: str) -> None:
    # Python's "utf-16" would write a byte order mark.
    data = text.encode("utf-16-le" if named_encoding == "utf-16" else named_encoding)

    assert "".join(decode_chunks(split_into_chunks(data, chunk_bytes=1), named_encoding)) == text


@pytest.mark.parametrize("named_encoding", ["cp1252", "latin-1", "cp932", "gb18030", "iso2022_jp", "utf-16", "cp037"])
@pytest.mark.parametrize("text", ["Only ASCII.\n", "One café.\n", POLISH, JAPANESE], ids=["ascii", "one", "pl", "ja"])
@pytest.mark.parametrize("chunk_bytes", [1, 1000])
def test_valid_utf8_is_utf8_whatever_encoding_is_named(named_encoding: str, text: str, chunk_bytes: int) -> None:
    assert "".join(decode_chunks(split_into_chunks(text.encode(), chunk_bytes=chunk_bytes), named_encoding)) == text


@pytest.mark.parametrize("saved_as", ["utf-8", "cp1252"])
@pytest.mark.parametrize("ending", ["é", "é and “more”.\n"])
def test_the_first_letter_beyond_ascii_may_come_late(saved_as: str, ending: str) -> None:
    text = "a" * (2**18 - 1) + ending  # the letter straddles two chunks

    assert "".join(decode_chunks(split_into_chunks(text.encode(saved_as), chunk_bytes=2**16), "cp1252")) == text


def test_an_encoding_of_seven_bits_is_not_taken_for_ascii() -> None:
    assert "".join(decode_chunks([JAPANESE.encode("iso2022_jp")], "iso2022_jp")) == JAPANESE


@NAMED_ENCODINGS
def test_byte_order_mark_overrides_the_named_encoding(named_encoding: str, text: str) -> None:
    utf8_with_mark = text.encode("utf-8-sig")

    assert "".join(decode_chunks([utf8_with_mark], named_encoding)) == text


@pytest.mark.parametrize(
    ("data", "named_encoding", "cause"),
    [
        ("plain words".encode("utf-16-le"), "", "line 1: not UTF-8 text, but probably utf-16-le without a byte-order"),
        ("plain words".encode("utf-16-be"), "", "probably utf-16-be"),
        ("plain words".encode("utf-16-le"), "cp1252", "line 1: not cp1252 text, but probably utf-16-le"),
        ("Zażółć\ngęślą ".encode() + b"\xff hier", "cp1250", "line 2: a damaged character in UTF-8 text"),
        (b"one\n\x81", "cp1250", "line 2: not cp1250 text"),  # cp1250 has no character for this byte
        ("größer\nals ".encode() + b"\xff hier", "", "line 2: a damaged character in UTF-8 text"),
        ("größer".encode()[:-3], "", "line 1: a damaged character"),  # it ends in the middle of the ß
        (b"caf\xe9", "", "line 1: not UTF-8 text, but probably cp1252"),
        # The first bytes of files that are not text at all.
        (b"\x1f\x8b\x08\x00", "", "packed with gzip"),
        (b"PK\x03\x04 and more", "cp1250", "an office program"),
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:0", "", "git lfs pull"),
    ],
)
def test_text_of_uncertain_encoding_is_refused_with_the_cause(data: bytes, named_encoding: str, cause: str) -> None:
    with pytest.raises(NotTextError) as refusal:
        list(decode_chunks([data], named_encoding))

    assert cause in str(refusal.value)


@pytest.mark.parametrize("name", ["cp1250", "Windows-1250", "latin-1", "ISO-8859-2", "shift_jis", "utf-16"])
def test_text_encodings_are_accepted_by_name(name: str) -> None:
    assert is_encoding(name)


@pytest.mark.parametrize("name", ["", "cp99999", "rot13", "hex", "idna", "unicode_escape", "a\0b"])
def test_unknown_names_and_pythons_other_codecs_are_no_encodings(name: str) -> None:
    assert not is_encoding(name)
