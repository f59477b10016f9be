"""Distributes the display names and countries that a run's public page shows for its peers.

Each peer sends its signed name to a few *keepers*, which are the charter's first peers and some auxiliary peers. A
keeper serves the names to observers. It saves a name only once a round has *counted* an update from its peer, so that
only real contributors appear.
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
from swarm.node.discovery.announcements import idle_period_s
from swarm.round.context import Context
from swarm.storage.name_registry import NameRegistry, read_name
from swarm.text import display_names

_GENESIS_KEEPERS = 2
_MAX_KEEPERS = 4
_MIN_PAUSE_S = 0.5
_ASK_LIMIT_S = 10.0
_MAX_RECORDS_PER_TURN = 4
"""If the head has moved further than this, only the newest records are read."""


def keepers_of(run: Run, roster: Roster | None) -> list[PeerId]:
    """Return the peers that keep names after a round with this roster. Members' peers are preferred to volunteers'."""
    participants = () if roster is None else roster.participants
    auxiliary = [participant for participant in participants if participant.is_auxiliary and participant.dialable]
    auxiliary.sort(key=lambda participant: participant.member == OPEN_MEMBER)

    candidates = list(run.genesis.charter.genesis.peers[:_GENESIS_KEEPERS])
    candidates += [participant.peer for participant in auxiliary]
    return list(dict.fromkeys(candidates))[:_MAX_KEEPERS]


class Naming:
    """Sends this peer's display name to the keepers, and acts as a keeper for other peers."""

    def __init__(
        self, run: Run, identity: Identity, country: str, state: Path, now_s: float, notify: Callable[[str], None]
    ) -> None:
        """Load this peer's name and the names that it keeps from the state folder, or raise `StateError`."""
        self._run = run
        self._me = identity.peer_id
        self._note = notify

        name = display_names.read_stored_name(state)
        # None means that the user never chose a name, and an empty one that it is being withdrawn.
        self._is_withdrawing = name == ""
        self._signed_name = wire.seal(identity, wire.Name(run.id, name or "", country, int(now_s)))
        self._registry = NameRegistry(state)
        self._registry.take(self._signed_name)

        self._last_read_round = 0
        self._roster: Roster | None = None
        self._answers: dict[PeerId, wire.NameTaken | wire.Missing] = {}

    async def answer(self, stream: AuditedStream, request: wire.TellName | wire.GetNames, passport: Passport) -> None:
        """As a keeper, serve the names or accept one.

        Raises:
            ProtocolError: The name is not the sender's own, or its country differs from the passport's.
        """
        if isinstance(request, wire.GetNames):
            if request.known == self._registry.digest:
                await stream.send(wire.Missing())
            else:
                await stream.send(wire.NamesAre(self._registry.saved, self._registry.digest))
            return

        sealed = request.name
        if sealed.author != stream.remote or read_name(sealed, self._run.id).country != passport.jurisdiction:
            raise ProtocolError("a name of another peer, or with another country than the passport's")
        await stream.send(self._registry.take(sealed))

    async def keep(self, caller: Caller, context: Callable[[], Context | None]) -> NoReturn:
        """Periodically save the kept names, and send this peer's name to the keepers that still need it.

        This starts before the peer has a state and a context, so that withdrawing a name needs no download.
        """
        while True:
            ctx = context()
            has_counted = ctx is not None and self._read_records(ctx)
            with suppress(StateError):  # The rounds report a full disk, and the next turn tries again.
                await self._registry.save()

            due = [keeper for keeper in keepers_of(self._run, self._roster) if self._is_due(keeper, has_counted)]
            await asyncio.gather(*(self._send_name(caller, keeper) for keeper in due))
            await asyncio.sleep(max(_MIN_PAUSE_S, idle_period_s(self._run)))

    def _read_records(self, ctx: Context) -> bool:
        """Tell the name book whose updates the new records have counted, and return whether this peer is among them."""
        head = ctx.head.round
        first = max(self._last_read_round, head - _MAX_RECORDS_PER_TURN) + 1
        has_counted = False
        for number in range(first, head + 1):
            with suppress(ProtocolError, StateError):  # The rounds report a damaged record.
                decided = ctx.replica.archive.committed(number)
                if decided is None:
                    continue
                self._roster = decided.roster
                counted = [decided.roster.peers[index] for index in decided.trained]
                self._registry.count(counted)
                if self._me in counted:
                    has_counted = True
        self._last_read_round = head
        return has_counted

    def _is_due(self, keeper: PeerId, has_counted: bool) -> bool:
        """Return whether to send the name to a keeper now. `has_counted` is whether a new record counts this peer."""
        answer = self._answers.get(keeper)
        if isinstance(answer, wire.NameTaken):
            # A keeper that restarts forgets the names that it has not saved. So repeat the name until it is saved, but
            # only once that is possible, which takes a counted update.
            return not answer.is_saved and (answer.has_counted or has_counted)
        return answer is None and keeper != self._me

    async def _send_name(self, caller: Caller, keeper: PeerId) -> None:
        request = wire.TellName(self._signed_name)
        with suppress(StreamLostError, ProtocolError):
            answer = await caller.ask(
                keeper, request, wire.NameTaken | wire.Missing, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S
            )
            self._answers[keeper] = answer
            if isinstance(answer, wire.NameTaken) and answer.is_saved and self._is_withdrawing:
                self._is_withdrawing = False
                self._note("the run keeps no name for this machine")
