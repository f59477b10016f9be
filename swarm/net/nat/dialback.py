"""Finds out whether others can dial this peer: it asks other peers to dial it back, and the majority decides.

Addresses cannot tell: a private address may be reachable for all peers of the run, and a public one for none. An asked
peer dials only the host from which the question came, so that it cannot be made to dial other hosts. A peer in the same
private network can dial this one even if the world cannot. So one success is not enough.

libp2p's AutoNAT is no substitute: it calls no private address reachable, and p2pd does not report its verdict.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address

import msgspec

from swarm.errors import ProtocolError
from swarm.net.addresses import tcp_address
from swarm.net.tcp.lanes import Ticket
from swarm.net.tcp.port import is_libp2p_node

MAX_PORTS = 4
MAX_QUESTION_BYTES = 8192
DIAL_LIMIT_S = 2.0


class AskDialBack(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Asks a peer to dial back; sent over an authenticated stream."""

    ports: tuple[int, ...]
    """Ports on which the asker's libp2p listens."""
    lane: Ticket
    """A ticket for the asker's lanes. Only its ports are used, at the host from which the question came."""

    def check(self) -> None:
        """Raises ProtocolError for an invalid port, or for more than `MAX_PORTS` ports."""
        ports = (*self.ports, *(port for _, port in self.lane.addresses))
        if len(self.ports) > MAX_PORTS or not all(0 < port < 2**16 for port in ports):
            raise ProtocolError("a question to dial back to no port, or to too many")


class DialledBack(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The answer to `AskDialBack`."""

    host: str
    """The host from which the question came: the asker itself, or its NAT."""
    has_libp2p: bool
    """Whether a libp2p node answers at this host, on one of the ports."""
    has_lane: bool
    """Whether the asker itself, proven by its ticket, answers at this host on one of the ports."""

    def check(self) -> None:
        """Raises ProtocolError if the host is no IP address."""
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
    """The host at which most others see this peer; empty if no peer answered."""
    asked: int


def judge_reachability(answers: Sequence[DialledBack], missing: int = 0) -> DialBackVerdict | None:
    """The majority of the most telling answers; None without any. A tie means no: an undialable peer owns no chunks.

    Answers from the internet overrule those from a private network. IPv4 overrules IPv6, which many peers lack.

    Args:
        missing: peers that should have dialled this one, and never arrived. Each is a no, unless the internet answers.
    """
    if public := [answer for answer in answers if answer.is_from_internet]:
        answers, missing = public, 0
    answers = [answer for answer in answers if ":" not in answer.host] or answers
    if not answers and not missing:
        return None
    hosts, asked = [answer.host for answer in answers], len(answers) + missing
    return DialBackVerdict(
        # A libp2p node without the ticket is another one, to which the router forwards this port.
        is_dialable=2 * sum(answer.has_lane for answer in answers) > asked,
        host=max(sorted(set(hosts)), key=hosts.count, default=""),
        asked=asked,
    )


async def answers_libp2p(host: str, port: int) -> bool:
    """Whether any libp2p node answers at this host and port."""
    try:
        async with asyncio.timeout(DIAL_LIMIT_S):
            return await is_libp2p_node(*await asyncio.open_connection(host, port))
    except (TimeoutError, OSError):
        return False
