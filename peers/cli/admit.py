"""`tapestry admit`: a member lets a waiting peer in."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag, show
from swarm.charter import countries


def admit(
    peer: Annotated[str, typer.Argument(metavar="PEERID", help="What `tapestry join` shows on the waiting machine.")],
    identity: Annotated[Path, typer.Option(help="Key file of the member that answers for the peer.")],
    jurisdiction: arguments.CountryOption,
    invite: Annotated[str, typer.Option(help="The run's invite; the line that the waiting machine shows has it.")],
    valid_days: Annotated[
        int | None,
        typer.Option(min=1, max=36_500, help="Days until it must be admitted again; as long as the run if left out."),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Let a peer into a members' run as one of this member's own. It starts by itself; no file is sent.

    Signs the same passport as `tapestry passport issue`, and leaves it where the waiting peer asks for it.
    """
    from swarm.net.invite import decode

    found, peer_id = decode(invite), arguments.peer_id(peer, "PEERID")
    countries.code_of(jurisdiction, "--jurisdiction")  # refused before the network starts

    import asyncio

    import uvloop

    from peers.running.admitting import hand_over
    from swarm.chain.run import Run
    from swarm.charter import passport as passports
    from swarm.charter.passport import SignedPassport
    from swarm.clock import unix_s
    from swarm.identity.key import Identity

    member = Identity.load(identity)

    def sign(run: Run) -> SignedPassport:
        now_s = unix_s()
        until_s = passports.RUN_END if valid_days is None else now_s + valid_days * arguments.DAY_S
        code = countries.code_of(jurisdiction, "--jurisdiction", run.charter.jurisdictions)
        return passports.issue(member, run.charter, peer_id, code, until_s, now_s, run=run.id)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        payload = runner.run(hand_over(found, sign)).payload
    document = {"peer_id": payload.peer_id, "member": payload.member, "region": payload.region}
    where = countries.named(payload.jurisdiction)
    text = f"{payload.peer_id} takes part as a peer of {payload.member} from now on, under the law of {where}"
    show(document | {"jurisdiction": payload.jurisdiction}, text, as_json=as_json)
