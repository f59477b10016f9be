"""Brings a volunteer the passport that a member has signed for it with `tapestry run trust`.

The command gives that passport to the volunteer itself if it is online, and to a few admitted peers, normally the
servers. Those store it, and pass it on whenever they see the volunteer announce itself with a passport of its own. So
volunteers never have to ask, and one that was switched off or has lost its copy gets the passport when it returns.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from swarm import events
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.passport import SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import WallClock, monotonic_s
from swarm.errors import PassportError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.discovery.announcements import idle_period_s
from swarm.node.engine import Engine
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.storage.disk import read_file, replace_file

ADMISSIONS_NAME = "admissions"
"""The file in the state folder with the passports that this peer keeps for others, one on each line."""
MAX_KEPT = 1024
_MIN_PAUSE_S = 5.0
_ASK_LIMIT_S = 10.0
_REPEAT_AFTER_S = 600.0
"""The time until a peer that has answered gets its passport again. It may run a release that ignores it."""


class Admissions:
    """Takes this peer's own passport from a member, and keeps and delivers those of other volunteers."""

    def __init__(self, engine: Engine, state: Path, wall_clock: WallClock, sink: events.Sink) -> None:
        """Load the kept passports, and register with the engine's server. Raises `StateError`."""
        self._engine = engine
        self._state = state
        self._wall_clock = wall_clock
        self._sink = sink
        self._kept = _load_passports(state / ADMISSIONS_NAME)
        self._answered_s: dict[PeerId, float] = {}
        """When each peer last answered a delivery."""
        self.became_admitted = asyncio.Event()
        """Set once this peer, which began as a volunteer, has a member's passport."""
        engine.server.take_passport = self.take

    def take(self, signed: SignedPassport) -> bool:
        """Accept a valid passport that a member's peer has sent, and return whether it will reach its peer."""
        payload = signed.payload
        if payload.member == OPEN_MEMBER or payload.role != "peer":
            return False
        try:
            if payload.peer_id == self._engine.caller.peer_id:
                return self._adopt(signed)
            return self._keep(signed)
        except StateError as error:
            self._sink(events.Note(text=f"a passport was not stored: {error}", is_warning=True))
            return False

    def _adopt(self, signed: SignedPassport) -> bool:
        """Show this passport from now on, and return whether this peer is admitted. Raises `StateError`."""
        own_passport = self._engine.passport
        if not own_passport.is_volunteer:
            return True
        # The data policy was checked for this jurisdiction, and the gate depends on its region.
        if signed.payload.jurisdiction != own_passport.signed().payload.jurisdiction:
            return False

        # Store it first, because a voter that came back as a volunteer could not lead.
        replace_file(self._state / PASSPORT_NAME, [passports.encode(signed)])
        self._engine.show_passport(signed)
        self.became_admitted.set()
        self._sink(events.Note(text=f"{signed.payload.member} has admitted this peer, so it may become a voter"))
        return True

    def _keep(self, signed: SignedPassport) -> bool:
        """Store another peer's passport, and return whether there was room for it. Raises `StateError`."""
        if self._engine.passport.is_volunteer:
            return False  # only admitted peers deliver passports
        kept = {peer: passport for peer, passport in self._kept.items() if self._is_valid(passport)}
        kept[signed.payload.peer_id] = signed
        if len(kept) > MAX_KEPT:
            return False

        replace_file(self._state / ADMISSIONS_NAME, map(passports.encode, kept.values()))
        self._kept = kept
        return True

    async def keep_delivering(self) -> NoReturn:
        """Periodically send the kept passports to those of their peers that are online as volunteers."""
        while True:
            await asyncio.sleep(max(_MIN_PAUSE_S, idle_period_s(self._engine.run_now)))
            due = [passport for passport in self._kept.values() if self._is_due(passport)]
            await asyncio.gather(*map(self._deliver, due))

    def _is_due(self, signed: SignedPassport) -> bool:
        peer = signed.payload.peer_id
        announcement = self._engine.announced().get(peer)
        if announcement is None or passports.decode(announcement.passport).payload.member != OPEN_MEMBER:
            return False
        has_just_answered = peer in self._answered_s and monotonic_s() < self._answered_s[peer] + _REPEAT_AFTER_S
        return not has_just_answered and self._is_valid(signed)

    async def _deliver(self, signed: SignedPassport) -> None:
        peer = signed.payload.peer_id
        request = wire.GivePassport(passports.encode(signed))
        caller = self._engine.caller
        answer = await caller.try_ask(peer, request, wire.PassportTaken, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)
        if answer is not None:
            self._answered_s[peer] = monotonic_s()

    def _is_valid(self, signed: SignedPassport) -> bool:
        verdict = self._engine.run_now.rules.admit(signed, signed.payload.peer_id, self._wall_clock())
        return isinstance(verdict, Admitted)


def _load_passports(path: Path) -> dict[PeerId, SignedPassport]:
    """Return the passports in a file, by their peers. Damaged lines are left out."""
    kept: dict[PeerId, SignedPassport] = {}
    data = read_file(path) or b""
    for line in data.splitlines(keepends=True):
        with suppress(PassportError):
            signed = passports.decode(line)
            kept[signed.payload.peer_id] = signed
    return kept
