"""Finds out whether others can dial this peer, by asking several peers to dial it back and taking the majority.

An address alone does not show this: a private one may be reachable for every peer of the run, and a public one for
none. One success is not enough either, because a peer in the same private network can dial this one even if the world
cannot.

A peer that is asked dials only the host from which the question came, so it cannot be made to dial other hosts.

libp2p's AutoNAT is no substitute: it calls no private address reachable, and p2pd does not report its verdict.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address

import msgspec

from swarm.errors import ProtocolError
from swarm.net.addresses import tcp_address
from swarm.net.tcp.lanes import Ticket

MAX_PORTS = 4
MAX_QUESTION_BYTES = 8192


class AskDialBack(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Asks a peer to dial back; sent over an authenticated stream."""

    ports: tuple[int, ...]
    """The ports on which the asker listens. Release 0.11 also tries libp2p on them."""
    lane: Ticket
    """The secret and ports for a lane, which is a direct encrypted connection to the asker.

    The ticket's hosts are ignored in favour of the one from which the question came.
    """

    def check(self) -> None:
        """Raise ProtocolError for an invalid port, or for more than `MAX_PORTS` ports."""
        ports = (*self.ports, *(port for _, port in self.lane.addresses))
        if len(self.ports) > MAX_PORTS or not all(0 < port < 2**16 for port in ports):
            raise ProtocolError("a question to dial back to no port, or to too many")


class DialledBack(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The answer to `AskDialBack`."""

    host: str
    """The host from which the question came: the asker itself, or its NAT."""
    has_libp2p: bool
    """Nobody reads this, but release 0.11 requires the field."""
    has_lane: bool
    """Whether the asker itself, proven by its ticket, answers at this host on one of the ports."""

    def check(self) -> None:
        """Raise ProtocolError unless the host is an IP address."""
        try:
            tcp_address(str(ip_address(self.host)), 1)
        except ValueError:
            raise ProtocolError("a dial-back to no IP address") from None

    @property
    def is_from_internet(self) -> bool:
        return ip_address(self.host).is_global


@dataclass(frozen=True)
class DialBackVerdict:
    """A peer's conclusion about its own reachability."""

    is_dialable: bool
    host: str
    """The host at which most others see this peer, or an empty string if no peer answered."""
    asked: int
    """The number of peers whose answers were counted."""


def judge_reachability(answers: Sequence[DialledBack], missing: int = 0) -> DialBackVerdict | None:
    """Return the majority's verdict, or None if there is nothing to count.

    Answers from the internet overrule those from a private network, and IPv4 overrules IPv6, which many peers lack. A
    tie means that the peer is not dialable, which is the safe side because such a peer owns no chunks.

    Args:
        missing: The number of peers that should have dialled this one but never arrived. Each counts as a no, unless
            there are answers from the internet.
    """
    public_answers = [answer for answer in answers if answer.is_from_internet]
    if public_answers:
        answers = public_answers
        missing = 0
    ipv4_answers = [answer for answer in answers if ":" not in answer.host]
    if ipv4_answers:
        answers = ipv4_answers
    if not answers and not missing:
        return None

    asked = len(answers) + missing
    # Only a lane proves that this peer answered. The router may forward the port to some other libp2p node.
    successes = sum(answer.has_lane for answer in answers)
    hosts = [answer.host for answer in answers]
    commonest_host = max(sorted(set(hosts)), key=hosts.count, default="")
    return DialBackVerdict(is_dialable=2 * successes > asked, host=commonest_host, asked=asked)
