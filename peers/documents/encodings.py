"""Decodes web pages and mail as browsers and mail programs do.

Labels follow the WHATWG Encoding Standard (https://encoding.spec.whatwg.org), whose table `webencodings` holds. A label
there stands for the widest form of its encoding, because programs declare Shift_JIS or GB2312 and then write whatever
their system has. Python's codecs are narrower in places, so this module adds the missing characters.
"""

import codecs
import re
from collections import Counter
from contextlib import suppress

import webencodings

from peers.documents.remarks import Remark
from swarm.text.decoding import detect_byte_order_mark, is_encoding

BAD_CHARACTERS = Remark("characters that are invalid in their text's encoding are replaced")
UNKNOWN_ENCODING = Remark("texts that declare an unknown encoding are left out", "save them as UTF-8")
WRONG_ENCODING = Remark("texts that are not in the encoding that they declare are left out", "save them as UTF-8")
UNDECLARED_ENCODING = Remark(
    "texts that declare no encoding, and are neither UTF-8 nor Western European, are left out",
    "name their `encoding` in the policy",
)
GUESSED_ENCODING = Remark("texts in an unknown encoding are read as cp1252", "name the right `encoding` in the policy")
VISUAL_ORDER = Remark("Hebrew texts that are stored backwards are left out", "convert them to logical order")

_REPLACEMENT = "\N{REPLACEMENT CHARACTER}"
_MAX_LABEL_CHARACTERS = 40
_SAMPLE_SIZE = 2**16
"""How many bytes or characters a guess is based on."""
_TOLERATED_BAD_CHARACTERS = 8
_MAX_BAD_SHARE = 0.2
"""A text in which a larger share is invalid is in another encoding, so its other characters are wrong as well."""

_EMPTY_LABELS = frozenset(
    ("", "us-ascii", "ascii", "ansi_x3.4-1968", "unknown", "unknown-8bit", "x-unknown", "x-user-defined", "default")
)
"""What programs declare when they do not know the encoding."""
_CODECS_BY_LABEL = {
    # Browsers refuse these encodings, but mail programs read them.
    **dict.fromkeys(("utf-7", "utf7", "unicode-1-1-utf-7", "unicode-2-0-utf-7", "csunicode11utf7"), "utf-7"),
    **dict.fromkeys(("iso-2022-kr", "csiso2022kr"), "iso2022_kr"),
    "hz-gb-2312": "hz",
    # Windows and Java use these names.
    **dict.fromkeys(("cp50220", "cp50221", "cp50222", "iso-2022-jp-ms"), "iso2022_jp"),
    **dict.fromkeys(("cp51932", "eucjp-ms", "eucjp-win"), "euc_jp"),
    "x-windows-949": "cp949",
    "x-windows-950": "big5hkscs",
    # The standard takes this label for little-endian, whereas mail may have either byte order.
    "utf-16": "utf-16",
}
_WIDER_CODECS = {
    "iso8859-1": "cp1252",
    "shift_jis": "cp932",
    "euc_kr": "cp949",
    **dict.fromkeys(("gb2312", "gbk"), "gb18030"),
    **dict.fromkeys(("big5", "cp950"), "big5hkscs"),
    **dict.fromkeys(("iso2022_jp_1", "iso2022_jp_ext"), "iso2022_jp"),
}
_DOUBLE_BYTE_CODECS = ("cp932", "euc_jp", "cp949", "gb18030", "big5hkscs")
_CODECS_THAT_RESEMBLE_UTF8 = (*_DOUBLE_BYTE_CODECS, "cp1251", "cp874")
"""A word in one of these is sometimes valid UTF-8 by chance."""

_BROWSER_ERRORS = "tapestry-browser"
_MISSING_BYTES = {("gb18030", 0x80): "\N{EURO SIGN}"}
_ASCII_BYTES = bytes(range(0x80))
_RUN_BEYOND_ASCII = re.compile(rb"[\x80-\xff]{3,}")

_JAPANESE_ESCAPE = re.compile(rb"\x1b\$[@B]")
_ISO_2022_JP_RUN = re.compile(rb"(\x1b(?:\$\(?[@BD]|\([BHIJ]|&@)|[\x0e\x0f]|\A)([^\x1b\x0e\x0f]*)|\x1b([^\x1b]*)")
_SET_HIGH_BIT = bytes(code | 0x80 if 0x21 <= code <= 0x7E else code for code in range(256))

_HEBREW_FINAL_LETTER_FIRST = re.compile(r"(?<![א-ת])[ךםןףץ][א-ת]")
_HEBREW_FINAL_LETTER_LAST = re.compile(r"[א-ת][ךםןףץ](?![א-ת])")


def decode(data: bytes, declared: str, encoding: str, counts: Counter[Remark]) -> str:
    """Return the text of `data`, or an empty string if it would be garbage. Every loss is counted.

    A byte-order mark decides first. Valid UTF-8 comes next, because labels are often wrong and other text is hardly
    ever valid UTF-8. Then comes the declared encoding, and last the policy's.

    Args:
        data: The encoded text.
        declared: The label that the document gives, such as "x-sjis", or an empty string.
        encoding: The data set's `encoding` in the policy, or an empty string.
        counts: Receives the remarks.
    """
    marked_codec, mark_bytes = detect_byte_order_mark(data)
    if mark_bytes:
        return _decode_declared(data[mark_bytes:], marked_codec, counts)

    label = declared.strip(" \t\r\n\f\"';").lower()
    is_declared = label not in _EMPTY_LABELS
    codec = _find_codec(label) if is_declared else ""
    if codec.startswith(("utf-16", "utf-32")):
        codec = "utf-8" if _was_converted_to_utf8(data) else _with_byte_order(data, codec)
        return _decode_declared(data, codec, counts)
    if data.isascii():
        return _decode_seven_bit(data, codec, counts)

    with suppress(UnicodeDecodeError):
        text = data.decode("utf-8")
        if not _is_utf8_by_chance(data, text, codec):
            return text

    if is_declared and not codec:
        counts[UNKNOWN_ENCODING] += 1
        return ""
    if is_declared and codec != "utf-8":
        return _decode_declared(data, codec, counts)
    if _is_damaged_utf8(data):
        return _decode_declared(data, "utf-8", counts)
    if encoding or is_declared:
        return _decode_declared(data, _find_codec(encoding.lower()) or "utf-8", counts)
    return _decode_undeclared(data, counts)


def _find_codec(label: str) -> str:
    """Return the name of Python's widest codec for a label in lower case, or an empty string if there is none."""
    if len(label) > _MAX_LABEL_CHARACTERS or not label.isascii():
        return ""
    if label in _CODECS_BY_LABEL:
        return _CODECS_BY_LABEL[label]

    standard = webencodings.lookup(label)
    if standard is not None and standard.name != "replacement":
        codec = standard.codec_info.name
    elif is_encoding(label):  # such as the code pages of DOS
        codec = codecs.lookup(label).name
    else:
        return ""
    return _WIDER_CODECS.get(codec, codec)


def _was_converted_to_utf8(data: bytes) -> bool:
    """Return whether lines that are labelled as UTF-16 lack its zeros, as those of a converted file of mail do."""
    return data.endswith(b"\n") and b"\0" not in data and "\ufffd" not in data.decode("utf-8", "replace")


def _with_byte_order(data: bytes, codec: str) -> str:
    """Return the codec for UTF-16 or UTF-32 without a byte-order mark. The zeros of ASCII characters show the order."""
    if codec.endswith(("-le", "-be")):
        return codec
    sample = data[:_SAMPLE_SIZE]
    width_bytes = 2 if codec == "utf-16" else 4
    leading_zeros = sample[::width_bytes].count(0)
    trailing_zeros = sample[width_bytes - 1 :: width_bytes].count(0)
    return f"{codec}-be" if leading_zeros > trailing_zeros else f"{codec}-le"


def _decode_seven_bit(data: bytes, codec: str, counts: Counter[Remark]) -> str:
    """Decode bytes that are either ASCII, whatever their label, or in an encoding that only looks like it."""
    if _JAPANESE_ESCAPE.search(data) and not codec.startswith("iso2022_jp"):
        codec = "iso2022_jp"
    if b"\x1b$" in data and not codec.startswith("iso2022"):  # such as ISO-2022-CN, for which Python has no codec
        counts[UNKNOWN_ENCODING] += 1
        return ""
    return _decode_declared(data, codec or "ascii", counts)


def _is_utf8_by_chance(data: bytes, as_utf8: str, codec: str) -> bool:
    """Return whether valid UTF-8 is more likely a word or two in the declared encoding, as in a short subject."""
    extra_bytes = len(data) - len(as_utf8)
    if codec not in _CODECS_THAT_RESEMBLE_UTF8 or extra_bytes > 3:
        return False
    has_only_pairs = max(as_utf8) < "\u0800"
    return has_only_pairs and _REPLACEMENT not in data.decode(codec, "replace")


def _is_damaged_utf8(data: bytes) -> bool:
    """Return whether the valid multi-byte characters of UTF-8 outweigh the invalid bytes."""
    valid_text = data.decode("utf-8", "ignore")
    valid_bytes = len(valid_text.encode())
    return valid_bytes - len(valid_text) > len(data) - valid_bytes


def _decode_undeclared(data: bytes, counts: Counter[Remark]) -> str:
    """Read text as cp1252, unless whole words lie beyond ASCII, as they do in every script but Latin."""
    bytes_beyond_ascii = len(data.translate(None, _ASCII_BYTES))
    bytes_in_runs = sum(len(run[0]) for run in _RUN_BEYOND_ASCII.finditer(data))
    if 3 * bytes_in_runs > bytes_beyond_ascii:
        counts[UNDECLARED_ENCODING] += 1
        return ""
    counts[GUESSED_ENCODING] += 1
    return _decode_declared(data, "cp1252", counts)


def _decode_declared(data: bytes, codec: str, counts: Counter[Remark]) -> str:
    """Decode with a known codec. An invalid character becomes one replacement character."""
    if codec == "iso2022_jp":
        text = _decode_iso_2022_jp(data)
    elif codec in _DOUBLE_BYTE_CODECS:
        text = data.decode(codec, _BROWSER_ERRORS)
    elif codec == "utf-7":  # Python's codec lets half a surrogate pair through
        text = re.sub("[\ud800-\udfff]", _REPLACEMENT, data.decode(codec, "replace"))
    else:
        text = data.decode(codec, "replace")

    bad_characters = text.count(_REPLACEMENT)
    if bad_characters > max(_TOLERATED_BAD_CHARACTERS, _MAX_BAD_SHARE * len(text)):
        counts[WRONG_ENCODING] += 1
        return ""
    if codec == "iso8859-8" and _is_hebrew_backwards(text):
        counts[VISUAL_ORDER] += 1
        return ""
    if bad_characters:
        counts[BAD_CHARACTERS] += bad_characters
    return text


def _is_hebrew_backwards(text: str) -> bool:
    """Return whether Hebrew is stored from left to right, so that the final forms of letters begin its words."""
    final_first = sum(1 for _ in _HEBREW_FINAL_LETTER_FIRST.finditer(text))
    final_last = sum(1 for _ in _HEBREW_FINAL_LETTER_LAST.finditer(text))
    return final_first > final_last


def _decode_iso_2022_jp(data: bytes) -> str:
    """Decode ISO-2022-JP as Windows writes it: with the characters of NEC and IBM, and with half-width katakana.

    Each escape sequence selects a character set. EUC-JP has the same sets, and marks them by the high bit instead.
    """
    euc = bytearray()
    for run in _ISO_2022_JP_RUN.finditer(data):
        escape, characters, after_unknown_escape = run.groups()
        if escape is None:
            euc += b"\xff" + after_unknown_escape  # invalid in EUC-JP too
        elif escape.endswith(b"D"):  # the rare kanji of JIS X 0212
            for start in range(0, len(characters), 2):
                euc += b"\x8f" + characters[start : start + 2].translate(_SET_HIGH_BIT)
        elif escape.startswith(b"\x1b$"):
            euc += characters.translate(_SET_HIGH_BIT)
        elif escape in (b"\x1b(I", b"\x0e"):
            euc += _half_width_katakana_as_euc(characters.translate(_SET_HIGH_BIT))
        else:
            euc += _half_width_katakana_as_euc(characters)
    return euc.decode("euc_jp", _BROWSER_ERRORS)


def _half_width_katakana_as_euc(characters: bytes) -> bytes:
    """Put the prefix of half-width katakana before every byte beyond ASCII."""
    if characters.isascii():
        return characters
    return re.sub(rb"(?=[\x80-\xff])", b"\x8e", characters)


def _recover_character(error: UnicodeError) -> tuple[str, int]:
    """Return the character that a double-byte codec has failed on, and the position at which to go on.

    Python's own handler skips one byte. It then takes the character's second byte for the first of another, and
    garbles the rest of the sentence.
    """
    assert isinstance(error, UnicodeDecodeError)
    codec = error.encoding
    start = error.start
    first_byte = error.object[start]
    if not 0x81 <= first_byte <= 0xFE:
        return _MISSING_BYTES.get((codec, first_byte), _REPLACEMENT), start + 1

    length = 3 if (codec, first_byte) == ("euc_jp", 0x8F) else 2
    sequence = error.object[start : start + length]
    with suppress(UnicodeDecodeError):
        if codec == "big5hkscs":
            return sequence.decode("cp950"), start + length
        if codec == "euc_jp" and len(sequence) == 2 and min(sequence) >= 0xA1 and max(sequence) <= 0xFE:
            return _euc_as_shift_jis(sequence).decode("cp932"), start + length

    # An ASCII byte is never lost with the bad character, since it may end a line or begin a tag.
    return _REPLACEMENT, start + len(sequence.rstrip(_ASCII_BYTES))


def _euc_as_shift_jis(pair: bytes) -> bytes:
    """Return the same position of JIS X 0208 in Shift_JIS, whose Windows form has the characters of NEC and IBM."""
    position = (pair[0] - 0xA1) * 94 + pair[1] - 0xA1
    lead, trail = divmod(position, 188)
    lead_offset = 0x81 if lead < 0x1F else 0xC1
    trail_offset = 0x40 if trail < 0x3F else 0x41
    return bytes((lead + lead_offset, trail + trail_offset))


codecs.register_error(_BROWSER_ERRORS, _recover_character)
