"""`tapestry run sign`: the next member or founder signs a proposal. The last signature delivers it."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.output import JsonFlag, show
from peers.cli.run.signatures import Unsigned, sign_here
from peers.cli.run.visit import InviteArgument, KeyOption, Visit, check_founder, visit
from swarm.charter import proposal
from swarm.charter.documents import read_document
from swarm.errors import CharterError

if TYPE_CHECKING:
    from swarm.identity.peer_id import PeerId


def sign(
    invite: InviteArgument,
    file: Annotated[Path, typer.Argument(help="The file that another `tapestry run` command has written.")],
    identity: KeyOption,
    as_json: JsonFlag = False,
) -> None:
    """Add your signature to a proposal. The last signature that it needs puts it in force."""
    documents = proposal.decode(read_document(file, proposal.MAX_PROPOSAL_BYTES, CharterError))
    following = visit(invite, identity, check_founder, partial(_sign, documents, file))
    if isinstance(following, Unsigned):
        show(following.fields, following.text, as_json=as_json)
    else:
        show({"following": following}, f"peers that have taken the restart: {len(following)}", as_json=as_json)


async def _sign(documents: list[proposal.Document], file: Path, at: Visit) -> "list[PeerId] | Unsigned":
    from swarm.observer.recovery import Recovery

    entrance = at.entrance
    signed = sign_here(at, documents, entrance.run.rules, file)
    if isinstance(signed, Unsigned):
        return signed
    return await Recovery(entrance.run, entrance.caller, entrance.known, entrance.dial, at.say).deliver(signed[-1])
