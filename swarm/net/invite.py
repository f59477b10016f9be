"""An invite: one string that leads to a run, safe to paste anywhere.

It is base58 with a checksum (`base58.b58encode_check`) of these bytes:

    1     the version, which is 1
    32    the run's id
    2 + n for each address: its length, big-endian, and the multiaddr in binary

An invite is no secret and proves nothing: a newcomer checks that the charter has the run's id.

An invitation is for one new member, and is a secret until it is used. These bytes come before those of an invite:

    1     128
    16    the secret
    2     the member's country
    2 + n the length of its name, and the name in UTF-8
"""

import re
import struct
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import base58
from multiaddr import Multiaddr

from swarm.charter.checks import check_name
from swarm.charter.rules import is_jurisdiction
from swarm.errors import CharterError, UsageError
from swarm.net.addresses import parse_join_address

MAX_ADDRESSES = 8
MAX_ADDRESS_BYTES = 384
"""Enough for the longest possible DNS name with a port, a relay and two peer ids."""
MAX_LETTERS = 5_000
"""More than the longest invite has, even with the characters that mail programs insert."""

SECRET_BYTES = 16

_VERSION = 1
_INVITATION = b"\x80"
_MEMBER = struct.Struct(f">c{SECRET_BYTES}s2sH")
_RUN_ID_BYTES = 32
_LENGTH = struct.Struct(">H")
_MIN_LETTERS = 16
"""A shorter text does not count as an invite that was cut."""
_LOOK_ALIKES = frozenset("0OIl")
"""Letters that base58 does not use."""
_LETTERS = frozenset(base58.BITCOIN_ALPHABET.decode())
_SURROUNDING_PUNCTUATION = re.compile(r"^[\W_]+|[\W_]+$")
_JOIN_LINE = re.compile(r"^\s*(?:.{1,80}:)?\W*tapestry\s+join\s|^\s*.{1,80}:\s")
"""People copy the whole line that a bootstrap node prints, or keep the name before it."""
_SOFT_BREAK = re.compile(r"[-=\\](?=\s)")
"""Mail programs and editors end a broken line with one of these."""
_MAX_HOST_LETTERS = 40
"""A longer word without a slash counts as an invite, which may be cut. A shorter one counts as a wrong address."""
_QUOTING = ">"
"""Mail programs begin each line of a quoted message with it."""


@dataclass(frozen=True)
class Invite:
    """A run's id, and addresses of its peers."""

    run_id: str
    """Hex, as `swarm.charter.signing.run_id` gives it."""
    addresses: tuple[str, ...]
    """Multiaddrs, the best first. Each one ends in its peer's id."""


@dataclass(frozen=True)
class Invitation:
    invite: Invite
    """A draft has no run id yet, so another number stands for it."""
    name: str
    country: str
    secret: bytes = field(repr=False)


def encode(invite: Invite | Invitation) -> str:
    """The invite as one string of letters and digits.

    Raises:
        UsageError: an address cannot be joined, or there are none or too many.
    """
    pieces: list[bytes] = []
    if isinstance(invite, Invitation):
        name = invite.name.encode()
        pieces = [_MEMBER.pack(_INVITATION, invite.secret, invite.country.encode(), len(name)), name]
        invite = invite.invite
    if not 1 <= len(invite.addresses) <= MAX_ADDRESSES:
        raise UsageError(f"an invite holds 1 to {MAX_ADDRESSES} addresses, not {len(invite.addresses)}")
    pieces += [bytes((_VERSION,)), bytes.fromhex(invite.run_id)]
    for text in invite.addresses:
        address = parse_join_address(text).to_bytes()
        if len(address) > MAX_ADDRESS_BYTES:
            raise UsageError(f"an address of an invite has at most {MAX_ADDRESS_BYTES} bytes, not {len(address)}")
        pieces += [_LENGTH.pack(len(address)), address]
    return base58.b58encode_check(b"".join(pieces)).decode()


def decode(text: str) -> Invite:
    """As `decode_any`, where an invitation is of no use."""
    if isinstance(found := decode_any(text), Invitation):
        raise UsageError(
            f"this is the invitation of {found.name}, for `tapestry join INVITATION`: that prints the run's invite"
        )
    return found


def decode_any(text: str) -> Invite | Invitation:
    """The invite or invitation in a pasted text. White space, quotes and brackets in or around it do not matter.

    Raises:
        UsageError: the invite is cut, has a wrong letter or a later version, or the text is no invite.
    """
    if len(text) > MAX_LETTERS:
        raise UsageError(f"an invite has at most {MAX_LETTERS:,} letters, not {len(text):,}: paste it alone")
    # Programs and people put characters into and around an invite.
    pasted = _JOIN_LINE.sub("", text)
    invisible = (letter for letter in set(pasted) if letter.isspace() or unicodedata.category(letter) == "Cf")
    letters = _SURROUNDING_PUNCTUATION.sub(
        "", _SOFT_BREAK.sub("", pasted).translate(dict.fromkeys(map(ord, (_QUOTING, *invisible))))
    )
    strange = set(letters) - _LETTERS
    if len(letters) < _MIN_LETTERS or strange - _LOOK_ALIKES:
        raise _not_an_invite(text)
    if strange:
        wrong = next(letter for letter in letters if letter in strange)
        raise UsageError(
            f"the invite has a wrong letter: {wrong!r} at place {letters.index(wrong) + 1}, and no invite has 0, O, I "
            "or l; copy it instead of typing it"
        )
    try:
        data = base58.b58decode_check(letters)
    except ValueError:
        raise UsageError(
            "the invite is cut or has a wrong letter: copy it again, from its first letter to its last"
        ) from None
    if not data.startswith(_INVITATION):
        return _parse_invite(data, text)
    try:
        _, secret, code, length = _MEMBER.unpack_from(data)
        name, country = data[_MEMBER.size :][:length].decode(), code.decode()
        check_name("name", name)
    except (struct.error, UnicodeDecodeError, CharterError):
        raise _not_an_invite(text) from None
    if not is_jurisdiction(country):
        raise _not_an_invite(text)
    return Invitation(_parse_invite(data[_MEMBER.size + length :], text), name, country, secret)


def _parse_invite(data: bytes, text: str) -> Invite:
    if data[:1] > bytes((_VERSION,)):
        raise UsageError("the invite was made by a later release of Tapestry: upgrade this machine")
    run_id, rest = data[1 : 1 + _RUN_ID_BYTES], data[1 + _RUN_ID_BYTES :]
    try:
        addresses = tuple(_parse_addresses(rest))
    except (ValueError, UsageError):
        addresses = ()
    if data[:1] != bytes((_VERSION,)) or not 1 <= len(addresses) <= MAX_ADDRESSES:
        raise _not_an_invite(text)
    return Invite(run_id.hex(), addresses)


@dataclass(frozen=True)
class EntryPoints:
    """Addresses to join through, and the run that an invite among them names."""

    run_id: str | None
    addresses: tuple[str, ...]


def is_invite(text: str) -> bool:
    """Whether a text that was given for an address is meant as an invite."""
    return "/" not in text and len(text) > _MAX_HOST_LETTERS


def expand_invites(texts: Iterable[str], run_id: str | None = None, *, invite: str | None = None) -> EntryPoints:
    """Replaces the invites among typed addresses by their addresses. Other texts stay as they are.

    Args:
        run_id: the run that the invites must lead to, if it is known.
        invite: one more text, which must be an invite. Its addresses come first.

    Raises:
        UsageError: an invite is damaged, or leads to another run.
    """
    addresses: list[str] = []
    for each in (*([] if invite is None else [decode(invite)]), *(decode(t) if is_invite(t) else t for t in texts)):
        if isinstance(each, str):
            addresses.append(each)
            continue
        if run_id not in (None, each.run_id):
            raise UsageError(f"an invite leads to run {each.run_id}, not to run {run_id}: ask for one to that run")
        run_id = each.run_id
        addresses += each.addresses
    return EntryPoints(run_id, tuple(dict.fromkeys(addresses)))


def _parse_addresses(data: bytes) -> Iterator[str]:
    """Decodes the addresses. Raises ValueError or UsageError for bytes that are no addresses to join."""
    while data:
        if len(data) < _LENGTH.size:
            raise ValueError("a length is cut")
        (length,) = _LENGTH.unpack_from(data)
        one, data = data[_LENGTH.size : _LENGTH.size + length], data[_LENGTH.size + length :]
        address = parse_join_address(str(Multiaddr(one)))
        if address.to_bytes() != one or length > MAX_ADDRESS_BYTES:
            raise ValueError("an address is cut, or too long")
        yield str(address)


def _not_an_invite(text: str) -> UsageError:
    shown = text if len(text) <= 60 else f"{text[:60]}..."
    return UsageError(
        f"{shown!r} is no invite: an invite is one long word of letters and digits, which `tapestry bootstrap` and "
        "`tapestry invite` print"
    )
