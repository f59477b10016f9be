"""Tests the rules by which a restored voter decides that no vote which it has forgotten can matter any more.

Peer 0 of three is the restored one, and runs no rounds. The other voters' answers are scripted.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm import events
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node import restore_recovery
from swarm.node.reporting.ledger_exchange import EvidenceExchange
from swarm.node.restore_recovery import RestoreRecovery
from swarm.round.context import Context
from swarm.sovereignty.gaps import Gap
from swarm.sovereignty.ledger import Ledger
from swarm.storage.restores import LostPrivacy, Restores, read_restores, save_restores
from tests.async_tests import in_real_time
from tests.charters import consortium_charter
from tests.simulation import Simulation, peer_identity

GAP = Gap(kept_entries=0, signed_entries=9, first_round=0, last_round=0, since_s=0.0, until_s=1.0)
BO = peer_identity(1).peer_id
CY = peer_identity(2).peer_id


@asynccontextmanager
async def recovering(
    folder: Path, monkeypatch: pytest.MonkeyPatch, statuses: dict[PeerId, wire.Status], gap: Gap = GAP
) -> AsyncIterator[tuple[Context, asyncio.Task[None], asyncio.Event]]:
    """Yield the restored peer's context, its recovery, and an event that is set once it says that it waits."""

    async def ask_status(_: Context, peer: PeerId) -> wire.Status | None:
        return statuses.get(peer)

    async def run_no_rounds(*_: object) -> None:
        has_started.set()
        await asyncio.Event().wait()

    def on_event(event: events.AnyEvent) -> None:
        if isinstance(event, events.Note) and event.text.startswith("after the restore") and CY in event.text:
            is_waiting.set()

    has_started = asyncio.Event()
    is_waiting = asyncio.Event()
    monkeypatch.setattr(restore_recovery, "ask_status", ask_status)
    monkeypatch.setattr(restore_recovery, "_POLL_S", 0)
    monkeypatch.setattr("swarm.node.engine.Engine.run", run_no_rounds)
    save_restores(folder, Restores(gaps=(gap,), is_recovering=True))

    simulation = Simulation(consortium_charter(3))
    peer = await simulation.start(0, trains=False)
    peer.on_event = on_event
    await has_started.wait()
    assert peer.engine is not None
    ctx = peer.engine.ctx
    assert ctx is not None
    with Ledger(folder / "ledger.jsonl", lambda: 0.0) as ledger:
        evidence = EvidenceExchange(
            run_id=ctx.run.id, identity=peer.identity, ledger=ledger, folder=folder, sink=on_event, wall_clock=lambda: 0
        )
        recovery = RestoreRecovery(evidence, ctx.replica.store)
        yield ctx, asyncio.create_task(recovery.check_and_recover(ctx, peer.engine.catch_up)), is_waiting


@in_real_time
async def test_a_voter_waits_for_all_others_and_then_refuses_the_attempts_that_they_have_reached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = {BO: wire.Status(0, b"", attempt=2, phase="")}

    async with recovering(tmp_path, monkeypatch, statuses) as (ctx, recovery, is_waiting):
        await is_waiting.wait()
        assert read_restores(tmp_path).is_recovering

        statuses[CY] = wire.Status(0, b"", attempt=0, phase="", promised_attempt=4)
        await recovery

        assert not read_restores(tmp_path).is_recovering
        assert not await ctx.replica.acceptor.accept(1, ctx.ballot(4), b"another value")
        assert await ctx.replica.acceptor.promise(1, ctx.ballot(5))


@in_real_time
async def test_a_peer_without_a_vote_in_its_old_records_waits_for_a_voters_word(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its backup dates from a handover, and the rounds that show its lost updates are out of reach at first."""

    async def find_nobody(_: object) -> None:
        return

    monkeypatch.setattr("swarm.node.engine.Engine.catch_up", find_nobody)
    statuses: dict[PeerId, wire.Status] = {}

    async with recovering(tmp_path, monkeypatch, statuses) as (_, recovery, is_waiting):
        monkeypatch.setattr(Context, "is_voter", False)
        await asyncio.wait([recovery, asyncio.create_task(is_waiting.wait())], return_when=asyncio.FIRST_COMPLETED)
        assert read_restores(tmp_path).is_recovering

        statuses[BO] = wire.Status(0, b"", attempt=1, phase="")
        await recovery

    assert not read_restores(tmp_path).is_recovering


@in_real_time
async def test_attempts_of_a_long_outage_do_not_use_up_the_privacy_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    charged_rounds: list[int] = []

    def find_lost_privacy(_: object, head: int, peer: PeerId, last_sending_round: int, steps: int) -> LostPrivacy:
        charged_rounds.append(last_sending_round)
        return LostPrivacy()

    monkeypatch.setattr(restore_recovery, "find_lost_privacy", find_lost_privacy)
    statuses = dict.fromkeys((BO, CY), wire.Status(0, b"", attempt=100_000, phase=""))

    async with recovering(tmp_path, monkeypatch, statuses) as (_, recovery, _):
        await recovery

    assert charged_rounds == [1 + 8]


@in_real_time
async def test_a_voter_looks_for_lost_rounds_that_no_other_voter_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_looked = asyncio.Event()

    async def catch_up(_: object) -> None:
        has_looked.set()

    monkeypatch.setattr("swarm.node.engine.Engine.catch_up", catch_up)
    statuses = dict.fromkeys((BO, CY), wire.Status(0, b"", attempt=1, phase=""))

    async with recovering(tmp_path, monkeypatch, statuses, replace(GAP, last_round=5)) as (_, recovery, _):
        has_looked.clear()  # Only calls from the recovery count, and it has not begun yet.
        await has_looked.wait()
        recovery.cancel()

    assert read_restores(tmp_path).is_recovering
