"""For any bytes from a stranger, decoding gives a frame of an expected type or raises ProtocolError.

A *frame* is one message between peers. It is encoded as a msgpack map, whose key "t" is the *tag* that names its type.
"""

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.msgpack import encode

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.long import example_count
from tests.unit.fuzz.frame_strategies import (
    DECODED_TYPES,
    FRAME_TYPES,
    REQUEST_TYPES,
    UNTAGGED_TYPES,
    any_frame,
    damaged_frames,
    encoded_frames,
    instances_of,
)

VALUES_OF_ALL_TYPES = (None, True, -1, 2**64 - 1, 1.5, float("nan"), "text", b"bytes", [], {}, [[]], {"a": 1})

# These bytes begin a msgpack container, whose items follow. They let the tests write what no encoder would.
ARRAY_OF_1 = b"\x91"
MAP_OF_1 = b"\x81"
MAP_OF_2 = b"\x82"
MAP_OF_3 = b"\x83"
DEEP_ARRAYS = ARRAY_OF_1 * 100_000
DEEP_MAPS = (MAP_OF_1 + encode("a")) * 100_000


def encode_invalid_text(length: int) -> bytes:
    """Return a msgpack string whose bytes are not UTF-8."""
    return bytes([0xA0 + length]) + b"\xff" * length


def list_required_fields(frame: msgspec.Struct) -> list[str]:
    return [field.encode_name for field in msgspec.structs.fields(type(frame)) if field.required]


def to_fields(frame: msgspec.Struct) -> dict[str, Any]:
    """Return the map as which a frame travels."""
    return msgspec.msgpack.decode(encode(frame))


def assert_decodes_or_is_refused(data: bytes, expected_type: type) -> None:
    try:
        frame = wire.decode(data, expected_type)
    except ProtocolError:
        return
    assert isinstance(frame, expected_type)


@pytest.mark.parametrize("frame_type", FRAME_TYPES + UNTAGGED_TYPES, ids=lambda frame_type: frame_type.__name__)
@settings(max_examples=example_count(20))
@given(data=st.data())
def test_every_type_round_trips(frame_type: type[msgspec.Struct], data: st.DataObject) -> None:
    frame = data.draw(instances_of(frame_type))

    encoded = encode(frame)

    assert wire.decode(encoded, frame_type) == frame
    if frame_type in REQUEST_TYPES:
        assert wire.decode(encoded, wire.Request) == frame


@settings(max_examples=example_count(300))
@given(data=st.binary(max_size=200), expected_type=st.sampled_from(DECODED_TYPES))
def test_random_bytes_decode_or_raise_protocol_error(data: bytes, expected_type: type) -> None:
    assert_decodes_or_is_refused(data, expected_type)


@settings(max_examples=example_count(300))
@given(data=damaged_frames(), expected_type=st.sampled_from(DECODED_TYPES))
def test_damaged_frames_decode_or_raise_protocol_error(data: bytes, expected_type: type) -> None:
    assert_decodes_or_is_refused(data, expected_type)


@settings(max_examples=example_count(300))
@given(data=damaged_frames())
def test_damaged_requests_decode_or_raise_protocol_error(data: bytes) -> None:
    assert_decodes_or_is_refused(data, wire.Request)


@settings(max_examples=example_count(60))
@given(frame=any_frame)
def test_truncated_frames_are_refused_at_every_length(frame: msgspec.Struct) -> None:
    encoded = encode(frame)

    for length in range(len(encoded)):
        with pytest.raises(ProtocolError):
            wire.decode(encoded[:length], type(frame))


@settings(max_examples=example_count(100))
@given(frame=any_frame, extra_bytes=st.binary(min_size=1, max_size=3))
def test_a_frame_with_something_after_it_is_refused(frame: msgspec.Struct, extra_bytes: bytes) -> None:
    with pytest.raises(ProtocolError):
        wire.decode(encode(frame) + extra_bytes, type(frame))


@settings(max_examples=example_count(100))
@given(frame=any_frame, text=st.text(max_size=5))
def test_extra_field_is_refused_except_in_informational_frames(frame: msgspec.Struct, text: str) -> None:
    unknown_name = f"{text}?"  # No real field has a question mark in its name.
    encoded = encode(to_fields(frame) | {unknown_name: 1})

    statements = wire.Announcement | wire.Summary | wire.ScoreReport | wire.ServerAddresses | wire.FinishNotice
    if isinstance(frame, statements | wire.Observed | wire.Status):
        assert wire.decode(encoded, type(frame)) == frame
    else:
        with pytest.raises(ProtocolError):
            wire.decode(encoded, type(frame))


@settings(max_examples=example_count(100))
@given(frame=any_frame.filter(list_required_fields), data=st.data())
def test_frame_with_a_missing_field_is_refused(frame: msgspec.Struct, data: st.DataObject) -> None:
    fields = to_fields(frame)
    missing_name = data.draw(st.sampled_from(list_required_fields(frame)))
    del fields[missing_name]

    with pytest.raises(ProtocolError):
        wire.decode(encode(fields), type(frame))


@settings(max_examples=example_count(200))
@given(frame=any_frame, data=st.data())
def test_a_field_of_another_type_is_refused_or_means_the_same(frame: msgspec.Struct, data: st.DataObject) -> None:
    fields = to_fields(frame)
    name = data.draw(st.sampled_from(sorted(fields)))
    sent_value = data.draw(st.sampled_from(VALUES_OF_ALL_TYPES))

    try:
        decoded = wire.decode(encode(fields | {name: sent_value}), type(frame))
    except ProtocolError:
        return

    # The only conversion that msgspec may make is from an integer to a float. `repr` tells True from 1.
    decoded_value = to_fields(decoded)[name]
    if type(sent_value) is int and isinstance(decoded_value, float):
        assert decoded_value == float(sent_value)
    else:
        assert repr(decoded_value) == repr(sent_value)


@pytest.mark.parametrize(
    "data",
    [
        MAP_OF_2 + encode("x") + DEEP_ARRAYS + encode(None) + encode("t") + encode("Missing"),
        MAP_OF_2 + encode("x") + DEEP_MAPS + encode(None) + encode("t") + encode("Missing"),
        DEEP_ARRAYS,
        MAP_OF_1 + encode("t") + DEEP_ARRAYS,
    ],
    ids=["before the tag", "maps before the tag", "alone", "as the tag"],
)
@pytest.mark.parametrize("expected_type", [wire.Request, wire.LeaderFrame, wire.Missing])
def test_deep_nesting_is_refused(data: bytes, expected_type: type) -> None:
    with pytest.raises(ProtocolError):
        wire.decode(data, expected_type)


@pytest.mark.parametrize(
    "data",
    [
        MAP_OF_2 + encode("t") + encode("Refusal") + encode("code") + encode_invalid_text(length=1),
        MAP_OF_1 + encode_invalid_text(length=1) + encode(1),
        MAP_OF_1 + encode("t") + encode_invalid_text(length=3),
    ],
    ids=["value", "key", "tag"],
)
@pytest.mark.parametrize("expected_type", [wire.Refusal, wire.LeaderFrame])
def test_text_that_is_not_utf_8_is_refused(data: bytes, expected_type: type) -> None:
    with pytest.raises(ProtocolError):
        wire.decode(data, expected_type)


@pytest.mark.parametrize("type_code", [b"\xdd", b"\xdf", b"\xc6"], ids=["array", "map", "bytes"])
def test_claimed_length_beyond_the_data_is_refused(type_code: bytes) -> None:
    huge_value = type_code + (2**32 - 1).to_bytes(4, "big")
    request = MAP_OF_3 + encode("t") + encode("GetState") + encode("round") + encode(1) + encode("wanted") + huge_value

    for data in (huge_value, request):
        with pytest.raises(ProtocolError):
            wire.decode(data, wire.Request)


@settings(max_examples=example_count(100))
@given(payload=encoded_frames, signature=st.binary(max_size=70), author=st.text(max_size=60))
def test_envelope_with_an_invalid_signature_is_refused(payload: bytes, signature: bytes, author: str) -> None:
    with pytest.raises(ProtocolError):
        wire.unseal(wire.Sealed(PeerId(author), payload, signature), wire.Join)
