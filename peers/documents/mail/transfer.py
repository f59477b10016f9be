"""Undoes the transfer encodings of mail, base64 and quoted-printable, a block at a time."""

import binascii
import re
import string
from collections import Counter
from collections.abc import Iterable, Iterator

from peers.documents.remarks import Remark

BLOCK_BYTES = 2**20
DAMAGED_BASE64 = Remark("parts of mail are left out where their base64 is damaged", "save their text as .txt")

_BASE64_ALPHABET = (string.ascii_letters + string.digits + "+/=").encode()
_OTHER_BYTES = bytes(range(256)).translate(None, _BASE64_ALPHABET)
_SAMPLE_BYTES = 4096
_MAX_OTHER_SHARE = 0.1
"""Text that has more spaces and punctuation than this is not base64, whatever its header says."""
_FOOTER = re.compile(rb"\n(?:\r?\n|(?<==\n)|(?<==\r\n)|(?=[-_]{2}))(?=[A-Za-z0-9+/=]*+[ \t]*+[^\s])")
"""The start of a line of plain text after the end of base64, as mailing lists append it."""
_SPACES_AFTER_SOFT_BREAK = re.compile(rb"=[ \t]++(?=\r?\n)")


def cut_at_line_ends(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the same bytes in blocks that end with a line. A very long line is cut, if possible at a space."""
    held = b""
    for piece in pieces:
        held += piece
        if len(held) >= BLOCK_BYTES:
            cut = held.rfind(b"\n") + 1 or held.rfind(b" ") + 1 or _last_character_start(held)
            yield held[:cut]
            held = held[cut:]
    if held:
        yield held


def _last_character_start(data: bytes) -> int:
    """Return where the last character of UTF-8 begins."""
    for position in range(len(data) - 1, len(data) - 5, -1):
        is_continuation = data[position] & 0xC0 == 0x80
        if not is_continuation:
            return position
    return len(data)


def decode_transfer(blocks: Iterator[bytes], transfer_encoding: str, counts: Counter[Remark]) -> Iterator[bytes]:
    """Decode blocks that end with a line. The results may end anywhere."""
    if transfer_encoding == "base64":
        return _decode_base64_blocks(blocks, counts)
    if transfer_encoding == "quoted-printable":
        return (binascii.a2b_qp(_SPACES_AFTER_SOFT_BREAK.sub(b"=", block)) for block in blocks)
    return blocks


def decode_base64(encoded: bytes) -> bytes:
    """Decode base64 that may lack its padding, or have some in the middle because its lines were encoded apart."""
    decoded = bytearray()
    for run in re.finditer(rb"[^=]+", encoded.translate(None, _OTHER_BYTES)):
        characters = run[0]
        if len(characters) % 4 == 1:  # six bits, which are no byte
            characters = characters[:-1]
        decoded += binascii.a2b_base64(characters + b"==")
    return bytes(decoded)


def _decode_base64_blocks(blocks: Iterator[bytes], counts: Counter[Remark]) -> Iterator[bytes]:
    incomplete_group = b""
    for block in blocks:
        footer = _FOOTER.search(block)
        encoded = block[: footer.start()] if footer else block
        if _is_plain_text(encoded):
            counts[DAMAGED_BASE64] += 1
            return

        characters = incomplete_group + encoded.translate(None, _OTHER_BYTES)
        unpadded_characters = len(characters) - characters.rfind(b"=") - 1
        cut = len(characters) - unpadded_characters % 4
        yield decode_base64(characters[:cut])
        incomplete_group = characters[cut:]
        if footer:
            counts[DAMAGED_BASE64] += 1
            break
    yield decode_base64(incomplete_group)


def _is_plain_text(block: bytes) -> bool:
    sample = b"".join(line.strip() for line in block[:_SAMPLE_BYTES].splitlines())
    other_bytes = len(sample.translate(None, _BASE64_ALPHABET))
    return other_bytes > _MAX_OTHER_SHARE * len(sample)
