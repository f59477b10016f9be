"""Finds planted secrets in bytes, however plainly they were encoded.

Looked for: the secret itself, UTF-16 in both byte orders, hex, base64 in its three alignments (standard and URL-safe),
and its bytes as token ids in int16, int32 and int64 of both byte orders. The same again inside every zlib, gzip and
zstd stream that begins anywhere, and inside every base64 run, nested up to three deep. Not found: secrets that were
encrypted, permuted, cut into pieces, or compressed without a header.

A secret number is looked for as a float64 in both byte orders, as a msgpack float32, and by its first ten digits. A
shorter decimal cannot be told from chance.
"""

import base64
import binascii
import re
import struct
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import pyarrow

_DEPTH = 3
_DECIMAL_CHARACTERS = 11
_MAX_PLAIN_BYTES = 64 * 1024 * 1024
_PIECE_BYTES = 4096
_STREAMS = re.compile(rb"\x1f\x8b\x08|\x78[\x01\x5e\x9c\xda]|\x28\xb5\x2f\xfd", re.DOTALL)
_BASE64_RUN = re.compile(rb"[A-Za-z0-9+/_-]{24,}")
_ZSTD = b"\x28\xb5\x2f\xfd"


@dataclass(frozen=True)
class Finding:
    """A secret in the open."""

    secret: str | float
    encoding: str
    """Outermost container first, such as "gzip > base64"."""
    offset: int
    """Where the secret, or its outermost container, begins."""


def encodings(secret: str | float) -> Mapping[str, bytes]:
    """The secret's bytes in each encoding, by its name."""
    if not isinstance(secret, str):
        return _number_encodings(secret)
    plain = secret.encode()
    encoded = {
        "raw": plain,
        "UTF-16 LE": secret.encode("utf-16-le"),
        "UTF-16 BE": secret.encode("utf-16-be"),
        "hex": plain.hex().encode(),
        "HEX": plain.hex().upper().encode(),
    }
    for size, letter in ((16, "h"), (32, "i"), (64, "q")):
        encoded[f"int{size} LE"] = struct.pack(f"<{len(plain)}{letter}", *plain)
        encoded[f"int{size} BE"] = struct.pack(f">{len(plain)}{letter}", *plain)
    for shift in range(3):
        core = _base64_core(plain, shift)
        encoded[f"base64 +{shift}"] = core
        encoded[f"base64url +{shift}"] = core.translate(bytes.maketrans(b"+/", b"-_"))
    return encoded


def _number_encodings(number: float) -> Mapping[str, bytes]:
    encoded = {
        "float64 BE": struct.pack(">d", number),
        "float64 LE": struct.pack("<d", number),
        "msgpack float32": b"\xca" + struct.pack(">f", number),
    }
    decimal = repr(number).encode()
    if len(decimal) >= _DECIMAL_CHARACTERS:
        encoded["decimal"] = decimal[:_DECIMAL_CHARACTERS]
    return encoded


def search(data: bytes, secrets: Sequence[str | float]) -> list[Finding]:
    """Every secret in `data`, once for each encoding and place of its outermost container."""
    contents = list(_unpack(data, _DEPTH))
    # A ledger has thousands of tiny containers, so one search over all of them comes first.
    all_contents = b"".join(plain for _, _, plain in contents)
    findings: list[Finding] = []
    for secret in secrets:
        for name, needle in encodings(secret).items():
            if needle in data:
                findings.append(Finding(secret, name, data.index(needle)))
            if needle in all_contents:
                findings += [Finding(secret, f"{path} > {name}", at) for path, at, plain in contents if needle in plain]
    return list(dict.fromkeys(findings))


def _unpack(data: bytes, depth: int) -> Iterator[tuple[str, int, bytes]]:
    """Like `_containers`, but also yield the nested ones, each with the place of its outermost container."""
    if depth == 0:
        return
    for name, at, plain in _containers(data):
        yield name, at, plain
        for inner_path, _, inner_plain in _unpack(plain, depth - 1):
            yield f"{name} > {inner_path}", at, inner_plain


def _containers(data: bytes) -> Iterator[tuple[str, int, bytes]]:
    """Packed content in the bytes: its kind, where it begins, and its text as far as it is whole."""
    for match in _STREAMS.finditer(data):
        magic = match[0]
        at = match.start()
        if magic == _ZSTD:
            name = "zstd"
        elif magic.startswith(b"\x1f"):
            name = "gzip"
        else:
            name = "zlib"
        plain = _unzstd(data[at:]) if name == "zstd" else _inflate(data, at)
        if plain:
            yield name, at, plain
    for match in _BASE64_RUN.finditer(data):
        run = match[0].translate(bytes.maketrans(b"-_", b"+/"))
        for shift in range(4):
            part = run[shift:]
            try:
                yield "base64", match.start(), base64.b64decode(part[: len(part) // 4 * 4])
            except binascii.Error:
                continue


def _inflate(data: bytes, at: int) -> bytes:
    """A zlib or gzip stream's content, whether or not its end is there."""
    stream = zlib.decompressobj(zlib.MAX_WBITS | 32)
    plain = bytearray()
    left = memoryview(data)[at:]
    while len(left) and not stream.eof and len(plain) < _MAX_PLAIN_BYTES:
        before = stream.copy()
        try:
            plain += stream.decompress(left[:_PIECE_BYTES])
        except zlib.error:
            return bytes(plain + _until_fault(before, left[:_PIECE_BYTES]))
        left = left[_PIECE_BYTES:]
    return bytes(plain)


def _until_fault(stream: zlib._Decompress, piece: memoryview) -> bytes:
    """The content of a faulty piece before the fault. zlib keeps it back if it gets the whole piece at once."""
    plain = bytearray()
    try:
        for at in range(len(piece)):
            plain += stream.decompress(piece[at : at + 1])
    except zlib.error:
        pass
    return bytes(plain)


def _unzstd(data: bytes) -> bytes:
    plain = bytearray()
    try:
        with pyarrow.CompressedInputStream(pyarrow.BufferReader(data), "zstd") as stream:
            while len(plain) < _MAX_PLAIN_BYTES and (part := stream.read(65_536)):
                plain += part
    except OSError:
        pass  # the content before the fault counts
    return bytes(plain)


def _base64_core(plain: bytes, shift: int) -> bytes:
    """Letters that do not depend on the bytes around `plain`, when it begins `shift` bytes into a group."""
    padded = base64.b64encode(bytes(shift) + plain + bytes(2))
    first = -(-shift * 8 // 6)
    return padded[first : (shift + len(plain)) * 8 // 6]
