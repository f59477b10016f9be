"""The event log: each event is one line, and a line truncated by a full disk does not corrupt the next."""

import asyncio
from pathlib import Path

import pytest

from peers.tools.watch.logs import Logs
from swarm import events
from swarm.errors import StateError
from swarm.node.reporting.event_log import EventLog
from swarm.telemetry.seen import Seen

NOTE = events.Note(text="hello")


def log(folder: Path, event: events.AnyEvent) -> None:
    """Logs one event, as a node does that then ends."""
    sink = EventLog(folder)
    try:
        sink(event)
    finally:
        sink._file.close()


def lines(folder: Path) -> list[bytes]:
    return (folder / "events.jsonl").read_bytes().splitlines()


def test_every_event_is_a_line_on_stdout_and_in_the_file(tmp_path: Path, capfdbinary: pytest.CaptureFixture) -> None:
    log(tmp_path, NOTE)
    log(tmp_path, events.Note(text="again"))
    assert [events.decode_line(line).event for line in lines(tmp_path)] == [NOTE, events.Note(text="again")]
    assert capfdbinary.readouterr().out == (tmp_path / "events.jsonl").read_bytes()


def test_truncated_line_is_terminated_before_the_next_one(tmp_path: Path) -> None:
    log(tmp_path, NOTE)
    path = tmp_path / "events.jsonl"
    path.write_bytes(path.read_bytes() * 2)
    path.write_bytes(path.read_bytes()[:-7])
    log(tmp_path, NOTE)
    first, torn, last = lines(tmp_path)
    assert [events.decode_line(line).event for line in (first, last)] == [NOTE, NOTE]
    assert torn == first[:-6]


def test_full_disk_raises_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").symlink_to("/dev/full")
    with pytest.raises(StateError, match=r"cannot write .*events\.jsonl: No space left on device"):
        log(tmp_path, NOTE)


def test_a_long_log_is_rotated_and_its_readers_get_each_event_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarm.node.reporting.event_log.MAX_BYTES", 2000)
    started = events.NodeStarted(
        peer="me",
        run_id="",
        region="",
        member="",
        address="",
        min_contributors=1,
        electors=1,
        witnesses=0,
        admission="open",
    )
    sent = [started, *(events.Note(text=str(number)) for number in range(200))]
    sink = EventLog(tmp_path, lambda *_: None)
    along = list[Seen]()
    late = list[Seen]()

    def read(logs: Logs) -> None:
        while asyncio.run(logs.read()):
            pass

    watching = Logs(tmp_path, along.append)
    for number, event in enumerate(sent):
        sink(event)
        if number % 7 == 0 or event is sent[-1]:
            read(watching)
    sink._file.close()
    assert [seen.event for seen in along] == sent
    assert sorted(path.name for path in tmp_path.iterdir()) == ["events.jsonl", "events.jsonl.1"]
    assert all(path.stat().st_size < 2100 for path in tmp_path.iterdir())
    read(Logs(tmp_path, late.append))
    assert len(lines(tmp_path)) < len(late) < 100
    assert {seen.peer for seen in late} == {"me"}
    assert [seen.event for seen in late] == [started, *sent[1 - len(late) :]]
