"""Decoding text files: encodings with a byte order mark are read, and others are refused with the likely code page."""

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
    """Many code pages agree on a sentence's letters. The code page that is named must give the sentence back."""
    data = sentence.encode(encoding)
    likely = likely_encoding(data)
    assert likely
    assert data.decode(likely) == sentence
    with pytest.raises(NotTextError, match=f"line 3: not UTF-8 text, but probably {likely}") as refusal:
        list(decode_chunks([b"one\ntwo\n" + data]))
    assert refusal.value.likely == likely
    assert "".join(decode_chunks([data], likely)) == sentence


@pytest.mark.parametrize("before", ["", "a"])
def test_a_long_line_may_be_cut_within_a_character(before: str) -> None:
    assert likely_encoding((before + "評議会は提案を検討しました。" * 400).encode("cp932")[:-1]) == "cp932"


def test_noise_has_no_code_page() -> None:
    assert likely_encoding(bytes(range(256)) * 4) == ""
    assert likely_encoding(b"plain") == ""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("size", [1, 3, 64, 1000])
def test_character_split_across_chunks_is_decoded_intact(encoding: str, size: int) -> None:
    text = "Größe 三つ目 👩‍🔬\r\n" * 20
    data = text.encode(encoding)
    assert "".join(decode_chunks(data[start : start + size] for start in range(0, len(data), size))) == text


@pytest.mark.parametrize("encoding", ["cp1250", "cp932", "gb18030", "utf-16-le", "utf-16"])
def test_given_code_page_is_used_for_text_without_a_byte_order_mark(encoding: str) -> None:
    text = "三つ目 テスト\n" * 5 if encoding in ("cp932", "gb18030") else "Zażółć gęślą jaźń\n" * 5
    data = text.encode("utf-16-le" if encoding == "utf-16" else encoding)
    assert "".join(decode_chunks((data[n : n + 1] for n in range(len(data))), encoding)) == text
    assert "".join(decode_chunks([text.encode("utf-8-sig")], encoding)) == text, "a mark is certain"


@pytest.mark.parametrize(
    ("data", "encoding", "cause"),
    [
        ("plain words".encode("utf-16-le"), "", "line 1: not UTF-8 text, but probably utf-16-le without a byte-order"),
        ("plain words".encode("utf-16-be"), "", "probably utf-16-be"),
        ("Zażółć\ngęślą jaźń".encode(), "cp1250", "line 1: UTF-8 text, not cp1250"),
        (b"one\n\x81", "cp1250", "line 2: not cp1250 text"),
        ("größer\nals ".encode() + b"\xff hier", "", "line 2: a damaged character in UTF-8 text"),
        ("größer".encode()[:-3], "", "line 1: a damaged character"),
        (b"caf\xe9", "", "line 1: not UTF-8 text, but probably cp1252"),
        (b"\x1f\x8b\x08\x00", "", "packed with gzip"),
        (b"PK\x03\x04 and more", "cp1250", "an office program"),
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:0", "", "git lfs pull"),
    ],
)
def test_text_of_uncertain_encoding_is_refused_with_the_cause(data: bytes, encoding: str, cause: str) -> None:
    with pytest.raises(NotTextError) as refusal:
        list(decode_chunks([data], encoding))
    assert cause in str(refusal.value)


def test_only_text_encodings_are_accepted_by_name() -> None:
    assert all(map(is_encoding, ("cp1250", "Windows-1250", "latin-1", "ISO-8859-2", "shift_jis", "utf-16")))
    assert not any(map(is_encoding, ("", "cp99999", "rot13", "hex", "idna", "unicode_escape", "a\0b")))
