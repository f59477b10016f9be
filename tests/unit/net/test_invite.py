"""Invites survive being pasted, and a damaged one is refused with an explanation."""

import base58
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.errors import UsageError
from swarm.net.invite import MAX_ADDRESSES, MAX_LETTERS, Invite, decode, encode
from tests.long import example_count
from tests.simulation import peer_identity

RUN = "a5" * 32
PEER = peer_identity(1).peer_id
OTHER = peer_identity(2).peer_id
ADDRESSES = (
    f"/ip4/203.0.113.7/tcp/31337/p2p/{PEER}",
    f"/dns4/tapestry.example.org/tcp/443/p2p/{PEER}",
    f"/dns6/tapestry.example.org/tcp/443/p2p/{OTHER}",
    f"/ip6/2001:db8::7/tcp/31337/p2p/{OTHER}",
)
INVITE = Invite(RUN, ADDRESSES)
TEXT = encode(INVITE)


def refusal(text: str) -> str:
    with pytest.raises(UsageError) as caught:
        decode(text)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_invite_is_alphanumeric_and_round_trips() -> None:
    assert TEXT.isalnum()
    assert decode(TEXT) == INVITE


def test_binary_format_is_unchanged() -> None:
    one = Invite(RUN, (f"/ip4/203.0.113.7/tcp/31337/p2p/{PEER}",))
    raw = base58.b58decode_check(encode(one))
    assert raw[:33] == b"\1" + bytes.fromhex(RUN)
    assert raw[33:43] == bytes((0, 49, 4, 203, 0, 113, 7, 6, 0x7A, 0x69))


@pytest.mark.parametrize(
    "pasted",
    [
        f"  {TEXT}\n",
        f"<{TEXT}>",
        f'"{TEXT}".',
        f"\u201e{TEXT}\u201c",
        f"`{TEXT}`",
        f"**{TEXT}**",
        "\r\n".join(TEXT[at : at + 76] for at in range(0, len(TEXT), 76)),
        "\n> ".join(TEXT[at : at + 60] for at in range(0, len(TEXT), 60)),
        "\u200b".join(TEXT[at : at + 30] for at in range(0, len(TEXT), 30)),
        f"{TEXT[:40]}\u00a0{TEXT[40:]}",
    ],
)
def test_characters_added_by_pasting_are_ignored(pasted: str) -> None:
    assert decode(pasted) == INVITE


@settings(max_examples=example_count(60))
@given(st.data())
def test_truncated_or_mistyped_invite_is_reported(data: st.DataObject) -> None:
    at = data.draw(st.integers(16, len(TEXT) - 1))
    assert "is cut or has a wrong letter" in refusal(TEXT[:at])
    assert "is cut or has a wrong letter" in refusal(TEXT[-at:])
    other = "2" if TEXT[at] == "1" else "1"
    assert "is cut or has a wrong letter" in refusal(TEXT[:at] + other + TEXT[at + 1 :])


def test_invalid_character_is_named_with_its_position() -> None:
    assert "'O' at place 21" in refusal(f"{TEXT[:20]}O{TEXT[21:]}")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "hello",
        ADDRESSES[0],
        "https://example.org/join/3kTh5",
        base58.b58encode_check(b"\0" * 21).decode(),
        base58.b58encode_check(b"\1" + bytes(32)).decode(),
        base58.b58encode_check(b"\1" + bytes(32) + b"\0").decode(),
        base58.b58encode_check(b"\1" + bytes(32) + b"\0\x09\x04\1\2").decode(),
        base58.b58encode_check(b"\1" + bytes(32) + b"\0\x08\x04\1\2\3\4\x06\0\1").decode(),
    ],
)
def test_other_text_is_reported_as_not_an_invite(text: str) -> None:
    assert "is no invite" in refusal(text)


def test_a_later_version_asks_for_an_upgrade() -> None:
    assert "upgrade this machine" in refusal(base58.b58encode_check(b"\2" + bytes(60)).decode())


def test_length_and_number_of_addresses_are_limited() -> None:
    assert "paste it alone" in refusal("2" * (MAX_LETTERS + 1))
    for addresses in ((), ADDRESSES[:1] * (MAX_ADDRESSES + 1)):
        with pytest.raises(UsageError, match="holds 1 to 8 addresses"):
            encode(Invite(RUN, addresses))
    with pytest.raises(UsageError, match="does not name the peer"):
        encode(Invite(RUN, ("/ip4/203.0.113.7/tcp/31337",)))
    name = ".".join(["a" * 63] * 3 + ["b" * 61])
    longest = f"/dns4/{name}/tcp/31337/p2p/{PEER}/p2p-circuit/p2p/{OTHER}"
    text = encode(Invite(RUN, (longest,) * MAX_ADDRESSES))
    assert len(text) < MAX_LETTERS
    assert decode(text).addresses == (longest,) * MAX_ADDRESSES


@settings(max_examples=example_count(200))
@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_refused_cleanly(data: bytes) -> None:
    refusal(base58.b58encode_check(b"\1" + bytes(32) + data).decode())
