"""`tapestry run recover`: a founder gives new voters to a run that has lost its quorum."""

from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.output import JsonFlag, show
from peers.cli.run.signatures import Unsigned, sign_here
from peers.cli.run.visit import InviteArgument, KeyOption, Visit, check_founder, visit
from swarm.charter.restart import SignedRestart
from swarm.identity.peer_id import PeerId

if TYPE_CHECKING:
    from swarm.observer.recovery import Plan


def recover(
    invite: InviteArgument,
    identity: KeyOption,
    anyway: Annotated[
        bool, typer.Option("--anyway", help="Also replace voters that answer, and commit nothing.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Go on after most voters are lost, from the newest round that a reachable peer holds.

    Later rounds are lost, also if their voters return. While the voters have a quorum, nothing is changed.
    """
    plan, following = visit(invite, identity, check_founder, partial(_recover, anyway=anyway))
    if isinstance(following, Unsigned):
        show(following.fields, following.text, as_json=as_json)
        return
    restart = plan.restart
    document = {
        "run_id": restart.run_id,
        "term": restart.term,
        "round": restart.round,
        "record": restart.record,
        "voters": list(restart.peers),
        "following": following,
        "lost_voters": list(plan.lost_voters),
        "lost_rounds": plan.lost_rounds,
    }
    lines = [
        f"the run goes on after round {restart.round}, in term {restart.term}",
        f"voting on the next record: {', '.join(restart.peers)}",
        f"peers that have taken the restart: {len(following)}; they pass it on",
        f"lost voters: {', '.join(plan.lost_voters) or 'none'}",
        f"lost rounds: {plan.lost_rounds} known, and any more that those voters committed after round {restart.round}",
    ]
    show(document, "\n".join(lines), as_json=as_json)


async def _recover(at: Visit, *, anyway: bool) -> "tuple[Plan, list[PeerId] | Unsigned]":
    """Returns the plan, and the peers that follow it."""
    from swarm.observer.recovery import Recovery

    recovery = Recovery(at.entrance, at.say)
    plan = await recovery.plan(anyway=anyway)
    signed = sign_here(at, [SignedRestart(restart=plan.restart)], at.entrance.run.rules)
    return plan, signed if isinstance(signed, Unsigned) else await recovery.deliver(*signed)
