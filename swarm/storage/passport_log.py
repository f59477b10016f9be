"""Keeps the passports that callers have shown, so that an audit can later say whose machine each recipient was.

    STATE/passports.jsonl    one signed passport on each line

Commit records have the passports of a round's participants. This file adds those of all other callers, such as
observers, and the commands with which members sign proposals or download the model.
"""

from contextlib import suppress
from pathlib import Path

from swarm.charter import passport as passports
from swarm.charter.passport import SignedPassport
from swarm.errors import PassportError
from swarm.sovereignty.statements import ends_inside_a_line

PASSPORTS_NAME = "passports.jsonl"
MAX_PER_MEMBER = 4096
"""Any member can sign passports without end, and so can volunteers, who count as one member."""
MAX_PASSPORTS = 32_768


class PassportLog:
    """The file of one node. It keeps a renewed passport only if that names another member, country or role."""

    def __init__(self, state: Path) -> None:
        self._path = state / PASSPORTS_NAME
        self._kept: dict[str, set[tuple[str, str, str]]] = {}
        """For each member, the peer, country and role of its passports."""
        self._count = 0
        for data in read_passports(state):
            with suppress(PassportError):
                self._remember(passports.decode(data))

    def keep(self, signed: SignedPassport) -> None:
        """Append a passport that has admitted its peer. If that fails, the audit will call the peer unknown."""
        if not self._remember(signed):
            return
        with suppress(OSError), self._path.open("ab+") as file:
            separator = b"\n" if ends_inside_a_line(file) else b""
            file.write(separator + passports.encode(signed))

    def _remember(self, signed: SignedPassport) -> bool:
        """Note a passport, and return whether it is new and there is space for it."""
        passport = signed.payload
        of_member = self._kept.setdefault(passport.member, set())
        claim = (passport.peer_id, passport.jurisdiction, passport.role)
        if claim in of_member or len(of_member) >= MAX_PER_MEMBER or self._count >= MAX_PASSPORTS:
            return False
        of_member.add(claim)
        self._count += 1
        return True


def read_passports(state: Path) -> list[bytes]:
    """Return the lines of a state folder's file without verifying them, or none if it cannot be read."""
    try:
        return (state / PASSPORTS_NAME).read_bytes().splitlines(keepends=True)
    except OSError:
        return []
