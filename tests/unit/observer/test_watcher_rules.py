"""An observer follows the rules in force: the peers it lists and asks, the regions it shows, and the run's end.

An observer's `Watcher` polls a run for a dashboard. The rules change through signed *documents*, such as an amendment
of the charter or the revocation of a passport. An observer with a passport finds them in the commit records, and one
without asks a server for them.
"""

import asyncio
from functools import reduce

import pytest

from benchmarks.memory_network import MemoryDHT, MemoryNetwork
from swarm.chain.run import Run
from swarm.charter import epochs
from swarm.charter import passport as passports
from swarm.charter.key_change import KeyHistory
from swarm.charter.manifest import Member, Region
from swarm.charter.proposal import new_key_change
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.observer.watcher import DOCUMENTS_EVERY, POLL_EVERY_S, Watcher
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import Seen
from swarm.telemetry.view import SILENT_AFTER_S, View, view
from tests.async_tests import in_virtual_time
from tests.governing import change_charter, make_amendment, make_revocation
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import initial_head, make_round, small_charter
from tests.unit.node.discovery.bootstrap_stand_in import NOW_S, BootstrapStandIn, make_request_only_caller, wall_clock

RUN = Run(small_charter())
GENESIS_PEERS = [peer_identity(number) for number in range(3)]
SERVER = peer_identity(50)
NEWCOMER = peer_identity(51)
OBSERVER = Identity.from_seed(bytes([7] * 32))
FAR_FUTURE_S = CREATED_S + 10**7
ENOUGH_SIGNERS = MEMBER_KEYS[:9]
"""As many of the charter's members as an amendment needs."""

# The amendment adds a member in a new region. That member later revokes the passport of its peer, the newcomer.
NEW_MEMBER = MEMBER_KEYS[12]
AMENDMENT = make_amendment(
    RUN.rules,
    ENOUGH_SIGNERS,
    from_round=2,
    members=(*RUN.charter.members, Member(name="m12", key=NEW_MEMBER.peer_id)),
    regions=(*RUN.charter.regions, Region(name="africa", jurisdictions=("KE",))),
)
REVOCATION = make_revocation(RUN.id, NEW_MEMBER.peer_id, [NEW_MEMBER], peer=NEWCOMER.peer_id)
DOCUMENTS_OF_ROUNDS = [(), (AMENDMENT,), (REVOCATION,)]


@pytest.fixture(scope="module")
def records() -> list[bytes]:
    """The commit records of three rounds, which carry `DOCUMENTS_OF_ROUNDS`."""
    records: list[bytes] = []
    head = initial_head(RUN)
    for seed, documents in enumerate(DOCUMENTS_OF_ROUNDS):
        committed = asyncio.run(make_round(RUN.under(head.rules), head, GENESIS_PEERS, seed=seed, documents=documents))
        records.append(committed.record)
        head = committed.after
    return records


def make_newcomers_announcement() -> bytes:
    amended_charter = epochs.apply_document(RUN.rules, AMENDMENT).charter
    passport = passports.issue(
        NEW_MEMBER, amended_charter, NEWCOMER.peer_id, "KE", expires_s=FAR_FUTURE_S, now_s=CREATED_S, run=RUN.id
    )
    announcement = wire.Announcement(
        run_id=RUN.id,
        peer=NEWCOMER.peer_id,
        region="africa",
        passport=passports.encode(passport),
        addresses=(),
        round=2,
        tokens=0,
        tokens_per_s=5.0,
        phase="training",
        at=NOW_S,
        dialable=True,
        relays=(),
    )
    return wire.encode_sealed(wire.seal(NEWCOMER, announcement))


class Observer:
    """A watcher and its dashboard. With a passport it never asks for documents, and without one at every poll."""

    def __init__(self, network: MemoryNetwork, run: Run, *, has_passport: bool) -> None:
        self.observations: list[Seen] = []
        self.dht = MemoryDHT()
        # A watcher asks for documents in each poll whose number is a multiple of DOCUMENTS_EVERY.
        self._poll_number = 1 if has_passport else 0

        passport = b""
        if has_passport:
            signed = passports.issue(
                MEMBER_KEYS[0], run.charter, OBSERVER.peer_id, "DE", FAR_FUTURE_S, now_s=CREATED_S, role="observer"
            )
            passport = passports.encode(signed)
        self.watcher = Watcher(
            run=run,
            caller=make_request_only_caller(network, OBSERVER, wire.Hello(run.id, passport)),
            dht=self.dht.of(OBSERVER.peer_id),
            entries=[SERVER.peer_id],
            on_observation=self.observations.append,
            wall_clock=wall_clock,
            connect=lambda peer, addresses: asyncio.sleep(0),
        )

    async def poll(self, *, times: int) -> None:
        for _ in range(times):
            await self.watcher.poll(self._poll_number)
            self._poll_number += DOCUMENTS_EVERY
            await asyncio.sleep(POLL_EVERY_S)

    @property
    def dashboard(self) -> View:
        return view(reduce(apply, self.observations, Facts()), wall_clock())


@pytest.mark.parametrize("has_passport", [True, False], ids=["from records", "from documents"])
@in_virtual_time
async def test_a_new_members_peer_is_listed_and_asked_until_it_is_revoked(
    has_passport: bool, records: list[bytes]
) -> None:
    network = MemoryNetwork(seed=0)
    server = BootstrapStandIn(network, SERVER, RUN.charter)
    newcomer = BootstrapStandIn(network, NEWCOMER, RUN.charter)
    await server.open()
    await newcomer.open()
    observer = Observer(network, RUN, has_passport=has_passport)
    observer.dht.put(NEWCOMER.peer_id, make_newcomers_announcement(), 10**6)

    def publish_round(round_number: int) -> None:
        """Let the server offer a round's news, but only in the form that this observer is meant to use."""
        if has_passport:
            server.records += (records[round_number - 1],)
        else:
            server.documents += DOCUMENTS_OF_ROUNDS[round_number - 1]

    # Before the amendment, the newcomer's passport is invalid.
    publish_round(1)
    await observer.poll(times=3)
    assert not observer.watcher.announced
    assert newcomer.observe_requests == 0
    assert [row.name for row in observer.dashboard.regions] == ["asia", "eu"]

    # The amendment admits its member.
    publish_round(2)
    await observer.poll(times=3)
    assert list(observer.watcher.announced) == [NEWCOMER.peer_id]
    assert newcomer.observe_requests > 0
    (newcomers_row,) = [row for row in observer.dashboard.peers if row.peer == NEWCOMER.peer_id]
    assert newcomers_row.region == "africa"
    assert newcomers_row.member == "m12"
    assert newcomers_row.state == "training"
    assert {row.name: row.jurisdictions for row in observer.dashboard.regions}["africa"] == ("KE",)

    # After the revocation, the newcomer is no longer asked.
    publish_round(3)
    await observer.poll(times=4)
    requests_until_revocation = newcomer.observe_requests
    await asyncio.sleep(SILENT_AFTER_S)
    await observer.poll(times=3)
    assert not observer.watcher.announced
    assert newcomer.observe_requests == requests_until_revocation
    assert [row.state for row in observer.dashboard.peers if row.peer == NEWCOMER.peer_id] == ["silent"]


@in_virtual_time
async def test_a_peer_is_lost_while_the_dht_lacks_its_entry() -> None:
    network = MemoryNetwork(seed=0)
    server = BootstrapStandIn(network, SERVER, RUN.charter)
    server.documents = (AMENDMENT,)
    await server.open()
    observer = Observer(network, RUN, has_passport=False)

    async def count_live_and_lost() -> tuple[int, int]:
        await observer.poll(times=1)
        totals = observer.dashboard.totals
        return totals.live_trainers, totals.lost_trainers

    observer.dht.put(NEWCOMER.peer_id, make_newcomers_announcement(), 20)
    assert await count_live_and_lost() == (1, 0)
    await asyncio.sleep(20)
    assert await count_live_and_lost() == (0, 1)
    observer.dht.put(NEWCOMER.peer_id, make_newcomers_announcement(), 20)
    assert await count_live_and_lost() == (1, 0)


@in_virtual_time
async def test_a_run_is_watched_past_its_first_expiry_and_is_over_by_the_charter_in_force() -> None:
    expired_run = Run(change_charter(small_charter(), run={"expires": int(NOW_S) - 1}))
    network = MemoryNetwork(seed=0)
    server = BootstrapStandIn(network, SERVER, expired_run.charter)
    await server.open()
    observer = Observer(network, expired_run, has_passport=False)

    await observer.poll(times=1)
    assert any("the run is over" in remark for remark in observer.dashboard.remarks)

    server.documents = (make_amendment(expired_run.rules, ENOUGH_SIGNERS, run={"expires": FAR_FUTURE_S}),)
    await observer.poll(times=1)
    assert not any("the run is over" in remark for remark in observer.dashboard.remarks)


@in_virtual_time
async def test_a_member_is_told_if_its_key_is_replaced_while_it_watches() -> None:
    run = Run(change_charter(small_charter(), needs="0.11"))
    network = MemoryNetwork(seed=0)
    server = BootstrapStandIn(network, SERVER, run.charter)
    await server.open()
    observer = Observer(network, run, has_passport=True)
    observer.watcher.is_member = True
    await observer.watcher.poll(1)
    assert not any("has been replaced" in remark for remark in observer.dashboard.remarks)

    history = KeyHistory(run.charter.members[0])
    change = new_key_change(run.rules, history, MEMBER_KEYS[0], key=NEW_MEMBER, term=0)
    server.documents = (epochs.encode(change),)
    await observer.watcher.poll(DOCUMENTS_EVERY)

    assert any("the key of m0 has been replaced" in remark for remark in observer.dashboard.remarks)


@in_virtual_time
async def test_releases_are_listed_in_the_order_of_their_numbers() -> None:
    observer = Observer(MemoryNetwork(seed=0), RUN, has_passport=False)
    # Pretend that five peers have answered, each with its last round and the release that it runs.
    for number, release in enumerate(["0.10", "any text", "1.0", "0.9", "0.10"]):
        peer = peer_identity(number).peer_id
        observer.watcher._heads[peer] = 1
        observer.watcher._releases[peer] = release

    observer.watcher._report_releases()

    (remark,) = observer.dashboard.remarks
    assert remark.endswith("1 on 0.9, 2 on 0.10, 1 on 1.0, 1 on any text")
