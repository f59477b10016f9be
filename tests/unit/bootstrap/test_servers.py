"""An invite lists the addresses of the members' servers, and of no other peers."""

from unittest.mock import Mock

from swarm.charter import passport as passports
from swarm.net.invite import MAX_ADDRESSES, Invite, decode, encode
from swarm.node.discovery.servers import with_servers
from tests.simulation import peer_identity


def announcement(number: int, *hosts: str, member: str = "founder", phase: str = "auxiliary") -> Mock:
    peer = peer_identity(number).peer_id
    payload = passports.Passport(
        run_id="", peer_id=peer, member=member, jurisdiction="", region="", not_before=0, expires=1
    )
    passport = passports.encode(passports.SignedPassport(payload=payload, signer=peer, signature=""))
    addresses = tuple(f"{host}/tcp/1/p2p/{peer}" for host in hosts)
    return Mock(peer=peer, passport=passport, addresses=addresses, dialable=True, phase=phase)


def test_a_full_invite_makes_room_for_the_widest_address_of_a_second_server() -> None:
    first = announcement(1, *(f"/dns/{number}.example" for number in range(MAX_ADDRESSES)))
    second = announcement(2, "/ip4/127.0.0.1", "nonsense", "/dns/second.example")
    others = announcement(3, "/dns/a.example", member="open"), announcement(4, "/dns/b.example", phase="training")
    known = {entry.peer: entry for entry in (first, second, *others, announcement(5))}
    invite = decode(encode(with_servers(Invite("ab" * 32, first.addresses), known)))
    assert invite.addresses == (first.addresses[0], second.addresses[2], *first.addresses[1:-1])
