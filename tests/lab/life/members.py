"""A member of the consortium, with its machine, its text and what it has learnt from its screens."""

import shutil
from functools import cache
from pathlib import Path

from benchmarks.python_reference import reference_pages
from swarm import events
from tests.lab.life.machines import Machine, Screen, wait_until

COUNTRIES = {"berlin": "DE", "paris": "FR", "madrid": "ES"}
DATA_FOLDER = "docs"
_SUBFOLDERS = ("manuals", "notes")
_CHARACTERS_PER_FILE = 20_000
_decode_line = cache(events.decode_line)


class Member:
    """An institution with one machine, whose peer uses the default state folder and the policy that `join` writes."""

    def __init__(self, machine: Machine, invitation_line: str, *, trains: bool = True) -> None:
        self.machine = machine
        self.name = machine.name
        self.join_line = f"{invitation_line} --data {DATA_FOLDER}" if trains else f"{invitation_line} --no-trainer"
        if trains:
            self._write_text()
        self.screen = machine.start(self.join_line)
        """The terminal of the latest `join`."""

    def read_enrolment(self) -> None:
        """Wait for the enrolment, note what the screen says, and move the recovery key off the disk as it advises."""
        self.key = Path(self.screen.read(r"(/\S+-member\.key)"))
        self.state = Path(self.screen.read(r"its state folder, .* is (\S+)\n"))
        self.invite = self.screen.read(r"the run's invite, for `tapestry run`: (\w+)\n")
        self.recovery_key = self.machine.home / "safe.key"
        shutil.move(self.screen.read(r"(/\S+-recovery\.key)"), self.recovery_key)

    @property
    def placeholders(self) -> dict[str, object]:
        """This member's values for the placeholders in suggested commands."""
        return {"INVITE": self.invite, "KEY": self.key, "STATE": self.state}

    def start_peer(self) -> Screen:
        """Type the usual `join` line again."""
        self.screen = self.machine.start(self.join_line)
        return self.screen

    def events_of(self, kind: type[events.Event]) -> list:
        """Return the events of one kind in the state folder's log, which covers all starts of the peer."""
        log = self.state / "events.jsonl"
        lines = log.read_bytes().split(b"\n")[:-1] if log.exists() else []
        # A killed peer may have left a line unfinished.
        logged = (_decode_line(line).event for line in lines if line.endswith(b"}}"))
        return [event for event in logged if isinstance(event, kind)]

    def count_full_rounds(self) -> int:
        """Return how many rounds with an update of every member the running peer's log has."""
        assert self.screen.is_running, self.screen.text
        return sum(len(event.trained) == len(COUNTRIES) for event in self.events_of(events.RoundCommitted))

    def wait_for_full_rounds(self, count: int) -> None:
        """Wait until the peer has committed this many further rounds with an update of every member."""
        wanted = self.count_full_rounds() + count
        wait_until(f"{count} rounds with all members at {self.name}", lambda: self.count_full_rounds() >= wanted)

    def _write_text(self) -> None:
        """Write two subfolders of text from Python's language reference, none of which another member has."""
        own_pages = reference_pages()[list(COUNTRIES).index(self.name) :: len(COUNTRIES)]
        text = "\n".join(own_pages)
        for index, subfolder in enumerate(_SUBFOLDERS):
            path = self.machine.home / DATA_FOLDER / subfolder / "text.txt"
            path.parent.mkdir(parents=True)
            path.write_text(text[index * _CHARACTERS_PER_FILE :][:_CHARACTERS_PER_FILE], "utf-8")
