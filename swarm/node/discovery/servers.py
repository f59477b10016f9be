"""Finds a run's servers among the announcements, and adds them to an invite so that it has several entry points."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest

from swarm.charter import passport as passports
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of, scope_of
from swarm.net.invite import MAX_ADDRESS_BYTES, MAX_ADDRESSES, Invite
from swarm.node.discovery.address_book import addresses_of
from swarm.node.discovery.entry import group_by_peer


def servers_in(known: Mapping[PeerId, wire.Announcement]) -> list[PeerId]:
    """Return the members' dialable auxiliary peers. Volunteers are left out, or anyone could flood the invite."""
    auxiliary = [entry for entry in known.values() if entry.dialable and entry.phase == "auxiliary"]
    return sorted(entry.peer for entry in auxiliary if passports.decode(entry.passport).payload.member != OPEN_MEMBER)


def plain_server_addresses(typed: Sequence[str], answered: Collection[PeerId], peers: Collection[PeerId]) -> list[str]:
    """Return the addresses of plain bootstrap nodes, which answer at a typed address but never announce themselves.

    Args:
        peers: All nodes that have announced themselves, including those that have left since.
    """
    plain_servers = {node for node in answered if node not in peers}
    return [text for text in typed if peer_of(parse_join_address(text)) in plain_servers]


def with_servers(invite: Invite, known: Mapping[PeerId, wire.Announcement]) -> Invite:
    """Return the invite with the servers that it lacks, each at its most widely reachable addresses."""
    addresses_by_peer = group_by_peer([parse_join_address(text) for text in invite.addresses])
    for peer in servers_in(known):
        usable = [address for address in addresses_of(known[peer]) if len(address.to_bytes()) <= MAX_ADDRESS_BYTES]
        widest_scope = min(map(scope_of, usable), default=None)  # Wider scopes sort first.
        addresses_by_peer.setdefault(peer, [address for address in usable if scope_of(address) == widest_scope])

    # Space is limited, so every peer gets one address before any gets a second.
    interleaved: list[str] = []
    for row in zip_longest(*addresses_by_peer.values()):
        interleaved += [str(address) for address in row if address is not None]
    return replace(invite, addresses=tuple(interleaved[:MAX_ADDRESSES]))
