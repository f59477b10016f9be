"""Tells the run's servers when this peer has finished, and finds out if the run has finished without this peer.

`finish_notices.py` explains the notices that carry this news. They cannot be checked against the records, which no
server of a consortium may hold, so a peer stops for them only if they are *confirmed*: their authors belong to two
members, or are a quorum of its own voters, which could have ended the run anyway. Otherwise it only tells its operator.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NoReturn

from swarm import events
from swarm.chain.voter_set import VoterSet, sample_peers
from swarm.charter.admission import may_vote
from swarm.charter.epochs import Rules
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.node.discovery.announcements import idle_period_s
from swarm.node.finish_notices import Finish, FinishNotices, ask_notices
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.monitoring.polling import ask_documents
from swarm.round.timing import handover
from swarm.sync.survey import survey
from swarm.text.names import format_names

_TELL_EVERY_S = 1.0
"""A finished peer stays for only a few seconds, so it has to notice its finish quickly."""
_TELL_AGAIN_S = 30.0
_MIN_ASK_PAUSE_S = 15.0
_MAX_SURVEYED = 32
_MIN_CONFIRMING_MEMBERS = 2


@dataclass(eq=False)
class FinishWatch:
    """One peer's exchange of finish notices with the servers."""

    ctx: Context
    servers: Sequence[PeerId]
    """The nodes of this peer's invite."""
    notices: FinishNotices
    """Other peers' notices, which this peer keeps so that it need not reach a server at its next start."""
    _has_warned: bool = field(default=False, init=False)

    async def keep_telling(self) -> NoReturn:
        """Whenever the run is over for this peer, leave its notice with the servers."""
        ctx = self.ctx
        told: set[tuple[PeerId, bytes]] = set()
        while True:
            await asyncio.sleep(_TELL_EVERY_S)
            if not handover.is_over(ctx) or not may_vote(ctx.run.charter, ctx.peer.passport.signed().payload.member):
                continue

            last_record = ctx.head.record_digest
            untold = [server for server in self._plain_servers() if (server, last_record) not in told]
            are_taken = await asyncio.gather(*map(self._tell, untold))
            told.update((server, last_record) for server, is_taken in zip(untold, are_taken, strict=True) if is_taken)
            if not all(are_taken):
                await asyncio.sleep(_TELL_AGAIN_S)

    async def _tell(self, server: PeerId) -> bool:
        """Send this peer's notice to a server, and return whether the server has taken it."""
        ctx = self.ctx
        # The server may have been down when the members signed the amendment that ends the run.
        documents = ctx.replica.rulebook.document_store
        await ctx.peer.push([server], wire.PushDocuments(documents.held, documents.heads))
        notice = wire.FinishNotice(
            ctx.run.id, handover.finished_round(ctx), ctx.voter_set.term, ctx.peer.passport.encoded()
        )
        request = wire.TellFinish(ctx.peer.seal(notice))
        with suppress(StreamLostError, ProtocolError):
            await ctx.peer.caller.ask(server, request, wire.Missing, wire.MAX_REQUEST_BYTES, SHORT_CALL_S)
            return True
        return False

    async def check_at_start(self) -> events.RunEnded | None:
        """Return the event that ends this peer if it has missed the finish. It has just fetched the amendments."""
        return await self._check() if self._newest_rules.charter.run.final_rounds else None

    async def wait_until_missed(self) -> events.RunEnded:
        """Wait until the run turns out to have finished without this peer, as it may during an outage or a suspend."""
        while True:
            round_before = self.ctx.head.round
            await asyncio.sleep(max(_MIN_ASK_PAUSE_S, idle_period_s(self.ctx.run)))
            if self.ctx.head.round == round_before:
                ended = await self._check()
                if ended is not None:
                    return ended

    async def _check(self) -> events.RunEnded | None:
        """Return the event that ends this peer if confirmed notices say that it has missed the finish."""
        ctx = self.ctx
        await self._fetch_notices()
        finishes = self.notices.finishes(self._newest_rules)
        if not any(map(self._is_ahead, finishes)):
            return None

        statuses = await self._survey_others()
        # Check again, because the last round may have arrived during the survey.
        missed = [finish for finish in finishes if self._is_ahead(finish) and not self._may_continue(finish, statuses)]
        for finish in missed:
            if is_confirmed(finish, ctx.voter_set, statuses):
                return _ended_event(ctx, finish)
        if missed and not self._has_warned:
            self._has_warned = True
            ctx.sink(events.Note(text=_describe_unconfirmed(missed[0]), is_warning=True))
        return None

    async def _fetch_notices(self) -> None:
        for server in self._plain_servers():
            notices = await ask_notices(self.ctx.peer.caller, [server])
            if notices:
                await ask_documents(self.ctx, server)  # Notices are valid only under the amendment that ends the run.
                self.notices.add(notices, self._newest_rules)

    def _is_ahead(self, finish: Finish) -> bool:
        """Return whether the finish lies beyond this peer's head, and no rollback that it knows has undone it."""
        ctx = self.ctx
        if finish.term < ctx.replica.pending_term:
            return False
        if handover.is_over(ctx):  # Only a retraining can have finished the run once more.
            return finish.term > ctx.voter_set.term
        return (finish.term, finish.round) > (ctx.voter_set.term, ctx.head.round)

    async def _survey_others(self) -> Mapping[PeerId, wire.Status]:
        """Return the statuses of the voters that are online, and of a sample of the other peers."""
        ctx = self.ctx
        others = ctx.peer.announced().keys() - {ctx.me}
        # A sample of a large run would miss the voters, whose presence is what refutes a false notice.
        voters = (ctx.voter_set.peers & others) | ctx.voter_set.witnesses
        sampled = sample_peers(sorted(others), _MAX_SURVEYED, ctx.me)
        answers = await survey(ctx.peer.caller, sorted(voters.union(sampled)))
        return answers.statuses

    def _may_continue(self, finish: Finish, statuses: Mapping[PeerId, wire.Status]) -> bool:
        """Return whether the peers that are online have later rounds for this one, or contradict the notices."""
        ctx = self.ctx
        if any(entry.round > ctx.round for peer, entry in ctx.peer.announced().items() if peer != ctx.me):
            return True
        own_progress = (ctx.voter_set.term, ctx.head.round)
        ahead = {peer for peer, status in statuses.items() if (status.term, status.head) > own_progress}
        if ahead - ctx.voter_set.witnesses:  # A witness has no model to give.
            return True

        # Every round takes a quorum, so the run cannot have gone on without one that is still here, unless the founders
        # have replaced it. Only their signed restart proves that, because a notice may claim any term.
        is_replaced = finish.term > ctx.voter_set.term and ctx.replica.is_restart_due
        level = statuses.keys() - ahead
        return not is_replaced and ctx.voter_set.has_quorum([ctx.me, *level])

    def _plain_servers(self) -> list[PeerId]:
        """Return the servers that are no peers. One that is has the records and the model, and needs no notices."""
        announced = self.ctx.peer.announced()
        return [server for server in self.servers if server not in announced]

    @property
    def _newest_rules(self) -> Rules:
        return self.ctx.replica.rulebook.newest


def is_confirmed(finish: Finish, voter_set: VoterSet, statuses: Mapping[PeerId, wire.Status]) -> bool:
    """Return whether several members state a finish, or a quorum of these voters.

    Volunteers count only as voters, because their identities are free. A witness confirms by its status.
    """
    members = set(finish.members) - {OPEN_MEMBER}
    if len(members) >= _MIN_CONFIRMING_MEMBERS:
        return True
    at_end = {peer for peer, status in statuses.items() if (status.term, status.head) == (finish.term, finish.round)}
    return voter_set.has_quorum(finish.peers | (at_end & voter_set.witnesses))


def _ended_event(ctx: Context, finish: Finish) -> events.RunEnded:
    reason = f"the run has finished with round {finish.round} while this peer was away, so it trains no more"
    if handover.is_over(ctx):
        reason = (
            f"the run was rolled back, and has finished again with round {finish.round}. This peer's final-model is "
            "the earlier one, which still has any data that was withdrawn"
        )
    return events.RunEnded(
        round=ctx.head.round,
        is_final=False,
        reason=reason,
        missed_round=finish.round,
        finished_members=finish.members,
    )


def _describe_unconfirmed(finish: Finish) -> str:
    authors = format_names(["a volunteer" if member == OPEN_MEMBER else member for member in finish.members])
    return (
        f"according to {authors}, the run has finished with round {finish.round}. Too few others confirm that for this "
        "peer to stop now. If it is true, this peer gets the final model once a finished peer is started with "
        "`tapestry join INVITE --no-trainer --stay`"
    )
