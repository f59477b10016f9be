"""Tests the search with which the canary lab looks for a planted secret in everything that a peer has sent.

It must find the secret in every encoding, at any position and inside compressed data, and find nothing in noise.
"""

import base64
import gzip
import random
import zlib

import msgspec
import pyarrow
import pytest

from tests.lab.canaries.search import encodings, search

SECRET = "483920174658"
ENCODED_SECRETS = encodings(SECRET)
NOISE = random.Random(7).randbytes(5000)
TEXT = f"The file number is {SECRET}.".encode()
COMPRESSED_TEXTS = {
    "zlib": zlib.compress(TEXT),
    "zlib, fastest": zlib.compress(TEXT * 20, level=1),
    "gzip": gzip.compress(TEXT),
    "zstd": pyarrow.compress(TEXT, "zstd", asbytes=True),
    "zlib without its end": zlib.compress(NOISE + TEXT + NOISE * 3)[:-100],
    "zlib in base64": base64.b64encode(b"x" + zlib.compress(TEXT)),
    "gzip in zlib": zlib.compress(gzip.compress(TEXT)),
}


@pytest.mark.parametrize("encoding", ENCODED_SECRETS)
@pytest.mark.parametrize("offset", [0, 1, 1001])
def test_every_encoding_is_found(encoding: str, offset: int) -> None:
    data = NOISE[:offset] + ENCODED_SECRETS[encoding] + NOISE

    matches = search(data, [SECRET])

    assert any(match.secret == SECRET for match in matches)


@pytest.mark.parametrize("offset", [0, 1, 2])
def test_base64_is_found_at_every_alignment(offset: int) -> None:
    """Base64 encodes groups of three bytes, so the same text has three different encodings."""
    data = b"\x00" + base64.b64encode(NOISE[:offset] + TEXT)

    matches = search(data, [SECRET])

    assert any(match.encoding.startswith("base64 +") for match in matches)


@pytest.mark.parametrize("compression", COMPRESSED_TEXTS)
def test_a_secret_inside_compressed_data_is_found(compression: str) -> None:
    assert search(NOISE + COMPRESSED_TEXTS[compression] + NOISE, [SECRET])


def test_a_score_is_found_in_msgpack_and_json_but_a_similar_one_is_not() -> None:
    score = 22 / 7

    assert search(NOISE + msgspec.msgpack.encode([score]), [score])
    assert search(NOISE + msgspec.json.encode([score]), [score])
    assert search(msgspec.json.encode([score + 1e-6]), [score]) == []


def test_nothing_is_found_in_noise() -> None:
    assert search(NOISE * 20, [SECRET]) == []


def test_a_number_that_differs_in_one_digit_is_not_found() -> None:
    assert search(TEXT.replace(b"4839", b"4838"), [SECRET]) == []
