"""Tells a few keepers this peer's name and country, and keeps those that other peers tell this one.

The keepers are the charter's first peers and auxiliary peers.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.passport import Passport
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError, StateError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.node.discovery.announcements import rest_s
from swarm.round.context import Context
from swarm.storage.name_book import NameBook, read_name
from swarm.text import display_names

_FIRST_PEERS, _KEEPERS = 2, 4
_MIN_REST_S = 0.5
_ASK_LIMIT_S = 10.0
_ROUNDS_BACK = 4
"""Records that are read in one turn, if the head has moved further."""


def keepers_of(run: Run, roster: Roster | None) -> list[PeerId]:
    """The peers that keep names after a round with this roster. Members' auxiliary peers come before volunteers'."""
    participants = [
        participant
        for participant in (roster.participants if roster else ())
        if participant.is_auxiliary and participant.dialable
    ]
    auxiliary = [
        participant.peer
        for participant in sorted(participants, key=lambda participant: participant.member == OPEN_MEMBER)
    ]
    return list(dict.fromkeys([*run.genesis.charter.genesis.peers[:_FIRST_PEERS], *auxiliary]))[:_KEEPERS]


class Naming:
    """One peer's part in names."""

    def __init__(
        self, run: Run, identity: Identity, country: str, state: Path, now_s: float, say: Callable[[str], None]
    ) -> None:
        """Reads the name and the kept names from the state folder. Raises StateError."""
        self._run = run
        self._me = identity.peer_id
        self._say = say
        name = display_names.read_stored_name(state)
        self._is_withdrawing = name == ""
        self._mine = wire.seal(identity, wire.Name(run.id, name or "", country, int(now_s)))
        self._book = NameBook(state)
        self._book.take(self._mine)
        self._seen = 0
        self._roster: Roster | None = None
        self._answers: dict[PeerId, wire.NameTaken | wire.Missing] = {}

    async def answer(self, stream: AuditedStream, request: wire.TellName | wire.GetNames, passport: Passport) -> None:
        """Raises ProtocolError for a statement that is not the sender's own."""
        if isinstance(request, wire.GetNames):
            book = self._book
            is_known = request.known == book.digest
            await stream.send(wire.Missing() if is_known else wire.NamesAre(book.saved, book.digest))
            return
        sealed = request.name
        if sealed.author != stream.remote or read_name(sealed, self._run.id).country != passport.jurisdiction:
            raise ProtocolError("a name of another peer, or with another country than the passport's")
        await stream.send(self._book.take(sealed))

    async def keep(self, caller: Caller, context: Callable[[], Context | None]) -> NoReturn:
        """Begins before this peer has a state, so that withdrawing a name needs no download."""
        while True:
            ctx = context()
            has_counted = ctx is not None and self._read_records(ctx)
            with suppress(StateError):  # the rounds report a full disk, and the next turn tries again
                await self._book.save()
            outdated = () if ctx is None else ctx.attendance.outdated()  # they keep no names, and may refuse the frame
            keepers = (keeper for keeper in keepers_of(self._run, self._roster) if keeper not in outdated)
            due = [keeper for keeper in keepers if self._is_due(keeper, has_counted)]
            await asyncio.gather(*(self._tell(caller, keeper) for keeper in due))
            await asyncio.sleep(max(_MIN_REST_S, rest_s(self._run)))

    def _read_records(self, ctx: Context) -> bool:
        """Shows the book the new records. Returns whether one of them has counted this peer."""
        head, has_counted = ctx.head.round, False
        for number in range(max(self._seen, head - _ROUNDS_BACK) + 1, head + 1):
            with suppress(ProtocolError, StateError):  # the rounds report a damaged record
                if (decided := ctx.replica.archive.committed(number)) is not None:
                    self._roster = decided.roster
                    counted = [decided.roster.peers[participant] for participant in decided.trained]
                    self._book.count(counted)
                    has_counted |= self._me in counted
        self._seen = head
        return has_counted

    def _is_due(self, keeper: PeerId, has_counted: bool) -> bool:
        """A keeper that restarts forgets what it has not saved, so it is told until it has."""
        answer = self._answers.get(keeper)
        if isinstance(answer, wire.NameTaken):
            return not answer.is_saved and (answer.has_counted or has_counted)
        return answer is None and keeper != self._me

    async def _tell(self, caller: Caller, keeper: PeerId) -> None:
        with suppress(StreamLostError, ProtocolError):
            answer = self._answers[keeper] = await caller.ask(
                keeper, wire.TellName(self._mine), wire.NameTaken | wire.Missing, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S
            )
            if isinstance(answer, wire.NameTaken) and answer.is_saved and self._is_withdrawing:
                self._is_withdrawing = False
                self._say("the run keeps no name for this machine")
