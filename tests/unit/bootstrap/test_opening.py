"""Opening a run that names no peers: the first peer begins it, and another one only while nothing would be lost."""

import asyncio
import os
from pathlib import Path

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from bootstrap.opening import ARRIVING_S, POLL_EVERY_S, YOUNG_ROUNDS, Opening
from swarm import events
from swarm.chain.restarts import read_restarts
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.manifest import Admission, Founders, Genesis, Quorum
from swarm.compat.charters import without_older_peers
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.storage.memory_store import MemoryStore
from tests.unit.charter import samples

NODE = samples.identity(31)
FIRST = samples.PEERS[0]
SECOND = samples.PEERS[1]


class Place:
    """A bootstrap node's machine. `present` holds the announcements that its DHT shows."""

    def __init__(self, folder: Path) -> None:
        opening = Identity.generate()
        opening.save(folder / OPENING_KEY_NAME)
        self.folder = folder
        charter = samples.charter()
        self.run = Run(
            msgspec.structs.replace(
                charter,
                members=(),
                founders=Founders(keys=(samples.STRANGER.peer_id, opening.peer_id), threshold=1),
                genesis=Genesis(peers=(NODE.peer_id,)),
                admission=Admission(kind="open"),
                quorum=Quorum(kind="available"),
            )
        )
        self.store = MemoryStore()
        self.notes: list[events.AnyEvent] = []
        self.present: list[wire.Announcement] = []
        self.told: list[tuple[PeerId, tuple[bytes, ...]]] = []
        opened = self.open()
        assert opened is not None
        self.opening = opened

    @property
    def has_key(self) -> bool:
        return (self.folder / OPENING_KEY_NAME).exists()

    def open(self) -> Opening | None:
        return Opening.of(self.run, NODE.peer_id, self.store, self.folder / "charter.toml", self.notes.append)

    def shows(self, peer: Identity, round_number: int = 1, phase: str = "training", *, dialable: bool = True) -> None:
        """From now on the directory has this entry of the peer."""
        passport = passports.volunteer(peer, self.run.charter, "DE", samples.EXPIRES_S, samples.NOW_S, run=self.run.id)
        entry = wire.Announcement(
            run_id=self.run.id,
            peer=peer.peer_id,
            region="eu",
            passport=passports.encode(passport),
            addresses=(),
            round=round_number,
            tokens=0,
            tokens_per_s=0.0,
            phase=phase,
            at=0.0,
            dialable=dialable,
            relays=(),
        )
        self.present = [each for each in self.present if each.peer != peer.peer_id] + [entry]

    async def begins(self, peer: Identity) -> tuple[int, PeerId]:
        """The restart's term and first peer, as the bootstrap node tells them to a peer that arrives."""
        documents = await self.opening.appoint(peer.peer_id, "open", self.present)
        newest = read_restarts(documents, self.run)
        return newest.term, newest.peers[0]

    async def tell(self, peer: PeerId, documents: tuple[bytes, ...]) -> None:
        self.told.append((peer, documents))


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(tmp_path)


def test_the_first_peer_begins_the_run_and_the_next_one_joins_it(place: Place) -> None:
    async def scenario() -> None:
        assert await place.begins(FIRST) == (1, FIRST.peer_id)
        assert await place.begins(SECOND) == (1, FIRST.peer_id), "the directory may not show the first one yet"
        place.shows(FIRST)
        await asyncio.sleep(2 * ARRIVING_S)
        assert await place.begins(SECOND) == (1, FIRST.peer_id)

    run_virtual(scenario())


def test_a_peer_behind_nat_waits_for_one_that_others_can_dial(place: Place) -> None:
    async def scenario() -> None:
        place.shows(FIRST, dialable=False)
        assert await place.opening.appoint(FIRST.peer_id, "open", place.present) == ()
        assert await place.begins(SECOND) == (1, SECOND.peer_id)
        assert await place.begins(FIRST) == (1, SECOND.peer_id)

    run_virtual(scenario())


def test_young_run_whose_peers_have_left_is_restarted(place: Place) -> None:
    async def scenario() -> None:
        await place.begins(FIRST)
        place.shows(FIRST, YOUNG_ROUNDS, "leaving")
        assert await place.begins(SECOND) == (2, SECOND.peer_id)
        place.present = []
        await asyncio.sleep(2 * ARRIVING_S)
        assert await place.begins(FIRST) == (3, FIRST.peer_id), "the second one was never seen"

    run_virtual(scenario())


def test_rounds_of_peers_that_are_still_present_are_never_undone(place: Place) -> None:
    async def scenario() -> None:
        await place.begins(FIRST)
        place.shows(FIRST, 3, "leaving")
        place.shows(SECOND, 3)
        assert await place.begins(samples.PEERS[2]) == (1, FIRST.peer_id)
        place.shows(SECOND, YOUNG_ROUNDS + 1, "leaving")
        assert await place.begins(samples.PEERS[2]) == (1, FIRST.peer_id), "too much would be lost"

    run_virtual(scenario())


def test_peer_waiting_for_one_that_has_left_is_told_to_begin(place: Place) -> None:
    async def scenario() -> None:
        await place.begins(FIRST)
        place.shows(FIRST, 1, "leaving")
        place.shows(SECOND)

        async def look() -> list[wire.Announcement]:
            return place.present

        keeping = asyncio.create_task(place.opening.watch(look, place.tell))
        await asyncio.sleep(POLL_EVERY_S + 1)
        ((peer, documents),) = place.told
        assert peer == SECOND.peer_id
        assert read_restarts(documents, place.run).peers == (SECOND.peer_id,)
        place.shows(SECOND, YOUNG_ROUNDS + 1)
        await asyncio.wait_for(keeping, 2 * POLL_EVERY_S)
        assert not place.has_key
        assert len(place.told) == 1

    run_virtual(scenario())


def test_node_that_was_away_for_long_deletes_its_opening_key(place: Place) -> None:
    key = place.folder / OPENING_KEY_NAME
    os.utime(key, (0, 0))
    assert place.open() is not None and place.has_key, "nobody has begun the run yet"
    run_virtual(place.begins(FIRST))
    os.utime(key)
    assert place.open() is not None and place.has_key, "it was started again at once"
    os.utime(key, (0, 0))
    assert place.open() is not None
    assert not place.has_key


def test_opening_key_is_not_recreated_after_the_opening_has_ended(place: Place) -> None:
    async def scenario() -> None:
        await place.begins(FIRST)
        place.opening.end()
        opened = place.open()
        assert opened is not None
        place.opening = opened
        await asyncio.wait_for(opened.watch(_nobody, place.tell), POLL_EVERY_S)
        await asyncio.sleep(2 * ARRIVING_S)
        assert not place.has_key
        assert await place.begins(SECOND) == (1, FIRST.peer_id)

    run_virtual(scenario())


async def _nobody() -> list[wire.Announcement]:
    return []


def test_other_runs_begin_with_the_peers_that_their_founders_named(tmp_path: Path) -> None:
    assert Opening.of(Run(samples.charter()), NODE.peer_id, MemoryStore(), tmp_path / "charter.toml", print) is None


def test_the_records_of_an_old_run_are_kept_only_when_it_cannot_begin_anew(place: Place) -> None:
    old = place.opening
    both = sorted([FIRST.peer_id, SECOND.peer_id])
    new = Opening(Run(without_older_peers(place.run.charter)), place.store, old.key_file, old.sink)
    place.shows(FIRST, YOUNG_ROUNDS)
    place.shows(SECOND, YOUNG_ROUNDS + 1)
    assert old.peers_with_final_records(place.present) == [SECOND.peer_id]
    assert new.peers_with_final_records(place.present) == both
    old.end()
    assert old.peers_with_final_records(place.present) == both


def test_a_key_that_cannot_be_removed_is_named_once(place: Place) -> None:
    place.opening.key_file.unlink()
    place.opening.key_file.mkdir()  # not even root can unlink a folder
    place.opening.end()
    place.opening.end()
    (note,) = place.notes
    assert isinstance(note, events.Note)
    assert note.is_warning
    assert str(place.opening.key_file) in note.text
