"""Encodes and decodes invites, the strings with which newcomers find a run.

An invite is not a secret and proves nothing, because the newcomer checks that the charter it receives has the run's id.
It consists of these bytes, in base58 with a checksum:

    1     the version, which is 1
    32    the run's id
    2 + n for each address: its length, big-endian, and the multiaddr in binary

An invitation additionally admits one new member, so it is a secret until it has been used. It puts these bytes before
those of an invite:

    1     the marker 128, which no invite begins with
    16    the secret
    2     the member's country
    2 + n the length of the member's name, and the name in UTF-8

The invite of a run from `swarm.start` has a secret too, with which any number of peers get a passport from the run's
server. `decode` drops that secret, so that no command stores or shows it. It comes before the bytes of an invite:

    1     the marker 129
    16    the secret
"""

import hmac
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
_WITH_SECRET = b"\x81"
_PROOF_DOMAIN = b"invite secret:"
_MEMBER = struct.Struct(f">c{SECRET_BYTES}s2sH")
_RUN_ID_BYTES = 32
_LENGTH = struct.Struct(">H")
_MIN_LETTERS = 16
"""A shorter text is reported as not being an invite at all, rather than as a truncated one."""
_LOOK_ALIKES = frozenset("0OIl")
"""Letters that base58 does not use."""
_LETTERS = frozenset(base58.BITCOIN_ALPHABET.decode())
_SURROUNDING_PUNCTUATION = re.compile(r"^[\W_]+|[\W_]+$")
_JOIN_LINE = re.compile(r"^\s*(?:.{1,80}:)?\W*tapestry\s+join\s|^\s*.{1,80}:\s")
"""Matches what people paste before an invite: a name, or the command that a bootstrap node prints with it."""
_SOFT_BREAK = re.compile(r"[-=\\](?=\s)")
"""Mail programs and editors end a broken line with one of these."""
_MAX_HOST_LETTERS = 40
"""A longer word without a slash is taken for an invite, possibly truncated, and a shorter one for an address."""
_QUOTING = ">"
"""Mail programs begin each line of a quoted message with it."""


@dataclass(frozen=True)
class Invite:
    """A run's id, and addresses of its peers."""

    run_id: str
    """The run's id in hex, as `swarm.charter.signing.run_id` returns it."""
    addresses: tuple[str, ...]
    """Multiaddrs, the best first. Each one ends in its peer's id."""
    fallback: tuple[str, ...] = ()
    """Multiaddrs of further peers, to dial only if nobody answers at `addresses`. They are not encoded."""


@dataclass(frozen=True)
class Invitation:
    """An invite together with the secret that admits one named member."""

    invite: Invite
    """The run's id and addresses. A draft charter has no run id yet, so another number takes its place."""
    name: str
    country: str
    secret: bytes = field(repr=False)


def encode(invite: Invite | Invitation) -> str:
    """Encode an invite or invitation as one string of letters and digits.

    Raises:
        UsageError: An address cannot be joined, or there are none or too many.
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


def encode_with_secret(invite: Invite, secret: bytes) -> str:
    """Encode an invite together with the secret that admits its holders."""
    assert len(secret) == SECRET_BYTES, len(secret)
    return base58.b58encode_check(_WITH_SECRET + secret + base58.b58decode_check(encode(invite))).decode()


def secret_in(text: str) -> bytes:
    """Return the secret that `encode_with_secret` has put into an invite, or b"" if it has none. Raises as `decode`."""
    secret, _ = _split_secret(_decode_letters(text))
    return secret


def prove_secret(secret: bytes, peer: str) -> bytes:
    """Return the proof that the peer with this id holds an invite's secret. It is of no use to any other peer."""
    return hmac.digest(secret, _PROOF_DOMAIN + peer.encode(), "sha256")


def decode(text: str) -> Invite:
    """Like `decode_any`, but refuse an invitation, for commands that cannot use one."""
    decoded = decode_any(text)
    if isinstance(decoded, Invitation):
        raise UsageError(
            f"this is the invitation of {decoded.name}, for `tapestry join INVITATION`: that prints the run's invite"
        )
    return decoded


def decode_any(text: str) -> Invite | Invitation:
    """Decode the invite or invitation in a pasted text, ignoring white space in it and punctuation around it.

    Raises:
        UsageError: The invite is truncated, mistyped or of a later version, or the text is not an invite.
    """
    data = _decode_letters(text)
    if data.startswith(_INVITATION):
        return _parse_invitation(data, text)
    _, invite_data = _split_secret(data)
    return _parse_invite(invite_data, text)


def _decode_letters(text: str) -> bytes:
    """Return the bytes that a pasted text encodes, or raise UsageError."""
    if len(text) > MAX_LETTERS:
        raise UsageError(f"an invite has at most {MAX_LETTERS:,} letters, not {len(text):,}: paste it alone")

    letters = _clean_pasted(text)
    _check_letters(letters, text)
    try:
        return base58.b58decode_check(letters)
    except ValueError:
        raise UsageError(
            "the invite is cut or has a wrong letter: copy it again, from its first letter to its last"
        ) from None


def _split_secret(data: bytes) -> tuple[bytes, bytes]:
    """Return the secret before an invite's bytes, which is empty if there is none, and those bytes."""
    if not data.startswith(_WITH_SECRET):
        return b"", data
    rest = data.removeprefix(_WITH_SECRET)
    return rest[:SECRET_BYTES], rest[SECRET_BYTES:]


def _clean_pasted(text: str) -> str:
    """Remove the characters that people and mail programs put into and around an invite."""
    pasted = _JOIN_LINE.sub("", text)
    # Unicode's category Cf holds invisible characters, such as soft hyphens and zero-width spaces.
    ignored = {letter for letter in set(pasted) if letter.isspace() or unicodedata.category(letter) == "Cf"}
    ignored.add(_QUOTING)

    unbroken = _SOFT_BREAK.sub("", pasted)
    letters = "".join(letter for letter in unbroken if letter not in ignored)
    return _SURROUNDING_PUNCTUATION.sub("", letters)


def _check_letters(letters: str, text: str) -> None:
    """Raise UsageError unless the letters are base58, and point out a look-alike that was probably mistyped."""
    invalid = set(letters) - _LETTERS
    if len(letters) < _MIN_LETTERS or invalid - _LOOK_ALIKES:
        raise _not_an_invite(text)
    for position, letter in enumerate(letters, start=1):
        if letter in invalid:
            raise UsageError(
                f"the invite has a wrong letter: {letter!r} at place {position}, and no invite has 0, O, I "
                "or l; copy it instead of typing it"
            )


def _parse_invitation(data: bytes, text: str) -> Invitation:
    """Parse an invitation's bytes. The pasted `text` is used only for error messages."""
    try:
        _, secret, country_bytes, name_length = _MEMBER.unpack_from(data)
        name_end = _MEMBER.size + name_length
        name = data[_MEMBER.size : name_end].decode()
        country = country_bytes.decode()
        check_name("name", name)
    except struct.error, UnicodeDecodeError, CharterError:
        raise _not_an_invite(text) from None
    if not is_jurisdiction(country):
        raise _not_an_invite(text)
    return Invitation(_parse_invite(data[name_end:], text), name, country, secret)


def _parse_invite(data: bytes, text: str) -> Invite:
    """Parse an invite's bytes. The pasted `text` is used only for error messages."""
    version = data[:1]
    if version > bytes((_VERSION,)):
        raise UsageError("the invite was made by a later release of Tapestry: upgrade this machine")

    run_id = data[1 : 1 + _RUN_ID_BYTES]
    try:
        addresses = tuple(_parse_addresses(data[1 + _RUN_ID_BYTES :]))
    except ValueError, UsageError:
        addresses = ()
    if version != bytes((_VERSION,)) or not 1 <= len(addresses) <= MAX_ADDRESSES:
        raise _not_an_invite(text)
    return Invite(run_id.hex(), addresses)


@dataclass(frozen=True)
class EntryPoints:
    """The addresses to join through, and the id of their run if it is known."""

    run_id: str | None
    addresses: tuple[str, ...]


def is_invite(text: str) -> bool:
    """Return whether a text that was given in place of an address is meant as an invite."""
    return "/" not in text and len(text) > _MAX_HOST_LETTERS


def expand_invites(texts: Iterable[str], run_id: str | None = None, *, invite: str | None = None) -> EntryPoints:
    """Replace each invite in a list of typed addresses by the addresses that it contains.

    Args:
        run_id: The run that the invites must lead to, if it is known.
        invite: One more text, which must be an invite. Its addresses come first.

    Raises:
        UsageError: An invite is damaged, or leads to another run.
    """
    entries: list[Invite | str] = []
    if invite is not None:
        entries.append(decode(invite))
    for text in texts:
        entries.append(decode(text) if is_invite(text) else text)

    addresses: list[str] = []
    for entry in entries:
        if isinstance(entry, str):
            addresses.append(entry)
            continue
        if run_id not in (None, entry.run_id):
            raise UsageError(f"an invite leads to run {entry.run_id}, not to run {run_id}: ask for one to that run")
        run_id = entry.run_id
        addresses += entry.addresses
    return EntryPoints(run_id, tuple(dict.fromkeys(addresses)))


def _parse_addresses(data: bytes) -> Iterator[str]:
    """Yield the length-prefixed addresses in `data`. Raises ValueError or UsageError if one cannot be joined."""
    while data:
        if len(data) < _LENGTH.size:
            raise ValueError("a length is cut")
        (length,) = _LENGTH.unpack_from(data)
        end = _LENGTH.size + length
        encoded = data[_LENGTH.size : end]
        data = data[end:]

        address = parse_join_address(str(Multiaddr(encoded)))
        if address.to_bytes() != encoded or length > MAX_ADDRESS_BYTES:
            raise ValueError("an address is cut, or too long")
        yield str(address)


def _not_an_invite(text: str) -> UsageError:
    shown = text if len(text) <= 60 else f"{text[:60]}..."
    return UsageError(
        f"{shown!r} is no invite: an invite is one long word of letters and digits, which `tapestry bootstrap` and "
        "`tapestry invite` print. To name the run's server instead, write HOST:PORT"
    )
