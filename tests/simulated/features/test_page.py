"""Tests of a run's public page, which shows progress and credits contributors, and of the display names on it.

Volunteers choose display names. These stay out of the records, so that they can be withdrawn, and are kept by the run's
auxiliary peers, which do not train. Peer 0 is one of those.
"""

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.cli.run.set_ import SetOptions
from peers.running.consent import remember_name
from peers.running.credit.own_credit import count_credit, describe_credit
from peers.tools.page.figures import Figures
from peers.tools.page.page import OVERDUE, SourceStatus
from swarm.charter.manifest import Data
from swarm.charter.restart import new_restart
from swarm.errors import ProtocolError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.node.discovery.naming import Naming
from swarm.storage.name_registry import load_names, read_name
from swarm.storage.tokens import TokensOnRecord
from tests.governing import make_amendment, make_revocation
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.commands import run_ban, run_set
from tests.simulated.features.helpers import (
    HELD_OUT_CORPUS,
    keep_reporting_loss,
    number_of,
    small_public_charter,
    start_small_run,
)
from tests.simulated.features.public_page import PublicPage
from tests.simulated.steering import sign_as_founder
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    wait_until,
)
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation

TOKENS_PER_UPDATE = 1000


class NameServices:
    """Runs the service for display names in simulated peers, as the node process does."""

    def __init__(self, sim: Simulation, folder: Path) -> None:
        self.sim = sim
        self.folder = folder
        self.messages: list[str] = []
        self.tasks: dict[int, asyncio.Task[None]] = {}

    def start(self, number: int, name: str | None = None) -> None:
        """Start or restart a peer's service. An empty name withdraws the earlier one."""
        peer = self.sim.peers[number]
        engine = peer.engine
        assert engine is not None
        state_folder = self.folder / str(number)
        state_folder.mkdir(exist_ok=True)
        remember_name(state_folder, name)

        if number in self.tasks:
            self.tasks[number].cancel()
        now_s = CREATED_S + asyncio.get_running_loop().time()
        engine.naming = Naming(self.sim.run_info, peer.identity, "DE", state_folder, now_s, self.messages.append)
        self.tasks[number] = asyncio.create_task(engine.naming.keep(engine.caller, lambda: engine.ctx))

    def names_kept_by(self, number: int) -> dict[int, str]:
        signed_names = load_names(self.folder / str(number))
        return {number_of(self.sim, name.author): read_name(name, self.sim.run_info.id).name for name in signed_names}

    def stop(self) -> None:
        for task in self.tasks.values():
            task.cancel()


def sign_name(sim: Simulation, number: int, *, country: str = "DE") -> wire.Sealed:
    return wire.seal(sim.peers[number].identity, wire.Name(sim.run_info.id, "pc", country, 1))


def test_auxiliary_peers_keep_the_newest_name_of_each_contributor(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=2, behind_nat={2}, rounds=1)
        await sim.start(3, trains=False)
        services = NameServices(sim, tmp_path)
        services.start(1, "attic")
        services.start(2, "cellar")
        services.start(3, "never counted")
        services.start(0)

        # Both auxiliary peers keep the trainers' names, and no record has one.
        await wait_until(lambda: services.names_kept_by(0) == services.names_kept_by(3) == {1: "attic", 2: "cellar"})
        assert not any(b"attic" in sim.decided(0, number).record for number in range(1, sim.committed(0) + 1))

        # A name outlasts its peer and a restart of its keeper, but not a withdrawal.
        services.tasks[2].cancel()
        await say_goodbye(sim, 2)
        services.start(0)
        services.start(1, name="")
        await wait_until(lambda: services.messages)
        assert services.names_kept_by(0) == {1: "", 2: "cellar"}
        assert b"attic" not in (tmp_path / "0/names").read_bytes()

        # The keeper does not send an unchanged list again.
        ask_keeper = partial(round_context(sim, 1).peer.caller.ask, sim.peers[0].id, max_bytes=10_000, limit_s=5.0)
        listed = await ask_keeper(wire.GetNames(b""), wire.NamesAre)
        assert await ask_keeper(wire.GetNames(listed.digest), wire.Missing) == wire.Missing()

        # It takes no name from a country other than the passport's, and none on another peer's behalf.
        (name_of_peer_2,) = [name for name in listed.names if name.author == sim.peers[2].id]
        for invalid_name in (sign_name(sim, 1, country="JP"), name_of_peer_2):
            with pytest.raises((StreamLostError, ProtocolError)):
                await ask_keeper(wire.TellName(invalid_name), wire.NameTaken)
        services.stop()
        await sim.finish()

    run_virtual(main())


def test_ban_by_name_needs_a_unique_match_and_all_name_keepers_online(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=3, rounds=1)
        second_keeper = await sim.start(4, trains=False)
        services = NameServices(sim, tmp_path)
        names = {1: "attic", 2: "Attic", 3: "<b>"}
        for number in range(4):
            services.start(number, names.get(number))
        await wait_until(lambda: services.names_kept_by(0) == names)
        await run_more_rounds(sim, 2)

        with pytest.raises(UsageError, match="keeps the names does not answer"):
            await run_ban(sim, ["<b>"])

        services.start(second_keeper.number)
        with pytest.raises(UsageError, match="'attic' fits 2 peers") as refusal:
            await run_ban(sim, ["<b>", "attic"])
        assert f"{sim.peers[2].id}  volunteer  Attic" in refusal.value.__notes__[0]

        outcome = await run_ban(sim, [" <b> "])
        assert outcome.fields["in_force"]
        assert outcome.lines[0] == f"ban {sim.peers[3].id}, a volunteer named '<b>'"
        services.stop()
        await finish_and_check(sim)

    run_virtual(main())


def test_page_shows_a_finished_run_as_finished(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=1, rounds=1)
        page = PublicPage(sim, tmp_path)
        order_to_finish = make_amendment(sim.run_info.rules, MEMBER_KEYS[:1], run={"final_rounds": 2})

        await sim.peers[0].store.save_document("end", order_to_finish)
        await wait_until(lambda: round_context(sim, 0).head.rules.last_round)
        assert (await page.update()).state == "training"

        await sim.until_round(round_context(sim, 0).head.rules.last_round, 0)
        assert (await page.update()).state == "finished"
        await sim.finish()

    run_virtual(main())


def test_status_agrees_with_the_page_and_names_its_address(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=1)
        await sim.start(2)
        await run_set(sim, SetOptions(tokens=10**6, page="https://example.org/run"))
        await run_more_rounds(sim, 3)
        figures = await PublicPage(sim, tmp_path).update()
        await sim.finish()

        credit = count_credit(sim.run_info, tmp_path, sim.peers[2].id)

        row = figures.credit[1]
        assert (credit.own_tokens, credit.own_rounds) == (row.tokens, row.rounds)
        assert (credit.tokens, credit.round) == (figures.tokens, figures.round)
        share_line, progress_line, page_line = describe_credit(credit, tmp_path)
        assert "in place 2 of 2" in share_line
        assert "of the planned" in progress_line
        assert page_line == "its page: https://example.org/run"
        assert count_credit(sim.run_info, tmp_path, sim.peers[0].id).rank is None

    run_virtual(main())


def test_status_continues_a_count_that_ran_out_of_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.running.credit.own_credit._RECORDS_PER_BATCH", 2)

    async def train() -> tuple[Simulation, Figures]:
        sim = await start_small_run(trainers=1, rounds=3)
        figures = await PublicPage(sim, tmp_path).update()
        await sim.finish()
        return sim, figures

    sim, figures = run_virtual(train())

    # Like the command, these calls have no event loop.
    first = count_credit(sim.run_info, tmp_path, sim.peers[1].id, limit_s=0)
    second = count_credit(sim.run_info, tmp_path, sim.peers[1].id, limit_s=0)

    assert "counted up to round 2" in describe_credit(first, tmp_path)[0]
    assert second.is_complete
    assert second.own_tokens == figures.tokens


def assert_credit_matches_records(sim: Simulation, figures: Figures) -> None:
    rounds_by_peer = Counter[PeerId]()
    for round_number in range(1, figures.round + 1):
        rounds_by_peer.update(sim.peers[number].id for number in counted_peers(sim, 0, round_number))

    assert {credit.peer: credit.rounds for credit in figures.credit} == rounds_by_peer
    assert all(credit.tokens == TOKENS_PER_UPDATE * credit.rounds for credit in figures.credit)
    tokens_on_record = TokensOnRecord(sim.charter, sim.peers[0].store.load_record)
    assert figures.tokens == tokens_on_record.at(figures.round, bytes.fromhex(figures.record))


async def roll_back_to_round_3(sim: Simulation) -> None:
    restart = new_restart(
        sim.charter,
        term=1,
        round_number=3,
        record=sim.decided(0, 3).digest.hex(),
        voting_peers=[("", sim.peers[0].id)],
        witnesses=(),
    )
    for number in sim.peers:
        round_context(sim, number).replica.receive_restarts((sign_as_founder(sim, restart),))
    await wait_until(lambda: all(round_context(sim, number).voter_set.term for number in sim.peers))


def test_the_page_follows_a_jump_a_rollback_a_ban_and_a_pause(tmp_path: Path) -> None:
    def loss_at(round_number: int) -> float:
        return 6.0 if round_number >= 4 else 3.0

    async def main() -> None:
        charter = replace(small_public_charter(ROUND_S), data=Data(corpora=(HELD_OUT_CORPUS,)))
        sim = Simulation(charter)
        page = PublicPage(sim, tmp_path)
        await sim.start(0, trains=False)
        figures = await page.update()
        assert figures.state == "waiting"
        assert figures.voters == 1, "the server votes alone"

        # Two volunteers train, and the held-out loss jumps in round 4.
        volunteers = [await sim.start(1), await sim.start(2)]
        await sim.until_round(1)
        reporters = [asyncio.create_task(keep_reporting_loss(sim, peer.number, loss_at)) for peer in volunteers]
        await sim.until_round(7)
        names = tuple(sign_name(sim, peer.number) for peer in volunteers)
        figures = await page.update(names)
        assert_credit_matches_records(sim, figures)
        assert figures.state == "training"
        assert figures.training == len(volunteers)
        assert figures.voters == len(round_context(sim, 0).voter_set.voters)
        assert figures.loss == 6.0
        assert figures.alarm is not None
        assert figures.alarm.before == 4
        assert [(country.name, country.peers) for country in figures.countries] == [("Germany", 2)]
        assert await page.tracker.refresh(SourceStatus(names), lambda text: None) is None  # nothing has changed

        # After a rollback, the figures equal those of a page that has never seen the lost rounds.
        for reporter in reporters:
            reporter.cancel()
        await roll_back_to_round_3(sim)
        await run_more_rounds(sim, 2)
        figures = await page.update(names)
        assert_credit_matches_records(sim, figures)
        assert figures.alarm is None
        assert [(rollback.round, rollback.lost_rounds) for rollback in figures.rollbacks] == [(3, 7 - 3)]
        assert await page.make_tracker(cache_name="other").refresh(SourceStatus(names), lambda text: None) == figures

        # A banned peer loses its name.
        await page.store.save_document("ban", make_revocation(sim.run_info.id, volunteers[1].id, MEMBER_KEYS[:1]))
        figures = await page.update(names)
        assert {credit.peer: (credit.name, credit.is_banned) for credit in figures.credit} == {
            volunteers[0].id: ("pc", False),
            volunteers[1].id: ("", True),
        }

        # A minute after its last record, the run counts as paused.
        await sim.finish()
        await page.update()
        page.now_s += 61
        figures = await page.update()
        assert figures.state == "paused"
        assert figures.training == 0
        assert figures.waiting == (OVERDUE,)

        page.now_s = sim.charter.run.expires
        assert (await page.update()).state == "expired"

    run_virtual(main())
