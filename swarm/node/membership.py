"""Checks passports by the rules in force: those of other peers for every stream, and this peer's own."""

import asyncio
import math
from dataclasses import dataclass
from datetime import UTC, datetime

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.holdings import newest_of
from swarm.charter.passport import RUN_END, SignedPassport
from swarm.charter.revocation import LEAVES
from swarm.clock import WallClock, monotonic_s
from swarm.errors import CharterError, PassportError
from swarm.identity.peer_id import PeerId
from swarm.node.discovery.announcements import rest_s
from swarm.round.context import Context
from swarm.round.polling import ask_documents
from swarm.storage.documents import Rulebook

_LOOK_EVERY_S = 1.0
OVERTIME_S = 600.0
"""A peer asks this long for an extension before it ends with the run. It may have slept through the amendment."""
_ASK_EVERY_S, _ASKED_AT_ONCE = 30.0, 3
_OUTLASTS = (
    "the run's days have run out, and its peers end. This node stays and gives the model: "
    "`tapestry run set --days N` goes on, and `tapestry run finish --now` ends it too"
)


class RunExpiredError(CharterError):
    """The charter in force has expired, or this peer's member has left the run."""


@dataclass
class Membership:
    """One peer's checks."""

    rulebook: Rulebook
    wall_clock: WallClock
    ctx: Context | None = None
    """Set once there is a head."""
    outlasts_run: bool = False
    """Whether this node stays when the run has expired, as the run's server does."""

    def judge(self, signed: SignedPassport, remote: PeerId) -> Admitted | Refused:
        """Admits a peer by the rules in force. A passport that expires within a group is good until that group ends."""
        verdict = self.rulebook.run.rules.admit(signed, remote, self.wall_clock())
        if verdict == Refused(Reason.EXPIRED) and self.ctx is not None and self.ctx.has_participant(remote):
            return self.rulebook.run.rules.admit(signed, remote, signed.payload.not_before)
        return verdict

    async def keep(self, ctx: Context) -> None:
        """Checks this peer's own passport again and again.

        Raises:
            PassportError: the run no longer admits this peer, and its group has ended.
            RunExpiredError: the run has ended, and the passport would never end by itself.
        """
        ends_s, said_s = math.inf, 0
        while True:
            signed = ctx.peer.passport.signed()
            verdict = ctx.run.rules.admit(signed, ctx.me, self.wall_clock())
            if isinstance(verdict, Refused) and not ctx.is_in_group and verdict.reason is not Reason.NOT_YET_VALID:
                why = ctx.run.rules.revoked.reason_for(signed)
                if why == LEAVES:
                    raise RunExpiredError(f"{signed.payload.member} has left the run")
                why = f"; the members have banned it: {why}" if why else ""
                why += "; the members have closed the run to volunteers" if verdict.reason is Reason.SELF_SIGNED else ""
                raise PassportError(
                    f"the run no longer admits this peer ({verdict.reason}){why}. Its Shared Base, records and "
                    "ledger stay in the state folder; to go on it needs another passport"
                )
            pause_s = _LOOK_EVERY_S if isinstance(verdict, Refused) else max(_LOOK_EVERY_S, rest_s(ctx.run))
            if (ctx.peer.passport.is_volunteer or signed.payload.expires == RUN_END) and await self._is_over(ctx):
                ends_s, pause_s = min(ends_s, monotonic_s() + OVERTIME_S), _ASK_EVERY_S
            else:
                ends_s = math.inf
            if self.outlasts_run and ends_s < math.inf:
                ends_s = math.inf
                if said_s != self._run_end_s():
                    said_s = self._run_end_s()
                    ctx.sink(events.Note(text=_OUTLASTS, is_warning=True))
            if monotonic_s() >= ends_s and not ctx.is_in_group:
                day = datetime.fromtimestamp(self._run_end_s(), UTC).date().isoformat()
                raise RunExpiredError(f"the run {ctx.run.charter.run.name} ended on {day}, when its days ran out")
            await asyncio.sleep(_LOOK_EVERY_S if monotonic_s() >= ends_s else pause_s)

    async def _is_over(self, ctx: Context) -> bool:
        """Whether the run has expired, also by the amendments that a few other peers hold."""
        if self.wall_clock() < self.rulebook.run.charter.run.expires:
            return False
        peers = sorted({*ctx.peer.seeds, *ctx.peer.announced()} - {ctx.me})
        await asyncio.gather(
            *(ask_documents(ctx, peer) for peer in sample_peers(peers, _ASKED_AT_ONCE, f"{monotonic_s()}"))
        )
        return self.wall_clock() >= self._run_end_s()

    def _run_end_s(self) -> int:
        return newest_of(self.rulebook.run.rules, self.rulebook.document_store.held).charter.run.expires
