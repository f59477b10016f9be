"""`tapestry run`: a founder steers a run, from any machine."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.output import JsonFlag, show
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId

if TYPE_CHECKING:
    from swarm.net.invite import Invite
    from swarm.node.network import Network
    from swarm.observer.recovery import Plan

app = typer.Typer(help="Steer a run that you founded, from any machine.")


@app.command("recover")
def recover(
    invite: Annotated[str, typer.Argument(help="An invite to any peer of the run that still answers.")],
    identity: Annotated[Path, typer.Option(metavar="KEY", help="The founder's key file.")],
    anyway: Annotated[
        bool, typer.Option("--anyway", help="Also replace voters that answer, and commit nothing.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Go on after most voters are lost, from the newest round that a reachable peer holds.

    Later rounds are lost, also if their voters return. While the voters have a quorum, nothing is changed.
    """
    from peers.cli.long_work import Doing, ended_by_signals
    from peers.export.source import run_until_signal
    from swarm.net.invite import decode
    from swarm.node.outside import fresh_identity, from_outside

    found, founder = decode(invite), Identity.load(identity)
    with ended_by_signals(), Doing() as doing, fresh_identity() as key:
        doing.say("looking for the run")
        plan, following = run_until_signal(
            from_outside(key, partial(_recover, found, founder, key, doing.say, anyway=anyway))
        )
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


async def _recover(
    invite: "Invite", founder: Identity, key: Path, say: Callable[[str], None], network: "Network", *, anyway: bool
) -> "tuple[Plan, list[PeerId]]":
    """Visits the run under a throw-away key. Returns the plan, and the peers that follow it."""
    from peers.export.source import new_passport
    from swarm.charter.passport import SignedPassport
    from swarm.observer.entrance import Visitor, enter
    from swarm.observer.recovery import Recovery
    from swarm.state.run import Run

    def passport(run: Run) -> SignedPassport:
        _check_founder(run.charter, founder.peer_id)
        return new_passport(run, Identity.load(key), founder)

    entrance = await enter(network, invite, Visitor(key, passport))
    await entrance.look()
    recovery = Recovery(entrance.run, entrance.caller, entrance.known, entrance.dial, say)
    plan = await recovery.plan(entrance.seeds, anyway=anyway)
    signed = restarts.sign_restart(restarts.SignedRestart(restart=plan.restart), entrance.run.genesis.charter, founder)
    return plan, await recovery.deliver(restarts.encode(signed))


def _check_founder(charter: Charter, key: PeerId) -> None:
    if key not in charter.founders.keys:
        raise CharterError(f"{key} is no founder of run {charter.run.name}: give --identity with the founder's key")
    if charter.founders.threshold > 1:
        raise CharterError(f"{charter.founders.threshold} founders must sign here: use `tapestry charter restart new`")
    if not charter.admits_volunteers and all(member.key != key for member in charter.members):
        raise CharterError("peers answer only members, and this founder is none: use `tapestry charter restart new`")
