"""Tests of what crosses a region's border: only sums and results of enough members, and never a single part.

A *part* is one chunk of one peer's update. In each region, the chunk's owner adds the parts to a *sum*. One of these
owners merges the regions' sums into the *result*, and sends that back. A sum may leave its region only if it holds the
updates of at least `min_contributors` members.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import Link
from swarm import events
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.charter.manifest import Region
from swarm.identity.peer_id import PeerId
from swarm.node.training import updates
from swarm.round.outcome import Offer
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.vector.stored import INT8_CODEC, Int8Chunks
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import lab_after
from tests.simulated.swarm_helpers import (
    contributors_by_chunk,
    finish_and_check,
    frame_kind,
    id_of,
    ids_of,
    in_virtual_time,
    limit_cohorts,
    refusal_reasons,
    wait_until,
)
from tests.simulation import Simulation

COUNTRIES = ("DE", "JP", "US")
REGIONS = tuple(Region(name=country.lower(), jurisdictions=(country,)) for country in COUNTRIES)
ROUNDS = 2
CHUNK_ELEMENTS = 2048
THREE_IN_DE_TWO_IN_JP = ("DE", "DE", "DE", "JP", "JP")


class ChunkFrame(msgspec.Struct):
    """The fields that the frames of parts, sums and results have in common."""

    data: bytes
    contributors: bytes = b""
    owners_statement: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw, name="made")


class BorderTap:
    """Counts the frames on a simulated network, and those that leave their sender's country."""

    def __init__(self, countries: Sequence[str]) -> None:
        self.country_of = {id_of(number): country for number, country in enumerate(countries)}
        self.all_frames = Counter[str]()
        """By kind."""
        self.crossing_frames = Counter[str]()
        """By kind."""
        self.exported_sums = Counter[str]()
        """By country, like the two counts of bytes below."""
        self.exported_chunk_bytes = Counter[str]()
        self.exported_frame_bytes = Counter[str]()
        """The chunks with their frames, but without owners' signatures, which would dwarf the tiny chunks here."""
        self.contributor_counts = set[int]()
        """How many peers' updates were in the non-empty sums and results that crossed."""

    def on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        kind = frame_kind(frame)
        self.all_frames[kind] += 1
        country = self.country_of[source]
        if country == self.country_of[target]:
            return
        self.crossing_frames[kind] += 1
        if kind == "Sum":
            self.exported_sums[country] += 1
        if kind not in ("Part", "Sum", "ChunkResult"):
            return

        chunk = msgspec.msgpack.decode(frame, type=ChunkFrame)
        assert len(chunk.owners_statement) < 512
        self.exported_chunk_bytes[country] += len(chunk.data)
        self.exported_frame_bytes[country] += len(frame) - len(chunk.owners_statement)
        contributors = int.from_bytes(chunk.contributors, "little").bit_count()
        if contributors:
            self.contributor_counts.add(contributors)


async def start_in_countries(sim: Simulation, countries: Sequence[str]) -> BorderTap:
    """Start peer n in the n-th country, and return a tap on the network."""
    tap = BorderTap(countries)
    sim.network.on_frame = tap.on_frame
    for number, country in enumerate(countries):
        await sim.start(number, jurisdiction=country)
    return tap


def make_simulation(countries: Sequence[str], *, chunks: int, min_contributors: int = 3) -> Simulation:
    """Return a simulation of `ROUNDS` rounds, in which each of these countries is a region."""
    charter = consortium_charter(
        len(countries),
        elements=chunks * CHUNK_ELEMENTS,
        chunk_elements=CHUNK_ELEMENTS,
        min_contributors=min_contributors,
        regions=REGIONS[: len(set(countries))],
    )
    return Simulation(charter, seed=4, rounds=ROUNDS)


@pytest.mark.parametrize("regions", lab_after(1, [3, 2]))
@in_virtual_time
async def test_bytes_over_the_border_grow_with_regions_and_not_with_peers(regions: int) -> None:
    chunks = 18
    peers_per_region = 3
    countries = sorted(COUNTRIES[:regions] * peers_per_region)
    sim = make_simulation(countries, chunks=chunks)

    tap = await start_in_countries(sim, countries)
    await sim.until_round(ROUNDS)
    await finish_and_check(sim)

    # For each chunk, a region's owner gets the other peers' parts, and all regions but one send their sum.
    assert tap.all_frames["Part"] == ROUNDS * chunks * regions * (peers_per_region - 1)
    assert tap.crossing_frames["Part"] == 0
    assert tap.crossing_frames["Sum"] == ROUNDS * chunks * (regions - 1)
    assert min(tap.contributor_counts) == 3
    assert not refusal_reasons(sim)

    # A region exports its sums of the other regions' chunks, and the results of its own chunks to each of them.
    vector_bytes = sum(sim.run_info.encoded_bytes(chunk) for chunk in range(chunks))
    ideal_bytes = 2 * (regions - 1) / regions * vector_bytes * ROUNDS
    for country in COUNTRIES[:regions]:
        assert tap.exported_chunk_bytes[country] <= 1.05 * ideal_bytes
        assert tap.exported_frame_bytes[country] <= 1.08 * ideal_bytes


@in_virtual_time
async def test_a_region_of_too_few_members_sends_no_sum_and_keeps_its_updates() -> None:
    sim = make_simulation(THREE_IN_DE_TWO_IN_JP, chunks=6)

    tap = await start_in_countries(sim, THREE_IN_DE_TWO_IN_JP)
    await sim.until_round(ROUNDS)
    await finish_and_check(sim)

    assert tap.crossing_frames["Part"] == 0
    assert tap.exported_sums["JP"] == 0
    assert min(tap.contributor_counts) == 3
    for round_number in range(1, ROUNDS + 1):
        decided = sim.decided(0, round_number)
        assert len(decided.roster.peers) == len(THREE_IN_DE_TWO_IN_JP)
        for contributors in contributors_by_chunk(decided):
            assert contributors == ids_of((0, 1, 2))


@in_virtual_time
async def test_two_peers_of_one_member_are_one_member_at_the_border() -> None:
    """With five members, peers 0 and 5 belong to the same one. So Japan has three peers, but only two members."""
    charter = consortium_charter(
        6, members=5, elements=6 * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS, regions=REGIONS[:2]
    )
    sim = Simulation(charter, seed=4, rounds=ROUNDS)

    tap = await start_in_countries(sim, ("JP", "DE", "DE", "DE", "JP", "JP"))
    await sim.until_round(ROUNDS)
    await finish_and_check(sim)

    assert tap.crossing_frames["Part"] == 0
    assert tap.exported_sums["JP"] == 0
    for commit in sim.peers[1].events_of(events.RoundCommitted):
        assert set(commit.contributors) == ids_of((1, 2, 3))
        assert commit.crossed == "members"


@pytest.mark.parametrize(
    ("countries", "crossed"), [(("DE", "DE", "JP"), "single"), (("DE", "DE", "JP", "JP"), "few")], ids=["single", "few"]
)
@in_virtual_time
async def test_commit_event_reports_when_the_charter_let_a_small_sum_cross(
    countries: tuple[str, ...], crossed: str
) -> None:
    charter = change_charter(
        consortium_charter(len(countries), regions=REGIONS[:2]), reduce={"single_update_may_cross": True}
    )
    sim = Simulation(charter, seed=4, rounds=2)

    await start_in_countries(sim, countries)
    await sim.until_round(2)
    await finish_and_check(sim)

    for commit in sim.peers[0].events_of(events.RoundCommitted):
        assert len(commit.contributors) == len(countries)
        assert commit.crossed == crossed


@in_virtual_time
async def test_sovereign_update_is_withheld_from_a_small_sum_that_an_absent_region_could_fetch() -> None:
    charter = change_charter(consortium_charter(2, regions=REGIONS[:2]), reduce={"single_update_may_cross": True})
    sim = Simulation(charter, seed=4, rounds=2)

    await sim.start(0, jurisdiction="DE", policy=ActivePolicy("", Restrictions(label=Label.SOVEREIGN)))
    await sim.start(1, jurisdiction="DE")
    await sim.until_round(2)
    await sim.finish()

    assert {denial.code for denial in sim.peers[0].events_of(events.UpdateDenied)} == {"label_forbids_crossing"}
    assert all(id_of(0) not in commit.contributors for commit in sim.peers[1].events_of(events.RoundCommitted))


@pytest.fixture
def residual_norms(monkeypatch: pytest.MonkeyPatch) -> dict[PeerId, float]:
    """The norm of each peer's residual, which holds what no round has counted yet, after its latest round.

    The fixture also checks that an update which no chunk has counted goes into the residual whole.
    """
    norms: dict[PeerId, float] = {}
    real_settle = updates.settle_residual

    async def settle(
        run: Run, me: PeerId, offer: Offer, decided: Decided, reduction: Any, residual: Int8Chunks
    ) -> bool:
        outcome = await real_settle(run, me, offer, decided, reduction, residual)
        chunks = range(run.grid.chunks)
        norms[me] = float(np.linalg.norm(np.concatenate([residual.get(chunk) for chunk in chunks])))
        if not any(me in contributors for contributors in contributors_by_chunk(decided)):
            for chunk in chunks:
                assert residual.codes(chunk) == INT8_CODEC.encode(offer.x_N[run.grid.bounds(chunk)])
        return outcome

    monkeypatch.setattr(updates, "settle_residual", settle)
    return norms


@in_virtual_time
async def test_small_region_keeps_its_updates_in_the_residual_until_it_has_grown(
    residual_norms: dict[PeerId, float],
) -> None:
    sim = make_simulation(THREE_IN_DE_TWO_IN_JP, chunks=6)
    sim.rounds = None
    tap = await start_in_countries(sim, THREE_IN_DE_TWO_IN_JP)

    # The two peers in Japan collect whole updates, while a counted peer keeps only its rounding errors.
    await sim.until_round(3)
    norms_while_waiting = {peer: residual_norms[peer] for peer in ids_of((3, 4))}
    assert min(norms_while_waiting.values()) > 20 * residual_norms[id_of(0)]

    # Once a third member has joined them, their updates go out.
    tap.country_of[id_of(5)] = "JP"
    third = await sim.start(5, jurisdiction="JP")

    def was_third_counted() -> bool:
        return any(third.id in commit.contributors for commit in third.events_of(events.RoundCommitted))

    await wait_until(was_third_counted, every_s=0.05, within_s=60)
    for peer, earlier_norm in norms_while_waiting.items():
        assert residual_norms[peer] < earlier_norm / 10
    await finish_and_check(sim)
    assert tap.exported_sums["JP"] > 0
    assert min(tap.contributor_counts) == 3


@in_virtual_time
async def test_cohorts_pass_on_sums_and_single_updates_stay_in_their_cohort(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large region splits into cohorts, which sum their parts as regions do."""
    chunks = 9
    cohorts = 3
    peers_per_cohort = 3
    limit_cohorts(monkeypatch, peers_per_cohort)
    countries = ["DE"] * (cohorts * peers_per_cohort)
    sim = make_simulation(countries, chunks=chunks, min_contributors=1)

    tap = await start_in_countries(sim, countries)
    await sim.until_round(ROUNDS)
    await finish_and_check(sim)

    assert tap.all_frames["Part"] == ROUNDS * chunks * cohorts * (peers_per_cohort - 1)
    assert tap.all_frames["Sum"] == ROUNDS * chunks * (cohorts - 1)
    for round_number in range(1, ROUNDS + 1):
        for contributors in contributors_by_chunk(sim.decided(0, round_number)):
            assert len(contributors) == len(countries)


@in_virtual_time
async def test_no_chunk_is_sent_twice_on_one_lane_however_unevenly_frames_arrive() -> None:
    """A sum whose result comes back while later sums still wait for a part must not be asked for again."""
    uneven_link = Link(min_latency_s=0.001, max_latency_s=0.3)
    sim = Simulation(
        consortium_charter(4, chunk_elements=256, regions=REGIONS[:2], min_contributors=1),
        seed=1,
        rounds=6,
        link=uneven_link,
    )

    await start_in_countries(sim, ("DE", "DE", "DE", "JP"))
    await sim.until_round(6)
    await finish_and_check(sim)

    assert not refusal_reasons(sim), "an owner refuses a chunk that comes twice on one stream"
