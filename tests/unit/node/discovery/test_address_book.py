"""The address book, in which a node remembers other peers' addresses, so that it can rejoin without the run's server.

Its entries are the peers' own signed announcements from the DHT. Peers are numbered, and the book belongs to peer 0.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.discovery.address_book import MAX_REMEMBERED, AddressBook
from swarm.node.discovery.watched_dht import WatchedDHT
from tests.async_tests import in_virtual_time
from tests.simulation import peer_identity
from tests.unit.node.discovery.sample_announcements import (
    ANNOUNCED_AT_S,
    RUN,
    address_of,
    make_announcement,
    make_signed_announcement,
)

NOW_S = ANNOUNCED_AT_S


def id_of(peer_number: int) -> PeerId:
    return peer_identity(peer_number).peer_id


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "addresses"


def open_book(path: Path, notify: Callable[[str], None] = print) -> AddressBook:
    book = AddressBook(path, me=id_of(0), notify=notify)
    book.open(RUN)
    return book


def learn(book: AddressBook, *announcements: bytes) -> None:
    book.learn(announcements, RUN, NOW_S)


def save(book: AddressBook) -> None:
    asyncio.run(book.save())


def list_addresses(book: AddressBook) -> dict[PeerId, list[str]]:
    """Return each peer's addresses as text, with the peers in the order in which they would be dialled."""
    return {peer: list(map(str, addresses)) for peer, addresses in book.addresses_by_peer().items()}


def test_an_empty_folder_remembers_nobody(path: Path) -> None:
    book = open_book(path)

    save(book)

    assert list_addresses(book) == {}
    assert book.port == 0
    assert not path.exists()


def test_other_peers_and_the_own_port_are_remembered_across_restarts(path: Path) -> None:
    book = open_book(path)
    learn(book, make_signed_announcement(1), make_signed_announcement(2, at=NOW_S + 5), make_signed_announcement(0))
    book.use_port(4711)
    save(book)

    reopened = open_book(path)

    assert list_addresses(reopened) == {id_of(1): [str(address_of(1))], id_of(2): [str(address_of(2))]}
    assert list(list_addresses(reopened)) == [id_of(2), id_of(1)], "the peer heard of last is dialled first"
    assert reopened.port == 4711


def test_newest_address_wins_and_only_changes_are_written(path: Path) -> None:
    book = open_book(path)
    learn(book, make_signed_announcement(1))
    save(book)
    first_written_ns = path.stat().st_mtime_ns

    learn(book, make_signed_announcement(1, at=NOW_S + 5))
    save(book)
    assert path.stat().st_mtime_ns == first_written_ns, "the address is the same"

    new_address = f"/ip4/127.0.0.1/tcp/5005/p2p/{id_of(1)}"
    after_moving = make_signed_announcement(1, at=NOW_S + 9, addresses=(new_address,))
    before_moving = make_signed_announcement(1, at=NOW_S + 6)
    learn(book, after_moving, before_moving)
    save(book)
    assert list_addresses(open_book(path)) == {id_of(1): [new_address]}


def test_leaving_peer_keeps_its_last_address_but_is_not_added(path: Path) -> None:
    book = open_book(path)
    learn(book, make_signed_announcement(1))

    learn(book, make_signed_announcement(1, at=NOW_S + 1, phase="leaving", addresses=()))
    learn(book, make_signed_announcement(2, phase="leaving"))

    assert list_addresses(book) == {id_of(1): [str(address_of(1))]}


@pytest.mark.parametrize(
    "announcement",
    [
        pytest.param(b"rubbish", id="no frame"),
        pytest.param(make_signed_announcement(1)[:-1], id="cut off"),
        pytest.param(make_signed_announcement(1, run_id="0" * 64), id="another run"),
        pytest.param(make_signed_announcement(1, peer=id_of(2)), id="in another's name"),
        pytest.param(make_signed_announcement(1, addresses=()), id="no address"),
        pytest.param(make_signed_announcement(1, at=NOW_S - 10_000), id="already old when it was found"),
    ],
)
def test_invalid_announcement_is_not_learned(path: Path, announcement: bytes) -> None:
    book = open_book(path)

    learn(book, announcement)

    assert list_addresses(book) == {}


def test_addresses_that_lead_elsewhere_are_not_dialled(path: Path) -> None:
    book = open_book(path)

    learn(book, make_signed_announcement(1, addresses=("nonsense", str(address_of(2)), str(address_of(1)))))

    assert list_addresses(book) == {id_of(1): [str(address_of(1))]}


def test_address_book_is_bounded_and_evicts_peers_not_seen_for_long(path: Path) -> None:
    book = open_book(path)
    learn(book, *(make_signed_announcement(number) for number in range(1, MAX_REMEMBERED + 5)))
    assert len(list_addresses(book)) == MAX_REMEMBERED
    newcomer = MAX_REMEMBERED + 9

    # Half a minute of silence is not enough to lose a place in the book, but 100 seconds are.
    learn(book, make_signed_announcement(newcomer, at=NOW_S + 30))
    assert id_of(newcomer) not in list_addresses(book)
    learn(book, make_signed_announcement(newcomer, at=NOW_S + 100))
    assert id_of(newcomer) in list_addresses(book)

    save(book)
    assert len(list_addresses(book)) == MAX_REMEMBERED
    assert path.stat().st_size < MAX_REMEMBERED * wire.MAX_ANNOUNCEMENT_BYTES


def test_damaged_file_is_reported_and_rewritten(path: Path) -> None:
    book = open_book(path)
    learn(book, make_signed_announcement(1))
    save(book)
    path.write_bytes(path.read_bytes()[:-20])

    notices: list[str] = []
    book = open_book(path, notices.append)
    assert list_addresses(book) == {}
    (notice,) = notices
    assert "addresses" in notice

    learn(book, make_signed_announcement(1))
    save(book)
    assert list(list_addresses(open_book(path))) == [id_of(1)]


def test_entries_somebody_wrote_into_the_file_are_verified_again(path: Path) -> None:
    forged = wire.encode_sealed(wire.seal(Identity.generate(), make_announcement(1)))
    old_but_genuine = make_signed_announcement(2, at=0.0)
    path.write_bytes(msgspec.msgpack.encode({"port": 1, "announcements": [forged, b"", old_but_genuine]}))

    assert list_addresses(open_book(path)) == {id_of(2): [str(address_of(2))]}


class FakeDHT:
    def __init__(self) -> None:
        self.announced: list[tuple[bytes, float]] = []

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self.announced.append((sealed, lifetime_s))

    async def announcements(self) -> tuple[bytes, ...]:
        return (b"theirs",)


@in_virtual_time
async def test_every_dht_lookup_is_passed_to_the_address_book() -> None:
    dht = FakeDHT()
    learned: list[object] = []
    notices: list[str] = []
    watched_dht = WatchedDHT(dht, me=id_of(0), wall_clock=lambda: 0.0, notify=notices.append, learn=learned.append)

    await watched_dht.announce(b"mine", lifetime_s=30.0)
    lookup = await watched_dht.announcements()

    assert dht.announced == [(b"mine", 30.0)]
    assert lookup == (b"theirs",)
    assert learned == [lookup]
    assert notices == []
