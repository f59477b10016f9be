"""Tests of `Upload`, which shares a peer's uplink between its rounds and other peers' downloads, in virtual time.

Downloads run at full speed, except during a round's data phase, which lasts from its roster to its end. Then they get
what the round leaves of the uplink, but at least the fraction `SHARE`.
"""

import asyncio

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.charter.manifest import MEASURED_DEADLINES
from swarm.clock import monotonic_s
from swarm.sync.upload import SHARE, Upload, unlimited_upload
from tests.legacy_charters import legacy_charter

PIECE_BYTES = 1_000_000
PIECE_BITS = 8 * PIECE_BYTES
DATA_PHASE_BEGINS = events.RosterReady(round=3, attempt=1, leader="a", peers=("a", "b"), form_s=0.1)
ROUND_ENDINGS = (
    events.RoundCommitted(round=3, attempt=1, peers=(), contributors=(), voters=2, state_digest="00", seconds=1.0),
    events.RoundAborted(round=3, attempt=1, reason="none"),
    events.RoundInDoubt(round=3, attempt=1),
)


def make_upload(*, pieces_per_s: float, run: Run | None = None) -> Upload:
    """Return an uplink whose full rate has been measured as `pieces_per_s`, or is unknown if that is 0."""
    return Upload(up_bps=lambda: round(pieces_per_s * PIECE_BITS), run=run)


async def waiting_time_s(upload: Upload, *, pieces: int) -> float:
    began_s = monotonic_s()
    for _ in range(pieces):
        await upload.wait_for_turn(PIECE_BYTES)
    return monotonic_s() - began_s


def test_between_data_phases_nothing_waits() -> None:
    async def main() -> None:
        upload = make_upload(pieces_per_s=1)
        assert await waiting_time_s(upload, pieces=100) == 0

        upload.on_event(events.AttemptStarted(round=3, attempt=1, leader="a"))
        assert await waiting_time_s(upload, pieces=100) == 0

    run_virtual(main())


def test_unlimited_upload_never_waits() -> None:
    assert run_virtual(waiting_time_s(unlimited_upload(), pieces=100)) == 0


@pytest.mark.parametrize("newcomers", [1, 4])
def test_newcomers_together_get_a_fixed_share_of_the_link_in_a_data_phase(newcomers: int) -> None:
    async def main() -> None:
        link_pieces_per_s = 10
        pieces_each = 10
        upload = make_upload(pieces_per_s=link_pieces_per_s)
        upload.on_event(DATA_PHASE_BEGINS)

        durations_s = await asyncio.gather(*(waiting_time_s(upload, pieces=pieces_each) for _ in range(newcomers)))

        assert max(durations_s) == pytest.approx(newcomers * pieces_each / (SHARE * link_pieces_per_s), rel=0.01)

    run_virtual(main())


@pytest.mark.parametrize("ending", ROUND_ENDINGS, ids=lambda event: type(event).__name__)
def test_waiting_uploads_proceed_as_soon_as_the_round_ends(ending: events.AnyEvent) -> None:
    async def main() -> None:
        upload = make_upload(pieces_per_s=1e-6)
        upload.on_event(DATA_PHASE_BEGINS)
        waiting = asyncio.create_task(waiting_time_s(upload, pieces=3))
        await asyncio.sleep(7.0)
        assert not waiting.done()

        # This peer has all its results, but others may still be fetching theirs from it.
        upload.on_event(events.Reduced(round=3, attempt=1, chunks=1, reduce_s=1.0))
        await asyncio.sleep(1.0)
        assert not waiting.done()

        upload.on_event(ending)
        assert await waiting == pytest.approx(7.0 + 1.0)

    run_virtual(main())


def test_unmeasured_link_still_allows_uploads() -> None:
    async def main() -> None:
        upload = make_upload(pieces_per_s=0)

        upload.on_event(DATA_PHASE_BEGINS)

        assert 0 < await waiting_time_s(upload, pieces=1) < 30

    run_virtual(main())


def test_cancelled_waiters_do_not_delay_later_uploads() -> None:
    async def main() -> None:
        upload = make_upload(pieces_per_s=1 / SHARE)  # downloads get one piece a second
        upload.on_event(DATA_PHASE_BEGINS)

        for _ in range(50):
            waiting = asyncio.create_task(waiting_time_s(upload, pieces=1))
            await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)

        assert await waiting_time_s(upload, pieces=1) == pytest.approx(1.0)

    run_virtual(main())


@pytest.mark.parametrize(("share_of_round", "share_of_downloads"), [(0.1, 1 - 1.5 * 0.1), (0.9, SHARE)])
def test_downloads_get_the_uplink_that_a_round_leaves(share_of_round: float, share_of_downloads: float) -> None:
    """A round reserves one and a half times the rate that the previous round needed."""

    async def main() -> None:
        run = Run(legacy_charter(genesis=2))
        upload = make_upload(pieces_per_s=1, run=run)
        round_bytes = run.encoded_bytes_total + run.part_bytes_total
        reduce_s = round_bytes / (share_of_round * PIECE_BYTES)

        upload.on_event(events.Reduced(round=2, attempt=1, chunks=1, reduce_s=reduce_s))
        upload.on_event(DATA_PHASE_BEGINS)

        assert await waiting_time_s(upload, pieces=10) == pytest.approx(10 / share_of_downloads)

    run_virtual(main())


def test_fast_measured_uplink_allows_more_concurrent_downloads() -> None:
    async def main() -> None:
        run = Run(replace(legacy_charter(genesis=2), deadlines=MEASURED_DEADLINES))
        upload = make_upload(pieces_per_s=0, run=run)
        assert upload.slot_count == 0

        gigabit_bytes = 125_000_000
        for _ in range(30):
            await upload.wait_for_turn(gigabit_bytes)
            await asyncio.sleep(1.0)

        # Downloads have shown about 1 Gbit/s, and each slot takes 50 Mbit/s.
        assert upload.slot_count in (19, 20)

    run_virtual(main())
