"""The terminal view: its tables, in textual's own harness and through a terminal emulator, and the sources it reads."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from textual.widgets import DataTable, Static
from typer.testing import CliRunner

from peers.cli.app import app
from peers.tools.watch.app import WatchApp, format_age, format_bytes
from peers.tools.watch.logs import Logs
from peers.tools.watch.source import OWN_KEY_WARNING, Source
from swarm import events
from swarm.errors import NetworkError, UsageError
from swarm.events.tail import LOG_NAME
from swarm.telemetry.seen import Announced, RecordSeen, Remark, RunSeen, Seen
from tests.simulation import peer_identity
from tests.unit.peers.tools.lineage.state_folders import write_state_folder
from tests.unit.telemetry.sample_run import (
    BEGAN_AT,
    SAMPLE_PEERS,
    SAMPLE_ROUNDS,
    make_privacy_spent_event,
    make_run_events,
    write_logs,
)

COLUMNS = 150
LINES = 45
LISTED = sorted(SAMPLE_PEERS, key=lambda peer: SAMPLE_PEERS[peer])
"""Peers by region and member, as all tables have them."""
LIMIT_S = 60


def _source(path: Path) -> Source:
    return Source(None, path, run_id=None, passport=None, identity=None)


def test_every_peer_region_and_round_has_a_line(tmp_path: Path) -> None:
    async def main() -> None:
        app = WatchApp(_source(write_logs(tmp_path, [*make_run_events(), make_privacy_spent_event()])))
        async with app.run_test(size=(COLUMNS, LINES)) as pilot:
            async with asyncio.timeout(LIMIT_S):
                while app.query_one("#rounds", DataTable).row_count < SAMPLE_ROUNDS:
                    await pilot.pause(0.05)
            counts = {name: app.query_one(f"#{name}", DataTable).row_count for name in ("peers", "regions", "rounds")}
            assert counts == {"peers": len(SAMPLE_PEERS), "regions": 2, "rounds": SAMPLE_ROUNDS}
            peers = app.query_one("#peers", DataTable)
            names = [str(each.label) for each in peers.columns.values()]
            lines = [
                dict(zip(names, map(str, peers.get_row_at(number)), strict=True)) for number in range(len(SAMPLE_PEERS))
            ]
            told = [tuple(line[name] for name in ("member", "region", "isolation", "refused", "ε")) for line in lines]
            assert told == [
                ("cy", "asia", "confined", "1", "-"),
                ("ada", "eu", "confined", "0", "0.50"),
                ("bo", "eu", "confined", "0", "-"),
            ]
            head = str(app.query_one("#head", Static).render())
            assert "1 frames refused" in head
            assert "ε 0.50 spent at most" in head
            links = app.query_one("#links", DataTable)
            assert [str(each.label) for each in links.columns.values()][1:] == [peer[-6:] for peer in LISTED]
            rows = [[str(cell) for cell in links.get_row_at(number)][1:] for number in range(3)]
            sent = format_bytes(1000 * SAMPLE_ROUNDS)
            assert rows == [["", sent, sent], [sent, "", sent], [sent, sent, ""]]
            coloured = [[cell.style for cell in links.get_row_at(number)][1:] for number in range(3)]
            assert coloured == [["", "yellow", "yellow"], ["yellow", "", ""], ["yellow", "", ""]]
            await pilot.press("q")
        app.raise_failure()

    asyncio.run(main())


@pytest.mark.parametrize("options", [(), ("--once",)])
def test_without_a_terminal_the_present_state_is_plain_text(options: tuple[str, ...], tmp_path: Path) -> None:
    folder = write_logs(tmp_path, [*make_run_events(), make_privacy_spent_event()])
    result = CliRunner().invoke(app, ["watch", "--events", str(folder), *options])
    assert result.exit_code == 0
    assert all(line.isprintable() for line in result.stdout.splitlines())
    head, peers, regions, rounds = (part.splitlines() for part in result.stdout.split("\n\n"))
    assert "round 4 · 3 of 3 peers live" in head[0]
    assert [line.split()[1] for line in peers] == ["member", "cy", "ada", "bo"]
    assert [line.split()[0] for line in regions] == ["region", "asia", "eu"]
    assert [line.split()[0] for line in rounds] == ["round", "4", "3", "2", "1"]
    assert len({line.index(word) for line, word in zip(peers, ("region", "asia", "eu", "eu"), strict=True)}) == 1


def test_watch_once_exits_and_reports_a_failure_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{peer_identity(1).peer_id}"

    async def observe(
        join: object, on_observation: Callable[[Seen], None], *, polls: int | None, **credentials: object
    ) -> None:
        assert polls is not None
        regions = {"eu": ("DE", "FR"), "world": tuple("ABCDEFGHI")}
        words = {"run_id": "", "name": "a\x1b[2J", "admission": "member"}
        on_observation(RunSeen(at=1.0, min_contributors=3, parameters=1, regions=regions, **words))

    async def fail(joins: list[object], take: object, **credentials: object) -> None:
        raise NetworkError(f"cannot reach {joins[0]}")

    monkeypatch.setattr("swarm.observer.observer.observe", observe)
    result = CliRunner().invoke(app, ["watch", address, "--once"])
    head, _, _, eu, world = result.stdout.splitlines()
    assert head == "a?[2J · round 0 · 0 of 0 peers live · 0 tokens/s"
    assert eu.startswith("eu: DE (Germany), FR (France)  ")
    assert world.startswith("world (9 jurisdictions)  ")
    monkeypatch.setattr("swarm.observer.observer.observe", fail)
    result = CliRunner().invoke(app, ["watch", address, "--once"])
    assert (result.exit_code, result.stdout, result.stderr) == (1, "", f"tapestry: cannot reach {address}\n")


def test_invalid_source_options_are_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="MULTIADDR"):
        Source(None, None, run_id=None, passport=None, identity=None)
    with pytest.raises(UsageError, match="MULTIADDR"):
        Source("/ip4/127.0.0.1/tcp/1/p2p/x", tmp_path, run_id=None, passport=None, identity=None)
    with pytest.raises(UsageError, match="are for a swarm"):
        Source(None, tmp_path, run_id="ab", passport=None, identity=None)
    with pytest.raises(UsageError, match="does not exist"):
        _source(tmp_path / "nothing")


def test_view_shows_its_status_until_it_is_connected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The view also says why figures are missing: a peer's own key cannot ask that peer."""
    peer_identity(0).save(tmp_path / "key")
    (tmp_path / "passport").write_text("read by who observes")
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{peer_identity(1).peer_id}"
    source = Source(address, None, run_id=None, passport=tmp_path / "passport", identity=tmp_path / "key")

    def announced(number: int) -> Announced:
        peer = peer_identity(number).peer_id
        words = {"region": "eu", "member": "ada", "phase": "training", "reach": "direct"}
        return Announced(peer=peer, at=2.0, round=1, tokens_per_s=1.0, **words)

    async def observe(join: object, on_observation: Callable[[Seen], None], **credentials: object) -> None:
        (doing,) = source.scene.view.remarks
        assert doing.startswith(f"looking for {address}")
        on_observation(
            RunSeen(at=1.0, run_id="ab", name="x", admission="member", min_contributors=3, parameters=1, regions={})
        )
        on_observation(announced(1))
        assert source.scene.view.remarks == ()
        on_observation(announced(0))
        assert source.scene.view.remarks == (OWN_KEY_WARNING,)

    monkeypatch.setattr("swarm.observer.observer.observe", observe)
    asyncio.run(source.watch())
    assert source.scene.view.remarks == (OWN_KEY_WARNING,)


def test_logs_are_read_as_they_grow_and_incomplete_lines_wait(tmp_path: Path) -> None:
    told = make_run_events()
    seen: list[Seen] = []
    logs = Logs(tmp_path, seen.append)
    asyncio.run(logs.read())
    assert [each.text for each in seen if isinstance(each, Remark)] == [f"there is no {LOG_NAME} in {tmp_path} yet"]
    seen.clear()
    write_logs(tmp_path, told[:40])
    asyncio.run(logs.read())
    torn = events.encode_line(BEGAN_AT, events.Note(text="torn"))
    path = tmp_path / told[0].peer / LOG_NAME
    before = len(seen)
    with path.open("ab") as file:
        file.write(torn[:-5])
    asyncio.run(logs.read())
    assert len(seen) == before
    with path.open("ab") as file:
        file.write(torn[-5:] + b"nonsense\n" + torn)
    asyncio.run(logs.read())
    assert sum(not isinstance(each, Remark) for each in seen) == 40 + 2
    assert "1 lines are no events" in [each for each in seen if isinstance(each, Remark)][-1].text


def test_events_before_a_log_names_its_peer_belong_to_that_peer(tmp_path: Path) -> None:
    told = [each for each in make_run_events() if each.peer == make_run_events()[0].peer]
    first = told[0]
    path = tmp_path / LOG_NAME
    path.write_bytes(events.encode_line(1.0, events.Note(text="coming up")) + events.encode_line(first.at, first.event))
    seen: list[Seen] = []
    asyncio.run(Logs(path, seen.append).read())
    assert [getattr(each, "peer", None) for each in seen] == [first.peer, first.peer]


def test_records_beside_a_log_are_verified_from_the_charter(tmp_path: Path) -> None:
    state = tmp_path / "run" / "peer"
    write_state_folder(state, rounds=3, elements=600)
    seen: list[Seen] = []
    logs = Logs(tmp_path / "run", seen.append)
    last = (state / "records" / "000000003").read_bytes()
    (state / "records" / "000000003").unlink()
    asyncio.run(logs.read())
    assert [each.round for each in seen if isinstance(each, RecordSeen)] == [1, 2]
    (state / "records" / "000000003").write_bytes(last)
    asyncio.run(logs.read())
    assert [each.round for each in seen if isinstance(each, RecordSeen)] == [1, 2, 3]
    assert not any(isinstance(each, Remark) and "are invalid" in each.text for each in seen)


def test_a_state_folder_gives_the_figures_of_the_page(tmp_path: Path) -> None:
    write_state_folder(tmp_path / "peer", rounds=3, elements=600)
    source = _source(tmp_path)
    asyncio.run(source.take_snapshot())
    assert source.scene.figures is not None
    assert source.scene.figures.round == 3
    assert source.scene.view.tiles[0][0] == "Tokens", "without shared text, there is no held-out loss to show"


def test_invalid_records_are_reported_and_not_shown(tmp_path: Path) -> None:
    state = tmp_path / "peer"
    write_state_folder(state, rounds=3, elements=600)
    data = bytearray((state / "records" / "000000001").read_bytes())
    data[-8] ^= 1
    (state / "records" / "000000001").write_bytes(data)
    seen: list[Seen] = []
    asyncio.run(Logs(state, seen.append).read())
    assert not any(isinstance(each, RecordSeen) for each in seen)
    assert any(isinstance(each, Remark) and "are invalid" in each.text for each in seen)


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 bytes"), (999, "999 bytes"), (1500, "1.5 kB"), (26_200_000, "26.2 MB"), (None, "-")]
)
def test_bytes_are_formatted_readably(count: int | None, text: str) -> None:
    assert format_bytes(count) == text


def test_ages_are_formatted_readably() -> None:
    assert [format_age(value) for value in (1, 60, 600, 7200, None)] == ["now", "60 s", "10 min", "2 h", "-"]
