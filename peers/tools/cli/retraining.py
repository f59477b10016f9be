"""Proposes the rollback that removes withdrawn data from a run's model. This is the last step of `run withdraw`."""

from collections.abc import Collection, Sequence
from typing import cast

from msgspec.structs import replace

from peers.cli.run.restart import deliver_rollback
from peers.cli.run.visit import AwaitsSignatures, Outcome, Visit, fetch_board, sign_or_propose
from peers.tools.cli.ended_run import START_ANEW
from swarm.charter import proposal
from swarm.charter.needs import carries_withdrawals
from swarm.charter.restart import Restart, SignedRestart
from swarm.governance.board import OpenProposal
from swarm.governance.finish_wording import describe_finish_after
from swarm.governance.wording import SHORT_ID, describe_cost
from swarm.identity.peer_id import PeerId
from swarm.observer.rollback import Rollback

_IF_REFUSED = (
    "if they do not sign, your peers still never train on the data again, but the model keeps what it has learnt. "
    "Type this command again to renew the proposal, or leave with `tapestry run leave`"
)
_CANNOT_POSTPONE = (
    "nothing is proposed: this run admits releases before 0.11, which cannot put off its finish for a retraining. "
    "If it is still finishing, type `tapestry run finish --cancel`, and then this command again"
)


async def propose_retraining(
    visit: Visit, first_round: int, own_peers: Collection[PeerId], outcome: Outcome, *, signs: bool
) -> None:
    """Sign a rollback to the newest base before `first_round`, and deliver it if nobody else has to sign.

    Args:
        own_peers: The member's peers, which keep that base for as long as the others need to sign.
        signs: False to only add the cost to `outcome`.
    """
    client = Rollback(visit.entrance, visit.report, first_holders=own_peers)
    await client.refresh()
    if first_round > client.head:
        outcome.add(
            f"no running peer has round {first_round}, so nothing is proposed. Either a rollback has just undone it, "
            "or the members' peers are stopped. Type this command again once they run. After a finish, they start with "
            "`tapestry join --no-trainer --stay`"
        )
        return
    if client.is_finishing and not carries_withdrawals(client.rules.charter):
        outcome.add(_CANNOT_POSTPONE, f"if it has finished, {START_ANEW}")
        return

    # One rollback serves all members that are waiting for one.
    first_round = min([first_round, *client.open_withdrawals().values()])
    restart = await client.plan(first_round - 1, or_earlier=True)
    if client.is_finishing and not restart.finish_from:  # The peers hold no statement of the withdrawal, or not yet.
        restart = replace(restart, finish_from=client.finish_from)
    _describe_plan(client, restart, first_round, outcome)
    if not signs:
        return

    rules = client.rules
    board = await fetch_board(visit, rules, restart.term)
    rivals = [entry for entry in board.proposals(client.head) if isinstance(entry.documents[0], SignedRestart)]
    same = _find_same(rivals, restart)
    document = SignedRestart(restart=restart) if same is None else same.documents[0]
    for rival in rivals:
        if rival is not same:
            outcome.add(
                f"proposal {rival.id[:SHORT_ID]} also restarts the run, and whichever is signed first ends the other. "
                "If that one wins, type this command again"
            )

    if visit.key.peer_id not in proposal.eligible_signers(document, rules):
        command = f"tapestry run rollback {visit.invite} --identity KEY --before {first_round} --keep-rate"
        outcome.add("only founders sign rollbacks, so ask one of them to type this:", command, next=command)
        return

    signed = await sign_or_propose(visit, [document], rules)
    if isinstance(signed, AwaitsSignatures):
        first, *rest = signed.lines
        outcome.add(f"the rollback is {first}", *rest, _IF_REFUSED, **signed.fields)
        return
    delivered = await deliver_rollback(client, *signed)
    outcome.add(*delivered.lines, in_force=True, **delivered.fields)


def _describe_plan(client: Rollback, restart: Restart, first_round: int, outcome: Outcome) -> None:
    """Add where the rollback leads, and what it costs."""
    tokens, seconds = client.cost_of(restart.round)
    cost = {"round": restart.round, "rounds": restart.undoes, "tokens": tokens, "seconds": seconds}
    outcome.add(round=restart.round, cost=cost)
    outcome.add(cost_line(outcome), *describe_finish_after(restart, client.rules))
    if restart.round < first_round - 1:
        outcome.add(
            f"round {first_round - 1} is clean too, but no peer that answers has it. If a stopped peer may have it, "
            "start that, and type this command again"
        )


def cost_line(outcome: Outcome) -> str:
    """Return the sentence for an outcome's field `cost`, or "" if it plans no rollback."""
    cost = cast("dict[str, int] | None", outcome.fields["cost"])
    return "" if cost is None else describe_cost(cost["round"], cost["rounds"], cost["tokens"], cost["seconds"])


def _find_same(rivals: Sequence[OpenProposal], restart: Restart) -> OpenProposal | None:
    """Return an open proposal that does what this restart would, so that its signatures are not lost."""

    def effect_of(candidate: Restart) -> tuple[object, ...]:
        withdrawals = () if candidate.retraining is None else candidate.retraining.withdrawals
        # The round itself is not compared, because it moves with the head in a run that has no end yet.
        postpones_finish = candidate.finish_from > 0
        return candidate.term, candidate.record, candidate.peers, candidate.epoch, withdrawals, postpones_finish

    for rival in rivals:
        document = rival.documents[0]
        if isinstance(document, SignedRestart) and effect_of(document.restart) == effect_of(restart):
            return rival
    return None
