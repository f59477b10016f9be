"""Recognises and parses a server's address that was typed in place of an invite.

It is either a full multiaddr, which pins the server's key, or `HOST[:PORT]`, which pins nothing.
"""

import re

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarm.errors import UsageError
from swarm.net.addresses import parse_join_address, port_of
from swarm.net.offered import host_to_multiaddr, is_ip, with_ports

DEFAULT_PORT = 31337

_MULTIADDR = re.compile(r"/(ip4|ip6|dns|dns4|dns6|dnsaddr)/")
_LABEL = r"[\w-]{1,63}"
_WITH_PORT = re.compile(rf"({_LABEL}(\.{_LABEL})*\.?|\[[\w:.]+\]):[0-9]+")
_DOTTED_NAME = re.compile(rf"{_LABEL}(\.{_LABEL})+")
_SHORT_NAME = re.compile(r"[a-z][a-z0-9-]{0,39}")
"""A name without a dot must be in small letters. A piece of an invite has capitals, and so has a placeholder."""


def is_multiaddr(text: str) -> bool:
    """Return whether a text is meant as a multiaddr, even if it is incomplete."""
    return _MULTIADDR.match(text) is not None


def is_unambiguous_address(text: str) -> bool:
    """Return whether a text is meant as an address, even where it could also name a folder or a model."""
    return is_multiaddr(text) or is_ip(text.strip("[]")) or _WITH_PORT.fullmatch(text) is not None


def is_address(text: str) -> bool:
    """Return whether a text that was given in place of an invite is meant as an address."""
    is_host_name = _DOTTED_NAME.fullmatch(text) or _SHORT_NAME.fullmatch(text)
    return bool(is_host_name) or is_unambiguous_address(text)


def parse_address(text: str) -> Multiaddr:
    """Parse an address. The result ends in a peer id only if the text is a multiaddr. Raises UsageError."""
    if is_multiaddr(text):
        return parse_join_address(text)

    error = UsageError(
        f"{text!r} is no server's address: write HOST or HOST:PORT, such as 203.0.113.7:{DEFAULT_PORT}, or give the "
        "run's invite"
    )
    try:
        host = Multiaddr(host_to_multiaddr(text.lower()))
    except MultiaddrError, ValueError:
        raise error from None
    (address,) = with_ports([host], DEFAULT_PORT)
    if port_of([address]) == 0:
        raise error
    return address
