"""Checks passports against the rules in force: other peers' for every stream, and this peer's own periodically.

A passport can stop being valid while a peer is running, because it expires, the members revoke it, or the run ends. The
peer then stops with an explanation, but first finishes any all-reduce that it is in.
"""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.passport import RUN_END, SignedPassport
from swarm.charter.revocation import LEAVES
from swarm.clock import WallClock, monotonic_s
from swarm.errors import CharterError, PassportError
from swarm.identity.peer_id import PeerId
from swarm.node.discovery.announcements import idle_period_s
from swarm.round.context import Context
from swarm.round.monitoring.polling import ask_documents
from swarm.storage.rulebook import Rulebook

_CHECK_INTERVAL_S = 1.0
OVERTIME_S = 600.0
"""How long after the run's expiry a peer keeps asking others for an extension, in case it has missed an amendment."""
_POLL_INTERVAL_S = 30.0
_PEERS_PER_POLL = 3
_OUTLASTS_RUN_WARNING = (
    "the run's days have run out, and its peers end. This node stays and gives the model: "
    "`tapestry run set --days N` continues the run, and `tapestry run finish --now` ends it too"
)


class RunExpiredError(CharterError):
    """The charter in force has expired."""


class MemberLeftError(CharterError):
    """This peer's member has left the run."""


@dataclass
class Membership:
    """One peer's passport checks."""

    rulebook: Rulebook
    wall_clock: WallClock
    ctx: Context | None = None
    """The context of the rounds, which is set once the peer has a state."""
    outlasts_run: bool = False
    """Whether this node stays after the run has expired, as the run's server does."""
    _overtime_end_s: float | None = field(default=None, init=False)
    """When this peer stops asking for an extension, or None while the run has not expired."""
    _reported_end_s: int = field(default=0, init=False)
    """The expiry of which a node that outlasts the run has last warned."""

    def judge(self, signed: SignedPassport, remote: PeerId) -> Admitted | Refused:
        """Admit or refuse another peer. A passport that expires during an all-reduce stays valid until that ends."""
        rules = self.rulebook.upcoming.rules
        verdict = rules.admit(signed, remote, self.wall_clock())
        if verdict == Refused(Reason.EXPIRED) and self.ctx is not None and self.ctx.has_participant(remote):
            # Checking as of the passport's first moment ignores its expiry, but nothing else.
            return rules.admit(signed, remote, signed.payload.not_before)
        return verdict

    async def keep(self, ctx: Context) -> None:
        """Check this peer's own passport and the run's expiry periodically, until one of them ends the peer.

        Raises:
            PassportError: The run no longer admits this peer.
            MemberLeftError: This peer's member has left.
            RunExpiredError: The run has expired, and the passport has no end of its own.
        """
        while True:
            signed = ctx.peer.passport.signed()
            pause_s = self._check_own_passport(ctx, signed)

            ends_with_run = ctx.peer.passport.is_volunteer or signed.payload.expires == RUN_END
            if ends_with_run and await self._has_run_expired(ctx):
                pause_s = self._handle_expired_run(ctx)
            else:
                self._overtime_end_s = None
            await asyncio.sleep(pause_s)

    def _check_own_passport(self, ctx: Context, signed: SignedPassport) -> float:
        """Raise an error if the run refuses this peer's passport for good. Return the time until the next check."""
        verdict = self.rulebook.upcoming.rules.admit(signed, ctx.me, self.wall_clock())
        if not isinstance(verdict, Refused):
            return max(_CHECK_INTERVAL_S, idle_period_s(ctx.run))

        is_in_all_reduce = ctx.is_in_group
        if is_in_all_reduce or verdict.reason is Reason.NOT_YET_VALID:
            return _CHECK_INTERVAL_S
        raise _refusal_error(ctx, signed, verdict)

    def _handle_expired_run(self, ctx: Context) -> float:
        """Raise `RunExpiredError` once the overtime is over. Return the time until the next check."""
        if self.outlasts_run:
            if self._reported_end_s != self._run_end_s():
                self._reported_end_s = self._run_end_s()
                ctx.sink(events.Note(text=_OUTLASTS_RUN_WARNING, is_warning=True))
            return _POLL_INTERVAL_S

        if self._overtime_end_s is None:
            self._overtime_end_s = monotonic_s() + OVERTIME_S
        if monotonic_s() < self._overtime_end_s:
            return _POLL_INTERVAL_S

        is_in_all_reduce = ctx.is_in_group
        if is_in_all_reduce:
            return _CHECK_INTERVAL_S
        day = datetime.fromtimestamp(self._run_end_s(), UTC).date().isoformat()
        raise RunExpiredError(f"the run {ctx.run.charter.run.name} ended on {day}, when its days ran out")

    async def _has_run_expired(self, ctx: Context) -> bool:
        """Return whether the run has expired, even after asking a few peers for amendments that extend it."""
        if self.wall_clock() < self.rulebook.upcoming.charter.run.expires:
            return False

        others = sorted({*ctx.peer.seeds, *ctx.peer.announced()} - {ctx.me})
        polled = sample_peers(others, _PEERS_PER_POLL, f"{monotonic_s()}")
        await asyncio.gather(*(ask_documents(ctx, peer) for peer in polled))
        return self.wall_clock() >= self._run_end_s()

    def _run_end_s(self) -> int:
        """Return the run's expiry according to the newest known amendment, even if that is not in force yet."""
        return self.rulebook.newest.charter.run.expires


def _refusal_error(ctx: Context, signed: SignedPassport, refusal: Refused) -> MemberLeftError | PassportError:
    """Return the error that explains why the run no longer accepts this peer's own passport."""
    rules = ctx.replica.rulebook.upcoming.rules
    advice = rules.why_key_change_excludes(signed)
    if advice:
        return PassportError(advice)
    revocation_reason = rules.revocation_reason(signed)
    if revocation_reason == LEAVES:
        return MemberLeftError(f"{signed.payload.member} has left the run")

    details = ""
    if revocation_reason:
        details += f"; the members have banned it: {revocation_reason}"
    if refusal.reason is Reason.SELF_SIGNED:
        details += "; the members have closed the run to volunteers"
    return PassportError(
        f"the run no longer admits this peer ({refusal.reason}){details}. Its Shared Base, records and "
        "ledger stay in the state folder; to continue it needs another passport"
    )
