"""Leaves out the garbage that a document of any format may hold, and counts it.

There are three kinds:

- *Mojibake* is text that some program has decoded with the wrong encoding, such as "GrÃ¶ÃŸe". Its line is left out.
- Escape sequences are text that no program has decoded. They are left out with what they encode.
- Control, replacement and private-use characters stand for nothing that a model could learn. Each costs only itself,
  unless they make up much of a line.

No rule asks whether text looks like a language, because that would fail first for the rarest languages.
"""

import re
from collections import Counter

from ftfy import TextFixerConfig, fix_encoding_and_explain
from ftfy.badness import is_bad

from peers.documents.remarks import Remark

_MOJIBAKE = Remark(
    "lines that were decoded with a wrong encoding are left out",
    "save the document again from its source, or set `encoding` for HTML or mail that declares none",
)
_ESCAPES = Remark("escape sequences that were never decoded are left out", "save the document again from its source")
_NO_MEANING = Remark(
    "control, replacement and private-use characters are left out",
    "if `tapestry data show FILE` shows gaps in words, save the document again from its source",
)

_LINE = re.compile(r"[^\n]+")
_LINE_END = re.compile("\r\n?|[\v\f\u2028\u2029]")
_WORD_BULLET = re.compile("(?m)^([ \t]*+)[\uf076\uf0a7\uf0a8\uf0b7\uf0d8\uf0fc](?=\\s)")
"""Word writes the bullets of its lists as private-use codes of the fonts Symbol and Wingdings."""

_CONTROLS = "\x00-\x08\x0e-\x1f\x7f-\x9f"
_PRIVATE_USE = "\ue000-\uf8ff\U000f0000-\U0010ffff"
_NOT_CHARACTERS = "\ud800-\udfff\ufdd0-\ufdef\ufffd-\uffff"
_TAGS = "\U000e0000-\U000e007f"
"""Invisible copies of ASCII. They can hide a message, and have no other use than in the flags of regions."""
_MEANINGLESS = re.compile(f"[{_CONTROLS}{_PRIVATE_USE}{_NOT_CHARACTERS}{_TAGS}]+")
_FLAG = re.compile("\U0001f3f4[\U000e0030-\U000e007a]{3,6}\U000e007f")
_MIN_MEANINGLESS_IN_LINE = 8
_MAX_MEANINGLESS_SHARE = 0.25
"""In a line with both more characters and a larger share than this, the rest is not text either."""

_ESCAPE_SEQUENCE = re.compile(
    r"""
      \x1b\$[()*+]?[@A-H] [^\x1b\n]*+ (?:\x1b\([BJ])?     # ISO 2022: East Asian text, and the switch back to ASCII
    | \x1b\(I [^\x1b\n]*+ (?:\x1b\([BJ])?                 # the same for half-width katakana
    | \x1b[()][0-Z]
    | \x0e [!-~ ]++ \x0f                                  # Korean text between shift-out and shift-in
    | \x1b\[ [0-?]*+ [ -/]*+ [@-~]                        # a terminal's colours and cursor movements
    | \x1b\] [^\x07\x1b\n]*+ (?:\x07|\x1b\\)              # a terminal's titles and links
    | (?:\(cid:\d{1,5}\))++                               # glyph numbers, as converters of PDF print them
    | =\?[\w-]{2,20}\?[BbQq]\?[!->@-~]{1,200}+\?=         # an encoded word of a mail's header
    | =[C-F][0-9A-F] (?:(?:=\n|\ )?=[89A-F][0-9A-F]){5,}+  # quoted-printable text that is not Latin
    """,
    re.VERBOSE,
)
_ESCAPE_HINTS = ("\x1b", "\x0e", "(cid:", "=?", "=C", "=D", "=E", "=F")
_JAPANESE_WITHOUT_ESCAPES = re.compile(r"\ufffd?\$B((?:[!-~]{2}){2,500}?)\ufffd?\([BJ]")
"""ISO-2022-JP from which a program has removed the escape characters."""
_KANA = re.compile("[\u3041-\u30ff]")

_FTFY = TextFixerConfig(fix_c1_controls=False)
_MAY_BE_MISREAD_UTF_8 = re.compile("[\x80-\u04ff\u2010-\u25ff]{2}|[ÂÃ] ")
"""Every character of UTF-8 that is not ASCII becomes at least two of these, of which a no-break space may be lost."""
_UPPER_LATIN_1_WORD = re.compile("[\xa1-\xff]{4,}")
_UPPER_LATIN_1_LETTER = re.compile("[\xc0-\xd6\xd8-\xf6\xf8-\xff]")
_ASCII_LETTER = re.compile("[A-Za-z]")
_MIN_UPPER_LATIN_1_LETTERS = 8
_SHIFT_JIS_AS_WESTERN = re.compile("(?:[\u201a\u0192][^\\s\u201a\u0192]){4}")
"""Each kana of Shift JIS begins with one of two bytes."""
_HAN = re.compile("[\u4e00-\u9fff]")
_EAST_ASIAN_ENCODINGS = ("cp932", "gb18030", "cp950")
_UTF_8_RUN = re.compile(rb"(?:[\xe3-\xe9\xef][\x80-\xbf]{2}){5,}")
_REPLACEMENTS_AS_GBK = "锟斤拷"
"""Two replacement characters in UTF-8, decoded as GBK."""


def without_garbage(text: str, counts: Counter[Remark]) -> str:
    """Return a document's text without its garbage, and add that to `counts`."""
    text = _LINE_END.sub("\n", text).replace("\ufeff", "")
    if not text.isascii():
        text = _WORD_BULLET.sub("\\1\N{BULLET}", text)
    text = _without_escape_sequences(text, counts)
    if text.isascii() and not _MEANINGLESS.search(text):
        return text if not text.isspace() else ""

    # Clean lines are not copied, so a clean document takes no further memory.
    pieces: list[str] = []
    copied = 0
    for match in _LINE.finditer(text):
        line = match[0]
        cleaned = _clean_line(line, counts)
        if cleaned != line:
            pieces += [text[copied : match.start()], cleaned]
            copied = match.end() if cleaned else match.end() + len("\n")
    if pieces:
        # A line end that was there before separates this part of a long document from the next.
        ending = text[len(text.rstrip("\n")) :]
        text = "".join([*pieces, text[copied:]]).strip("\n") + ending
    return text if not text.isspace() else ""


def _without_escape_sequences(text: str, counts: Counter[Remark]) -> str:
    def remove_if_japanese(match: re.Match[str]) -> str:
        decoded = (b"\x1b$B" + match[1].encode()).decode("iso2022_jp", "replace")
        if "\ufffd" in decoded or len(_KANA.findall(decoded)) < 2:  # perhaps a shell script with a variable B
            return match[0]
        counts[_ESCAPES] += 1
        return ""

    if any(hint in text for hint in _ESCAPE_HINTS):
        text, count = _ESCAPE_SEQUENCE.subn("", text)
        if count:
            counts[_ESCAPES] += count
    if "$B" in text:
        text = _JAPANESE_WITHOUT_ESCAPES.sub(remove_if_japanese, text)
    return text


def _clean_line(line: str, counts: Counter[Remark]) -> str:
    # This comes first, because control and replacement characters are part of the evidence.
    if not line.isascii() and _is_mojibake(line):
        counts[_MOJIBAKE] += 1
        return ""

    removed = 0

    def remove(run: re.Match[str]) -> str:
        nonlocal removed
        start, end = run.span()
        if start and _FLAG.fullmatch(line, start - 1, end):
            return run[0]
        removed += end - start
        # Two numbers must not become one.
        is_between_digits = line[start - 1 : start].isdigit() and line[end : end + 1].isdigit()
        return " " if is_between_digits else ""

    cleaned = _MEANINGLESS.sub(remove, line)
    if not removed:
        return line
    counts[_NO_MEANING] += removed
    has_tags_only = not _MEANINGLESS.search(re.sub(f"[{_TAGS}]", "", line))  # they leave the visible text intact
    is_mostly_garbage = removed > max(_MIN_MEANINGLESS_IN_LINE, _MAX_MEANINGLESS_SHARE * len(line))
    return "" if is_mostly_garbage and not has_tags_only else cleaned


def _is_mojibake(line: str) -> bool:
    if _MAY_BE_MISREAD_UTF_8.search(line) and (_is_utf_8_as_one_byte(line) or _is_other_script_as_western(line)):
        return True
    return _HAN.search(line) is not None and _is_utf_8_as_east_asian(line)


def _is_utf_8_as_one_byte(line: str) -> bool:
    """Return whether a line has unlikely characters that are also valid UTF-8 in an encoding such as cp1252."""
    if not is_bad(line):
        return False
    steps = fix_encoding_and_explain(line, _FTFY).explanation or []
    return any("utf-8" in step.parameter or step.parameter == "decode_inconsistent_utf8" for step in steps)


def _is_other_script_as_western(line: str) -> bool:
    """Return whether a line is Cyrillic, Greek, Hebrew, Arabic or East Asian text, decoded as cp1252.

    Nearly all its letters then have accents, whereas every language in Latin script needs plain consonants.
    """
    if _SHIFT_JIS_AS_WESTERN.search(line):
        return True
    # Hebrew and Arabic words are short. They are evidence enough in a line without any plain letter.
    min_letters = 5 if _ASCII_LETTER.search(line) else 4
    words = [word for word in _UPPER_LATIN_1_WORD.findall(line) if len(word) >= min_letters and len(set(word)) > 3]
    if not words:
        return False
    letters_in_words = sum(len(_UPPER_LATIN_1_LETTER.findall(word)) for word in words)
    has_few_plain_letters = len(_UPPER_LATIN_1_LETTER.findall(line)) > 2 * len(_ASCII_LETTER.findall(line))
    return letters_in_words >= _MIN_UPPER_LATIN_1_LETTERS and has_few_plain_letters


def _is_utf_8_as_east_asian(line: str) -> bool:
    """Return whether a line's bytes in Shift JIS, GBK or Big5 spell several East Asian characters in UTF-8."""
    if _REPLACEMENTS_AS_GBK in line:
        return True
    for encoding in _EAST_ASIAN_ENCODINGS:
        for run in _UTF_8_RUN.findall(line.encode(encoding, "replace")):
            if len(set(run.decode(errors="ignore"))) >= 5:  # a repeated word may match by chance
                return True
    return False
