"""How a bootstrap node *opens* a run whose charter names no peer that could begin it.

The node holds an *opening key*, which older charters list as a founder's. With it, the node signs a *restart* that
appoints the first peer to arrive. If all peers leave while the run is *young* (in its first rounds), it appoints
another in the next *term*. Once the run is no longer young, it deletes the key.
"""

import asyncio
import os
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from benchmarks.home.charters import without_older_peers
from bootstrap.opening import ARRIVING_S, POLL_EVERY_S, YOUNG_ROUNDS, Opening
from swarm import events
from swarm.chain.restarts import read_restarts
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.manifest import Admission, Founders, Genesis, Quorum
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.storage.memory_store import MemoryStore
from tests.async_tests import in_virtual_time
from tests.unit.charter import samples

NODE = samples.identity(31)
ADA = samples.PEERS[0]
BO = samples.PEERS[1]
CY = samples.PEERS[2]


class Appointment(NamedTuple):
    term: int
    peer: PeerId


ADA_BEGINS = Appointment(term=1, peer=ADA.peer_id)


class BootstrapNode:
    """The `Opening` of a run for volunteers, with its files, and a DHT that the test fills."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.key_file = folder / OPENING_KEY_NAME
        opening_key = Identity.generate()
        opening_key.save(self.key_file)
        charter = replace(
            samples.charter(),
            members=(),
            founders=Founders(keys=(samples.STRANGER.peer_id, opening_key.peer_id), threshold=1),
            genesis=Genesis(peers=(NODE.peer_id,)),
            admission=Admission(kind="open"),
            quorum=Quorum(kind="available"),
        )
        self.run = Run(charter)
        self.store = MemoryStore()
        self.events: list[events.AnyEvent] = []
        self.announcements: list[wire.Announcement] = []
        self.sent_restarts: list[tuple[PeerId, tuple[bytes, ...]]] = []
        self.start()

    def start(self) -> None:
        """Load the opening from the node's files, as at each start of the node."""
        opening = Opening.of(self.run, NODE.peer_id, self.store, self.folder / "charter.toml", self.events.append)
        assert opening is not None
        self.opening = opening

    def announce(
        self, peer: Identity, *, round_number: int = 1, phase: str = "training", dialable: bool = True
    ) -> None:
        """Put the peer's announcement into the DHT, in place of any earlier one."""
        passport = passports.volunteer(peer, self.run.charter, "DE", samples.EXPIRES_S, samples.NOW_S, run=self.run.id)
        announcement = wire.Announcement(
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
        others = [other for other in self.announcements if other.peer != peer.peer_id]
        self.announcements = [*others, announcement]

    async def receive(self, peer: Identity) -> Appointment | None:
        """Let a volunteer arrive, and return the appointment that it is told about, if any."""
        documents = await self.opening.appoint(peer.peer_id, member="open", announcements=self.announcements)
        if documents == ():
            return None
        restart = read_restarts(documents, self.run)
        return Appointment(restart.term, restart.peers[0])

    async def watch(self) -> None:
        """Watch the DHT until the opening has ended."""

        async def read_dht() -> list[wire.Announcement]:
            return self.announcements

        async def send_restart(peer: PeerId, documents: tuple[bytes, ...]) -> None:
            self.sent_restarts.append((peer, documents))

        await self.opening.watch(read_dht, send_restart)


@pytest.fixture
def node(tmp_path: Path) -> BootstrapNode:
    return BootstrapNode(tmp_path)


@in_virtual_time
async def test_the_first_peer_begins_the_run_and_the_next_one_joins_it(node: BootstrapNode) -> None:
    assert await node.receive(ADA) == ADA_BEGINS
    assert await node.receive(BO) == ADA_BEGINS, "Ada has some time to appear in the DHT"

    node.announce(ADA)
    await asyncio.sleep(2 * ARRIVING_S)
    assert await node.receive(BO) == ADA_BEGINS


@in_virtual_time
async def test_only_an_admitted_peer_begins_a_public_run(node: BootstrapNode) -> None:
    members = samples.charter().members
    admission = Admission(kind="open", volunteers="train")
    node.run = Run(replace(node.run.charter, needs="0.11", members=members, admission=admission))
    node.start()

    assert await node.receive(ADA) is None
    documents = await node.opening.appoint(BO.peer_id, members[0].name, node.announcements)
    assert read_restarts(documents, node.run).peers == (BO.peer_id,)


@in_virtual_time
async def test_a_peer_behind_nat_waits_for_one_that_others_can_dial(node: BootstrapNode) -> None:
    node.announce(ADA, dialable=False)

    assert await node.receive(ADA) is None
    assert await node.receive(BO) == Appointment(term=1, peer=BO.peer_id)
    assert await node.receive(ADA) == Appointment(term=1, peer=BO.peer_id)


@in_virtual_time
async def test_young_run_whose_peers_have_left_is_restarted(node: BootstrapNode) -> None:
    await node.receive(ADA)

    node.announce(ADA, round_number=YOUNG_ROUNDS, phase="leaving")
    assert await node.receive(BO) == Appointment(term=2, peer=BO.peer_id)

    # Bo never appears in the DHT.
    node.announcements = []
    await asyncio.sleep(2 * ARRIVING_S)
    assert await node.receive(ADA) == Appointment(term=3, peer=ADA.peer_id)


@in_virtual_time
async def test_run_is_not_restarted_while_a_peer_is_present_or_once_it_is_old(node: BootstrapNode) -> None:
    await node.receive(ADA)

    node.announce(ADA, round_number=3, phase="leaving")
    node.announce(BO, round_number=3)
    assert await node.receive(CY) == ADA_BEGINS

    node.announce(BO, round_number=YOUNG_ROUNDS + 1, phase="leaving")
    assert await node.receive(CY) == ADA_BEGINS


@in_virtual_time
async def test_peer_waiting_for_one_that_has_left_is_told_to_begin(node: BootstrapNode) -> None:
    await node.receive(ADA)
    node.announce(ADA, phase="leaving")
    node.announce(BO)

    watching = asyncio.create_task(node.watch())
    await asyncio.sleep(POLL_EVERY_S + 1)

    assert len(node.sent_restarts) == 1
    recipient, documents = node.sent_restarts[0]
    assert recipient == BO.peer_id
    assert read_restarts(documents, node.run).peers == (BO.peer_id,)

    # The opening ends when the run is no longer young.
    node.announce(BO, round_number=YOUNG_ROUNDS + 1)
    await asyncio.wait_for(watching, timeout=2 * POLL_EVERY_S)
    assert not node.key_file.exists()
    assert len(node.sent_restarts) == 1


@in_virtual_time
async def test_node_that_was_away_for_long_deletes_its_opening_key(node: BootstrapNode) -> None:
    """The key file's modification time shows when the node last ran."""
    long_ago = (0, 0)

    os.utime(node.key_file, long_ago)
    node.start()
    assert node.key_file.exists(), "nobody has begun the run yet"

    await node.receive(ADA)
    os.utime(node.key_file)
    node.start()
    assert node.key_file.exists(), "the node was started again at once"

    os.utime(node.key_file, long_ago)
    node.start()
    assert not node.key_file.exists()


@in_virtual_time
async def test_opening_key_is_not_recreated_after_the_opening_has_ended(node: BootstrapNode) -> None:
    await node.receive(ADA)
    node.opening.end()

    node.start()
    await asyncio.wait_for(node.watch(), timeout=POLL_EVERY_S)
    await asyncio.sleep(2 * ARRIVING_S)

    assert not node.key_file.exists()
    assert await node.receive(BO) == ADA_BEGINS


def test_other_runs_begin_with_the_peers_that_their_founders_named(tmp_path: Path) -> None:
    opening = Opening.of(Run(samples.charter()), NODE.peer_id, MemoryStore(), tmp_path / "charter.toml", print)

    assert opening is None


def test_the_records_of_an_old_run_are_kept_only_when_it_cannot_begin_anew(node: BootstrapNode) -> None:
    """Under a charter that older releases can read, a restart would replace the records of young rounds."""
    old_format = node.opening
    new_format = Opening(Run(without_older_peers(node.run.charter)), node.store, old_format.key_file, old_format.sink)
    node.announce(ADA, round_number=YOUNG_ROUNDS)
    node.announce(BO, round_number=YOUNG_ROUNDS + 1)
    both_peers = sorted([ADA.peer_id, BO.peer_id])

    assert old_format.peers_with_final_records(node.announcements) == [BO.peer_id]
    assert new_format.peers_with_final_records(node.announcements) == both_peers

    old_format.end()
    assert old_format.peers_with_final_records(node.announcements) == both_peers


def test_a_key_that_cannot_be_removed_is_named_once(node: BootstrapNode) -> None:
    # Not even root can unlink a folder.
    node.key_file.unlink()
    node.key_file.mkdir()

    node.opening.end()
    node.opening.end()

    (note,) = node.events
    assert isinstance(note, events.Note)
    assert note.is_warning
    assert str(node.key_file) in note.text
