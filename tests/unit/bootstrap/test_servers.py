"""An invite lists the addresses of a run's servers, and of no other peers.

A *server* is an auxiliary peer (one that does not train) of one of the charter's members, or a plain bootstrap node.
"""

from unittest.mock import Mock

from swarm.charter import passport as passports
from swarm.net.invite import MAX_ADDRESSES, Invite, decode, encode
from swarm.node.discovery.servers import plain_server_addresses, with_servers
from tests.simulation import peer_identity


def make_announcement(number: int, hosts: list[str], *, member: str = "founder", phase: str = "auxiliary") -> Mock:
    """Return the fields of a peer's announcement that `with_servers` reads."""
    peer = peer_identity(number).peer_id
    payload = passports.Passport(
        run_id="", peer_id=peer, member=member, jurisdiction="", region="", not_before=0, expires=1
    )
    passport = passports.encode(passports.SignedPassport(payload=payload, signer=peer, signature=""))
    addresses = tuple(f"{host}/tcp/1/p2p/{peer}" for host in hosts)
    return Mock(peer=peer, passport=passport, addresses=addresses, dialable=True, phase=phase)


def test_a_full_invite_makes_room_for_the_widest_address_of_a_second_server() -> None:
    first_server = make_announcement(1, [f"/dns/{number}.example" for number in range(MAX_ADDRESSES)])
    second_server = make_announcement(2, ["/ip4/127.0.0.1", "nonsense", "/dns/second.example"])
    volunteer = make_announcement(3, ["/dns/a.example"], member="open")
    training_peer = make_announcement(4, ["/dns/b.example"], phase="training")
    server_without_address = make_announcement(5, [])
    announcements = [first_server, second_server, volunteer, training_peer, server_without_address]
    full_invite = Invite(run_id="ab" * 32, addresses=first_server.addresses)

    invite = with_servers(full_invite, {announcement.peer: announcement for announcement in announcements})

    # The second server's DNS name comes second, and the first server's last address is dropped for it.
    expected = (first_server.addresses[0], second_server.addresses[-1], *first_server.addresses[1:-1])
    assert decode(encode(invite)).addresses == expected


def test_a_plain_server_is_one_that_answers_without_being_a_peer() -> None:
    plain, peer, silent = (make_announcement(number, ["/ip4/127.0.0.1"]) for number in range(3))
    typed = [*peer.addresses, *plain.addresses, *silent.addresses]

    addresses = plain_server_addresses(typed, answered=[plain.peer, peer.peer], peers=[peer.peer])

    assert addresses == list(plain.addresses)
