"""Decodes text files as any editor or system has saved them, whole or as a stream of chunks.

An encoding is certain only if a byte-order mark names it, the text is valid UTF-8, or the user names it, in this order.
Anything else is refused instead of guessed, and the error names the likely code page.
"""

import codecs
import re
from collections.abc import Iterable, Iterator
from itertools import chain

_BYTE_ORDER_MARKS = (  # UTF-32's mark begins like UTF-16's, so it must be tried first
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
LFS_POINTER = "only a pointer of Git LFS: fetch the file itself with `git lfs pull`"
_LFS_SIGNATURE = b"version https://git-lfs.github.com/spec/"
_BINARY_SIGNATURES = (
    (b"\x1f\x8b", "packed with gzip"),
    (b"\x28\xb5\x2f\xfd", "packed with zstd"),
    (b"BZh", "packed with bzip2"),
    (b"\xfd7zXZ\x00", "packed with xz"),
    (b"PK\x03\x04", "a zip archive, or a document of an office program"),
    (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "a document of an old office program"),
    (b"%PDF-", "a PDF document"),
    (b"{\\rtf", "an RTF document"),
    (b"PAR1", "a Parquet file"),
    (b"ARROW1\x00", "an Arrow file"),
    (_LFS_SIGNATURE, LFS_POINTER),
    (b"/annex/objects/", "only a pointer of git-annex: fetch the file itself with `git annex get`"),
)
_SIGNATURE_BYTES = 64
"""This many bytes at the start of a file hold any byte-order mark or signature."""
_NOT_FOR_FILES = ("idna", "punycode", "utf-7", "unicode-escape", "raw-unicode-escape")
"""Python's text codecs that no editor writes."""
_DEFAULT_BYTE_ORDER = {"utf-16": "utf-16-le", "utf-32": "utf-32-le"}
"""The byte order that Windows writes, for text without a byte-order mark."""
_SAMPLE_BYTES = 65_536
"""How many bytes are examined to guess an encoding."""
_BEYOND_ASCII = re.compile(rb"[\x80-\xff]")
_MIN_CHARACTERS_PER_FAULT = 3
"""Text in another code page does not have this many multi-byte characters of UTF-8 for each byte that is invalid."""


class NotTextError(ValueError):
    """The bytes cannot be decoded with certainty. The message names the line and the cause."""

    def __init__(self, line: int, cause: str, likely: str) -> None:
        self.line = line
        self.likely = likely
        """Python's name for the probable code page, or an empty string if there is no guess."""
        super().__init__(f"line {line}: {cause}")


def detect_byte_order_mark(data: bytes) -> tuple[str, int]:
    """Return the encoding that a leading byte-order mark names and the mark's length, or UTF-8 and 0 without one."""
    for mark, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return encoding, len(mark)
    return "utf-8", 0


def wide_encoding(beginning: bytes) -> str:
    """Return the encoding of text in UTF-16 or UTF-32 by its byte-order mark or its zeros, or "" for other text."""
    encoding, mark_bytes = detect_byte_order_mark(beginning)
    if mark_bytes:
        return "" if encoding == "utf-8" else encoding
    # Latin text in UTF-16 is valid UTF-8, in which every other byte is zero.
    sample = beginning[:_SAMPLE_BYTES]
    zero_counts = {"utf-16-le": sample[1::2].count(0), "utf-16-be": sample[::2].count(0)}
    for likely, zeros in zero_counts.items():
        if len(sample) > 3 and zeros > len(sample) // 4:  # more than half of at least two characters
            return likely
    return ""


def describe_binary_file(beginning: bytes) -> str:
    """Describe a file that is not text by its first bytes, such as "packed with xz". Return "" for any other file."""
    for signature, description in _BINARY_SIGNATURES:
        if beginning.startswith(signature):
            return description
    return ""


def lfs_pointer_size(data: bytes) -> int | None:
    """Return the size of the file that a Git LFS pointer stands for, or None if `data` is not such a pointer."""
    if not data.startswith(_LFS_SIGNATURE):
        return None
    size = re.search(rb"\nsize (\d{1,18})", data)
    return None if size is None else int(size[1])


def is_encoding(name: str) -> bool:
    """Return whether `name` names a code page or another encoding of text files."""
    try:
        # `encode` rejects the codecs that are not for text, such as base64.
        return codecs.lookup(name).name not in _NOT_FOR_FILES and bool("a".encode(name))
    except LookupError, ValueError:
        return False


def decode_document(data: bytes) -> str:
    """Decode a whole document, so that every line ends in "\\n", including the last one.

    Raises:
        NotTextError: The document is damaged or in an unknown encoding.
    """
    text = "".join(decode_chunks([data]))
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    return text.rstrip("\n") + "\n"


def decode_chunks(chunks: Iterable[bytes], encoding: str = "") -> Iterator[str]:
    """Decode text chunk by chunk, dropping its byte-order mark. Line ends stay as they are.

    Args:
        chunks: The bytes in order, cut anywhere.
        encoding: The code page of text that has no byte-order mark and is not UTF-8.

    Raises:
        NotTextError: The data is damaged, in another encoding, or not text.
    """
    chunks = iter(chunks)
    beginning = _read_at_least(chunks, _SAMPLE_BYTES if encoding else _SIGNATURE_BYTES)
    codec, mark_bytes = detect_byte_order_mark(beginning)
    if not mark_bytes:
        codec = _first_codec(beginning, encoding)

    decoder = codecs.getincrementaldecoder(codec)()
    may_be_utf8 = not mark_bytes and codec != "utf-8" and _extends_ascii(codec)
    line = 1
    previous_chunk = b""
    for chunk, is_last in _with_final_flush(beginning[mark_bytes:], chunks):
        # ASCII reads the same either way, so the text from the first other byte on decides.
        if may_be_utf8 and (first := _BEYOND_ASCII.search(chunk)):
            may_be_utf8 = False
            chunk = _read_at_least(chain([chunk], chunks), first.start() + _SAMPLE_BYTES)
            if _is_mostly_utf8(chunk[first.start() :][:_SAMPLE_BYTES]):
                codec = "utf-8"
                decoder = codecs.getincrementaldecoder(codec)()
        try:
            text = decoder.decode(chunk, is_last)
        except UnicodeDecodeError as error:
            line += error.object[: error.start].decode(codec, "replace").count("\n")
            if mark_bytes:  # The mark leaves no doubt about the encoding, so there is nothing to guess.
                raise NotTextError(line, f"damaged {codec.upper()} text", "") from None
            before, after = _bytes_around(error, previous_chunk, chunk, next_chunk=next(chunks, b""))
            raise _decoding_error(line, before, after, "" if codec == "utf-8" else encoding) from None
        line += text.count("\n")
        previous_chunk = chunk
        if text:
            yield text


def _bytes_around(
    error: UnicodeDecodeError, previous_chunk: bytes, chunk: bytes, next_chunk: bytes
) -> tuple[bytes, bytes]:
    """Return a sample of the bytes before an invalid byte in `chunk`, and one of the bytes from it onwards."""
    # The decoder's input begins with the bytes of a character that the previous chunk left incomplete.
    carried_bytes = len(error.object) - len(chunk)
    before = previous_chunk[: len(previous_chunk) - carried_bytes] + error.object[: error.start]
    after = error.object[error.start :] + next_chunk
    context_bytes = _SAMPLE_BYTES // 2
    return before[-context_bytes:], after[:context_bytes]


def _read_at_least(chunks: Iterator[bytes], size_bytes: int) -> bytes:
    """Join the next chunks until they have this size, or there are no more."""
    joined = bytearray()
    for chunk in chunks:
        joined += chunk
        if len(joined) >= size_bytes:
            break
    return bytes(joined)


def _with_final_flush(first: bytes, rest: Iterator[bytes]) -> Iterator[tuple[bytes, bool]]:
    """Yield each chunk with whether it is the last. An empty last chunk reveals a character that is cut off."""
    yield first, False
    for chunk in rest:
        yield chunk, False
    yield b"", True


def _first_codec(beginning: bytes, encoding: str) -> str:
    """Return the codec with which to begin a text that has no byte-order mark.

    Raises:
        NotTextError: The data would be decoded to nonsense without any error.
    """
    description = describe_binary_file(beginning)
    if description:
        raise NotTextError(1, f"no text, but {description}", "")

    codec = _DEFAULT_BYTE_ORDER.get(encoding.lower(), encoding or "utf-8")
    if not _extends_ascii(codec):
        sample = beginning[:_SAMPLE_BYTES]
        # In UTF-16, every space and line end has a zero.
        is_utf8 = b"\0" not in sample and (b" " in sample or b"\n" in sample) and _is_utf8(sample, min_characters=0)
        return "utf-8" if is_utf8 else codec
    if likely := wide_encoding(beginning):
        cause = f"not {encoding or 'UTF-8'} text, but probably {likely} without a byte-order mark"
        raise NotTextError(1, cause, likely)
    return codec


def _extends_ascii(codec: str) -> bool:
    return b"a\n".decode(codec, "replace") == "a\n"


def _is_mostly_utf8(sample: bytes) -> bool:
    """Return whether bytes are UTF-8, perhaps with a few faults, which a code page would turn into garbage."""
    is_cut = len(sample) == _SAMPLE_BYTES
    text = codecs.getincrementaldecoder("utf-8")("surrogateescape").decode(sample, final=not is_cut)
    faults = len(re.findall("[\udc80-\udcff]", text))
    characters = len(text) - len(text.encode("ascii", "ignore")) - faults
    return characters >= _MIN_CHARACTERS_PER_FAULT * faults


def _is_utf8(data: bytes, min_characters: int) -> bool:
    """Return whether `data` is the beginning of a UTF-8 text with at least this many characters beyond ASCII."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(data)
    except UnicodeDecodeError:
        return False
    return sum(not character.isascii() for character in text) >= min_characters


def _decoding_error(line: int, before: bytes, after: bytes, encoding: str) -> NotTextError:
    """Return the error for an invalid byte, given the valid bytes before it and the bytes from it onwards."""
    from swarm.text.code_pages import likely_encoding

    # If the text is valid UTF-8 without that one byte, and is not plain ASCII, it is not in another code page.
    if not encoding and _is_utf8(before + after[1:], min_characters=1):
        return NotTextError(line, "a damaged character in UTF-8 text", "")
    likely = likely_encoding(before + after)
    cause = f"not {encoding or 'UTF-8'} text"
    if likely:
        cause += f", but probably {likely}"
    return NotTextError(line, cause, likely)
