"""Tests `tapestry watch`, the terminal view of a run: its tables, its plain text, and the sources that it reads.

A `Source` observes a live swarm, or reads the event logs and records in peers' folders. Each observation is a `Seen`,
and a `Remark` is a line of text for the user. In the sample run, cy (Asia), ada and bo (Europe) train for four rounds.
"""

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
from swarm.identity.key import Identity
from swarm.telemetry.seen import Announced, RecordSeen, Remark, RunSeen, Seen
from tests.command_line import tapestry
from tests.simulation import peer_identity
from tests.unit.peers.tools.lineage.state_folders import write_state_folder
from tests.unit.peers.tools.lineage.statements import flip_bit
from tests.unit.telemetry.sample_run import (
    BEGAN_AT,
    SAMPLE_PEERS,
    SAMPLE_ROUNDS,
    make_privacy_spent_event,
    make_run_events,
    write_logs,
)


def make_folder_source(folder: Path) -> Source:
    return Source(None, folder, run_id=None, passport=None, identity=None)


@pytest.fixture
def sample_logs(tmp_path: Path) -> Path:
    """The event logs of the sample run, in which ada has also spent some of her privacy budget."""
    return write_logs(tmp_path, [*make_run_events(), make_privacy_spent_event()])


def read_headings(table: DataTable) -> list[str]:
    return [str(column.label) for column in table.columns.values()]


def read_column(table: DataTable, heading: str) -> list[str]:
    return [str(cell) for cell in table.get_column_at(read_headings(table).index(heading))]


def check_peer_table(table: DataTable) -> None:
    assert table.row_count == len(SAMPLE_PEERS)
    assert read_column(table, "member") == ["cy", "ada", "bo"]
    assert read_column(table, "region") == ["asia", "eu", "eu"]
    assert read_column(table, "isolation") == ["confined", "confined", "confined"]
    assert read_column(table, "refused") == ["1", "0", "0"]
    assert read_column(table, "ε") == ["-", "0.50", "-"]


def check_link_table(table: DataTable) -> None:
    """Check the bytes that each peer has sent to each other one. The first column names the sender."""
    assert read_headings(table)[1:] == ["cy", "ada", "bo"]

    texts: list[list[str]] = []
    colours: list[list[str]] = []
    for row_number in range(len(SAMPLE_PEERS)):
        cells = table.get_row_at(row_number)[1:]
        texts.append([str(cell) for cell in cells])
        colours.append([cell.style for cell in cells])

    sent = format_bytes(1000 * SAMPLE_ROUNDS)
    assert texts == [["", sent, sent], [sent, "", sent], [sent, sent, ""]]
    # Links between regions, which are those from and to cy, are yellow.
    assert colours == [["", "yellow", "yellow"], ["yellow", "", ""], ["yellow", "", ""]]


def test_every_peer_region_and_round_has_a_line(sample_logs: Path) -> None:
    async def inspect_app() -> None:
        watch = WatchApp(make_folder_source(sample_logs))
        async with watch.run_test(size=(150, 45)) as pilot:
            async with asyncio.timeout(60):
                while watch.query_one("#rounds", DataTable).row_count < SAMPLE_ROUNDS:
                    await pilot.pause(0.05)

            assert watch.query_one("#rounds", DataTable).row_count == SAMPLE_ROUNDS
            assert watch.query_one("#regions", DataTable).row_count == 2
            check_peer_table(watch.query_one("#peers", DataTable))
            check_link_table(watch.query_one("#links", DataTable))
            headline = str(watch.query_one("#head", Static).render())
            assert "1 frames refused" in headline
            assert "ε 0.50 spent at most" in headline

            await pilot.press("q")
        watch.raise_failure()

    asyncio.run(inspect_app())


@pytest.mark.parametrize("options", [(), ("--once",)])
def test_without_a_terminal_the_present_state_is_plain_text(options: tuple[str, ...], sample_logs: Path) -> None:
    output = tapestry("watch", "--events", sample_logs, *options)

    assert all(line.isprintable() for line in output.splitlines())
    headline, peers, regions, rounds = [paragraph.splitlines() for paragraph in output.split("\n\n")]
    assert "round 4 · 3 of 3 peers live · 0 tokens/s" in headline[0]
    assert headline[1].startswith("No recent events: the last event was")
    assert [line.split()[1] for line in peers] == ["member", "cy", "ada", "bo"]
    assert [line.split()[0] for line in regions] == ["region", "asia", "eu"]
    assert [line.split()[0] for line in rounds] == ["round", "4", "3", "2", "1"]

    # The cells of a column begin under its heading.
    region_offset = peers[0].index("region")
    for line, region in zip(peers[1:], ("asia", "eu", "eu"), strict=True):
        assert line.index(region) == region_offset


def test_watch_once_prints_a_swarms_name_harmlessly_and_its_regions(
    unreachable_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name_that_clears_the_screen = "a\x1b[2J"
    regions = {"eu": ("DE", "FR"), "world": tuple("ABCDEFGHI")}
    run = RunSeen(
        at=1.0,
        run_id="",
        name=name_that_clears_the_screen,
        admission="member",
        min_contributors=3,
        parameters=1,
        regions=regions,
    )

    async def observe(join: object, on_observation: Callable[[Seen], None], *, polls: int | None, **_: object) -> None:
        assert polls is not None, "--once must not observe forever"
        on_observation(run)

    monkeypatch.setattr("swarm.observer.observer.observe", observe)

    headline, _blank, _headings, eu_row, world_row = tapestry("watch", unreachable_address, "--once").splitlines()

    assert headline == "a?[2J · round 0 · 0 of 0 peers live · 0 tokens/s"
    assert eu_row.startswith("eu: DE (Germany), FR (France)  ")
    assert world_row.startswith("world (9 jurisdictions)  ")


def test_watch_once_reports_a_failure_in_one_line(unreachable_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_to_connect(addresses: list[object], on_observation: object, **_: object) -> None:
        raise NetworkError(f"cannot reach {addresses[0]}")

    monkeypatch.setattr("swarm.observer.observer.observe", fail_to_connect)

    result = CliRunner().invoke(app, ["watch", unreachable_address, "--once"])

    assert result.exit_code == 1
    assert result.stdout == ""
    assert result.stderr == f"tapestry: cannot reach {unreachable_address}\n"


def test_a_source_is_either_an_address_or_an_existing_folder(unreachable_address: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="MULTIADDR"):
        Source(None, None, run_id=None, passport=None, identity=None)
    with pytest.raises(UsageError, match="MULTIADDR"):
        Source(unreachable_address, tmp_path, run_id=None, passport=None, identity=None)
    with pytest.raises(UsageError, match="are for a swarm"):
        Source(None, tmp_path, run_id="ab", passport=None, identity=None)
    with pytest.raises(UsageError, match="does not exist"):
        make_folder_source(tmp_path / "nothing")


def make_announcement(identity: Identity) -> Announced:
    return Announced(
        peer=identity.peer_id,
        at=2.0,
        round=1,
        tokens_per_s=1.0,
        region="eu",
        member="ada",
        phase="training",
        reach="direct",
    )


def test_view_shows_its_status_until_it_is_connected_and_warns_of_a_running_peers_key(
    unreachable_address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An observer that uses a running peer's key cannot ask that peer, so some figures will be missing."""
    own_identity = peer_identity(0)
    own_identity.save(tmp_path / "key")
    (tmp_path / "passport").write_text("only the real observer would read this")
    source = Source(unreachable_address, None, run_id=None, passport=tmp_path / "passport", identity=tmp_path / "key")
    run = RunSeen(at=1.0, run_id="ab", name="x", admission="member", min_contributors=3, parameters=1, regions={})

    async def observe(join: object, on_observation: Callable[[Seen], None], **_: object) -> None:
        (status,) = source.scene.view.remarks
        assert status.startswith(f"looking for {unreachable_address}")

        on_observation(run)
        on_observation(make_announcement(peer_identity(1)))
        assert source.scene.view.remarks == ()

        on_observation(make_announcement(own_identity))
        assert source.scene.view.remarks == (OWN_KEY_WARNING,)

    monkeypatch.setattr("swarm.observer.observer.observe", observe)

    asyncio.run(source.watch())

    assert source.scene.view.remarks == (OWN_KEY_WARNING,)


def list_remarks(observations: list[Seen]) -> list[str]:
    return [observation.text for observation in observations if isinstance(observation, Remark)]


def list_recorded_rounds(observations: list[Seen]) -> list[int]:
    return [observation.round for observation in observations if isinstance(observation, RecordSeen)]


def append(path: Path, data: bytes) -> None:
    with path.open("ab") as file:
        file.write(data)


def test_logs_are_read_as_they_grow_and_incomplete_lines_wait(tmp_path: Path) -> None:
    observations: list[Seen] = []
    logs = Logs(tmp_path, observations.append)
    asyncio.run(logs.read())
    assert list_remarks(observations) == [f"there is no {LOG_NAME} in {tmp_path} yet"]

    # The logs appear.
    observations.clear()
    first_events = make_run_events()[:40]
    write_logs(tmp_path, first_events)
    asyncio.run(logs.read())
    count_before = len(observations)

    # Half a line is not read yet.
    log_file = tmp_path / first_events[0].peer / LOG_NAME
    line = events.encode_line(BEGAN_AT, events.Note(text="torn"))
    append(log_file, line[:-5])
    asyncio.run(logs.read())
    assert len(observations) == count_before

    # That line is completed, and followed by a damaged line and a good one.
    append(log_file, line[-5:] + b"nonsense\n" + line)
    asyncio.run(logs.read())
    read_events = [observation for observation in observations if not isinstance(observation, Remark)]
    assert len(read_events) == len(first_events) + 2
    assert "1 lines are no events" in list_remarks(observations)[-1]


def test_events_before_a_log_names_its_peer_belong_to_that_peer(tmp_path: Path) -> None:
    naming_event = make_run_events()[0]
    log_file = tmp_path / LOG_NAME
    append(log_file, events.encode_line(1.0, events.Note(text="coming up")))
    append(log_file, events.encode_line(naming_event.at, naming_event.event))
    observations: list[Seen] = []

    asyncio.run(Logs(log_file, observations.append).read())

    assert [getattr(observation, "peer", None) for observation in observations] == [naming_event.peer] * 2


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """A peer's state folder with three rounds, in a folder that could hold those of several peers."""
    folder = tmp_path / "run" / "peer"
    write_state_folder(folder, rounds=3, elements=600)
    return folder


def test_records_beside_a_log_are_verified_from_the_charter_as_they_appear(state: Path, tmp_path: Path) -> None:
    observations: list[Seen] = []
    logs = Logs(state.parent, observations.append)
    third_record = state / "records" / "000000003"

    hidden_record = third_record.rename(tmp_path / "hidden")
    asyncio.run(logs.read())
    assert list_recorded_rounds(observations) == [1, 2]

    hidden_record.rename(third_record)
    asyncio.run(logs.read())
    assert list_recorded_rounds(observations) == [1, 2, 3]
    assert not any("are invalid" in remark for remark in list_remarks(observations))


def test_a_state_folder_gives_the_figures_of_the_page(state: Path) -> None:
    source = make_folder_source(state.parent)

    asyncio.run(source.take_snapshot())

    assert source.scene.figures is not None
    assert source.scene.figures.round == 3
    assert sum(row.counted_tokens or 0 for row in source.scene.view.rounds) == source.scene.figures.tokens > 0
    first_tiles_label = source.scene.view.tiles[0][0]
    assert first_tiles_label == "Tokens", "without shared text, there is no held-out loss to show first"


def test_invalid_records_are_reported_and_not_shown(state: Path) -> None:
    flip_bit(state / "records" / "000000001", offset=-8)
    observations: list[Seen] = []

    asyncio.run(Logs(state, observations.append).read())

    assert list_recorded_rounds(observations) == []
    assert any("are invalid" in remark for remark in list_remarks(observations))


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 bytes"), (999, "999 bytes"), (1500, "1.5 kB"), (26_200_000, "26.2 MB"), (None, "-")]
)
def test_bytes_are_formatted_readably(count: int | None, text: str) -> None:
    assert format_bytes(count) == text


@pytest.mark.parametrize(("age_s", "text"), [(1, "now"), (60, "60 s"), (600, "10 min"), (7200, "2 h"), (None, "-")])
def test_ages_are_formatted_readably(age_s: float | None, text: str) -> None:
    assert format_age(age_s) == text
