"""A node's event log: each event is one line, a truncated line does not corrupt the next, and a long log is rotated."""

import asyncio
from pathlib import Path

import pytest

from peers.tools.watch.logs import Logs
from swarm import events
from swarm.errors import StateError
from swarm.node.reporting.event_log import EventLog
from swarm.telemetry.seen import LoggedEvent

LOG_NAME = "events.jsonl"
NOTE = events.Note(text="hello")
NODE_STARTED = events.NodeStarted(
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


def log_and_close(folder: Path, event: events.AnyEvent) -> None:
    """Open the log, write one event and close it, like a node that starts and stops."""
    event_log = EventLog(folder)
    try:
        event_log(event)
    finally:
        event_log._file.close()


def read_lines(folder: Path) -> list[bytes]:
    return (folder / LOG_NAME).read_bytes().splitlines()


def read_to_the_end(reader: Logs) -> None:
    while asyncio.run(reader.read()):
        pass


def test_every_event_is_a_line_on_stdout_and_in_the_file(tmp_path: Path, capfdbinary: pytest.CaptureFixture) -> None:
    second_note = events.Note(text="again")

    log_and_close(tmp_path, NOTE)
    log_and_close(tmp_path, second_note)

    assert [events.decode_line(line).event for line in read_lines(tmp_path)] == [NOTE, second_note]
    assert capfdbinary.readouterr().out == (tmp_path / LOG_NAME).read_bytes()


def test_truncated_line_is_terminated_before_the_next_one(tmp_path: Path) -> None:
    log_and_close(tmp_path, NOTE)
    (whole_line,) = read_lines(tmp_path)
    truncated_line = whole_line[:-6]
    (tmp_path / LOG_NAME).write_bytes(whole_line + b"\n" + truncated_line)

    log_and_close(tmp_path, NOTE)

    first, second, third = read_lines(tmp_path)
    assert events.decode_line(first).event == NOTE
    assert second == truncated_line
    assert events.decode_line(third).event == NOTE


def test_full_disk_raises_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / LOG_NAME).symlink_to("/dev/full")

    with pytest.raises(StateError, match=r"cannot write .*events\.jsonl: No space left on device"):
        log_and_close(tmp_path, NOTE)


def test_a_long_log_is_rotated_and_its_readers_get_each_event_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    max_bytes = 2000
    monkeypatch.setattr("swarm.node.reporting.event_log.MAX_BYTES", max_bytes)
    notes = [events.Note(text=str(number)) for number in range(200)]
    event_log = EventLog(tmp_path, lambda *args: None)
    seen_by_follower: list[LoggedEvent] = []
    follower = Logs(tmp_path, seen_by_follower.append)

    for number, event in enumerate([NODE_STARTED, *notes]):
        event_log(event)
        if number % 7 == 0:
            read_to_the_end(follower)
    read_to_the_end(follower)
    event_log._file.close()

    # Only two files remain, each at most a line over the limit. A reader that kept up has missed nothing.
    assert sorted(path.name for path in tmp_path.iterdir()) == [LOG_NAME, f"{LOG_NAME}.1"]
    assert all(path.stat().st_size < max_bytes + 100 for path in tmp_path.iterdir())
    assert [seen.event for seen in seen_by_follower] == [NODE_STARTED, *notes]

    # A reader that starts now gets the notes of both files, after the event that says whose log it is.
    seen_by_latecomer: list[LoggedEvent] = []
    read_to_the_end(Logs(tmp_path, seen_by_latecomer.append))
    first_event, *kept_notes = (seen.event for seen in seen_by_latecomer)
    assert first_event == NODE_STARTED
    assert kept_notes == notes[-len(kept_notes) :]
    assert len(read_lines(tmp_path)) < len(seen_by_latecomer) < 100
    assert {seen.peer for seen in seen_by_latecomer} == {"me"}
