"""Checks passports by the rules in force: those of other peers for every stream, and this peer's own."""

import asyncio
from dataclasses import dataclass

from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.passport import SignedPassport
from swarm.clock import WallClock
from swarm.errors import PassportError
from swarm.identity.peer_id import PeerId
from swarm.node.announcements import rest_s
from swarm.round.context import Context
from swarm.state.rulebook import Rulebook

_LOOK_EVERY_S = 1.0


@dataclass
class Membership:
    """One peer's checks."""

    rulebook: Rulebook
    passport: SignedPassport
    """This peer's own passport."""
    wall_clock: WallClock
    ctx: Context | None = None
    """Set once there is a head."""

    def judge(self, signed: SignedPassport, remote: PeerId) -> Admitted | Refused:
        """Admits a peer by the rules in force. A passport that expires within a group is good until that group ends."""
        verdict = self.rulebook.run.rules.admit(signed, remote, self.wall_clock())
        if verdict == Refused(Reason.EXPIRED) and self.ctx is not None and self.ctx.has_seat(remote):
            return self.rulebook.run.rules.admit(signed, remote, signed.payload.not_before)
        return verdict

    async def keep(self, ctx: Context) -> None:
        """Checks this peer's own passport again and again.

        Raises:
            PassportError: the run no longer admits this peer, and its group has ended.
        """
        while True:
            verdict = ctx.run.rules.admit(self.passport, ctx.me, self.wall_clock())
            if isinstance(verdict, Refused) and not ctx.is_in_group and verdict.reason is not Reason.NOT_YET_VALID:
                raise PassportError(
                    f"the run no longer admits this peer ({verdict.reason}): its Shared Base, records and ledger stay "
                    "in the state folder; to go on it needs another passport"
                )
            await asyncio.sleep(_LOOK_EVERY_S if isinstance(verdict, Refused) else max(_LOOK_EVERY_S, rest_s(ctx.run)))
