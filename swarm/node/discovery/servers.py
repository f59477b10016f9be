"""Finds a run's servers among announcements, and adds them to an invite."""

from collections.abc import Mapping
from itertools import chain, zip_longest

from swarm.charter import passport as passports
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, scope_of
from swarm.net.invite import MAX_ADDRESS_BYTES, MAX_ADDRESSES, Invite
from swarm.node.discovery.address_book import addresses_of
from swarm.node.discovery.entry import by_peer


def servers_in(known: Mapping[PeerId, wire.Announcement]) -> list[PeerId]:
    """The members' dialable auxiliary peers. Volunteers are left out, since anybody could fill the invite with them."""
    auxiliary = (entry for entry in known.values() if entry.dialable and entry.phase == "auxiliary")
    return sorted(entry.peer for entry in auxiliary if passports.decode(entry.passport).payload.member != OPEN_MEMBER)


def with_servers(invite: Invite, known: Mapping[PeerId, wire.Announcement]) -> Invite:
    """The invite with the servers that it lacks. Each gets one address before any gets a second."""
    ways = by_peer([parse_join_address(text) for text in invite.addresses])
    for peer in servers_in(known):
        fitting = [each for each in addresses_of(known[peer]) if len(each.to_bytes()) <= MAX_ADDRESS_BYTES]
        widest = min(map(scope_of, fitting), default=None)
        ways.setdefault(peer, [each for each in fitting if scope_of(each) == widest])
    in_turns = (str(each) for each in chain(*zip_longest(*ways.values())) if each is not None)
    return Invite(invite.run_id, tuple(in_turns)[:MAX_ADDRESSES])
