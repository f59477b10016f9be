"""Invites survive being pasted, and a damaged one is refused with an explanation.

An invite is base 58 text with a checksum. It holds a version byte, the run's id, and addresses to join the run by, each
with its length in two bytes before it.
"""

import textwrap

import base58
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.errors import UsageError
from swarm.net.invite import MAX_ADDRESSES, MAX_LETTERS, Invite, decode, encode, encode_with_secret, secret_in
from tests.long import example_count
from tests.simulation import peer_identity

RUN_ID = "a5" * 32
PEER = peer_identity(1).peer_id
OTHER_PEER = peer_identity(2).peer_id
ADDRESSES = (
    f"/ip4/203.0.113.7/tcp/31337/p2p/{PEER}",
    f"/dns4/tapestry.example.org/tcp/443/p2p/{PEER}",
    f"/dns6/tapestry.example.org/tcp/443/p2p/{OTHER_PEER}",
    f"/ip6/2001:db8::7/tcp/31337/p2p/{OTHER_PEER}",
)
INVITE = Invite(RUN_ID, ADDRESSES)
TEXT = encode(INVITE)
VERSION_AND_RUN_ID = b"\1" + bytes(32)


def to_text(data: bytes) -> str:
    """Return base 58 text with a valid checksum."""
    return base58.b58encode_check(data).decode()


def get_refusal(text: str) -> str:
    """Check that decoding `text` fails with a message of one line, and return that."""
    with pytest.raises(UsageError) as raised:
        decode(text)
    assert "\n" not in str(raised.value)
    return str(raised.value)


def test_invite_is_alphanumeric_and_round_trips() -> None:
    assert TEXT.isalnum()
    assert decode(TEXT) == INVITE


def test_binary_format_is_unchanged() -> None:
    version = b"\1"
    address_length = (49).to_bytes(2, "big")
    ip4_host = bytes([4, 203, 0, 113, 7])  # 4 and 6 are the multiaddr codes of ip4 and tcp.
    tcp_port = bytes([6]) + (31337).to_bytes(2, "big")

    text = encode(Invite(RUN_ID, (f"/ip4/203.0.113.7/tcp/31337/p2p/{PEER}",)))

    data = base58.b58decode_check(text)
    assert data.startswith(version + bytes.fromhex(RUN_ID) + address_length + ip4_host + tcp_port)


@pytest.mark.parametrize(
    "pasted",
    [
        pytest.param(f"  {TEXT}\n", id="white space"),
        pytest.param(f"<{TEXT}>", id="angle brackets"),
        pytest.param(f'"{TEXT}".', id="quotes"),
        pytest.param(f"\u201e{TEXT}\u201c", id="German quotes"),
        pytest.param(f"`{TEXT}`", id="code"),
        pytest.param(f"**{TEXT}**", id="bold"),
        pytest.param("\r\n".join(textwrap.wrap(TEXT, width=76)), id="wrapped lines"),
        pytest.param("\n> ".join(textwrap.wrap(TEXT, width=60)), id="quoted mail"),
        pytest.param("\u200b".join(textwrap.wrap(TEXT, width=30)), id="zero-width spaces"),
        pytest.param(f"{TEXT[:40]}\u00a0{TEXT[40:]}", id="no-break space"),
    ],
)
def test_characters_added_by_pasting_are_ignored(pasted: str) -> None:
    assert decode(pasted) == INVITE


@settings(max_examples=example_count(60))
@given(position=st.integers(16, len(TEXT) - 1))
def test_truncated_or_mistyped_invite_is_reported(position: int) -> None:
    wrong_letter = "2" if TEXT[position] == "1" else "1"
    mistyped = TEXT[:position] + wrong_letter + TEXT[position + 1 :]

    assert "is cut or has a wrong letter" in get_refusal(TEXT[:position])
    assert "is cut or has a wrong letter" in get_refusal(TEXT[-position:])
    assert "is cut or has a wrong letter" in get_refusal(mistyped)


def test_invalid_character_is_named_with_its_position() -> None:
    """Base 58 has no capital O."""
    assert "'O' at place 21" in get_refusal(f"{TEXT[:20]}O{TEXT[21:]}")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "hello",
        ADDRESSES[0],
        "https://example.org/join/3kTh5",
        pytest.param(to_text(b"\0" * 21), id="other base 58 text"),
        pytest.param(to_text(VERSION_AND_RUN_ID), id="no address"),
        pytest.param(to_text(VERSION_AND_RUN_ID + b"\0"), id="half a length"),
        pytest.param(to_text(VERSION_AND_RUN_ID + b"\0\x09\x04\1\2"), id="truncated address"),
        pytest.param(to_text(VERSION_AND_RUN_ID + b"\0\x08\x04\1\2\3\4\x06\0\1"), id="address without a peer"),
    ],
)
def test_other_text_is_reported_as_not_an_invite(text: str) -> None:
    assert "is no invite" in get_refusal(text)


def test_a_later_version_asks_for_an_upgrade() -> None:
    assert "upgrade this machine" in get_refusal(to_text(b"\2" + bytes(60)))


def test_overlong_text_is_refused() -> None:
    assert "paste it alone" in get_refusal("2" * (MAX_LETTERS + 1))


@pytest.mark.parametrize("address_count", [0, MAX_ADDRESSES + 1])
def test_number_of_addresses_is_limited(address_count: int) -> None:
    with pytest.raises(UsageError, match="holds 1 to 8 addresses"):
        encode(Invite(RUN_ID, (ADDRESSES[0],) * address_count))


def test_address_without_a_peer_cannot_be_encoded() -> None:
    with pytest.raises(UsageError, match="does not name the peer"):
        encode(Invite(RUN_ID, ("/ip4/203.0.113.7/tcp/31337",)))


def test_longest_possible_invite_is_within_the_length_limit() -> None:
    longest_dns_name = ".".join(["a" * 63, "a" * 63, "a" * 63, "b" * 61])
    addresses = (f"/dns4/{longest_dns_name}/tcp/31337/p2p/{PEER}/p2p-circuit/p2p/{OTHER_PEER}",) * MAX_ADDRESSES

    text = encode(Invite(RUN_ID, addresses))

    assert len(text) < MAX_LETTERS
    assert decode(text).addresses == addresses


@settings(max_examples=example_count(200))
@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_refused_cleanly(data: bytes) -> None:
    assert get_refusal(to_text(VERSION_AND_RUN_ID + data))


def test_an_invite_with_a_secret_is_an_ordinary_invite_to_every_command() -> None:
    secret = bytes(range(16))
    pasted = f" {encode_with_secret(INVITE, secret)}.\n"

    assert secret_in(pasted) == secret
    assert encode(decode(pasted)) == TEXT
    assert secret_in(TEXT) == b""


def test_a_secret_without_an_invite_is_refused() -> None:
    assert "is no invite" in get_refusal(to_text(b"\x81" + bytes(range(16))))
