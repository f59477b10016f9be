"""`tapestry run sign`: the next member or founder signs a proposal. The last signature delivers it."""

import sys
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from peers.cli.output import JsonFlag, say
from peers.cli.run.enacting import Outcome, described, enact, steering_of
from peers.cli.run.restart import deliver_signed
from peers.cli.run.visit import (
    InviteArgument,
    KeyOption,
    Unsigned,
    Visit,
    check_founder,
    check_member,
    sign_here,
    visit,
)
from swarm.charter import proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.documents import read_document
from swarm.charter.restart import SignedRestart
from swarm.errors import CharterError


def sign(
    invite: InviteArgument,
    file: Annotated[Path, typer.Argument(help="The file that another `tapestry run` command has written.")],
    identity: KeyOption,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before signing.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Add your signature to a proposal. The last signature that it needs puts it in force.

    In a terminal it first shows what the proposal does, and asks.
    """
    data = read_document(file, proposal.MAX_PROPOSAL_BYTES, CharterError)
    try:
        documents = proposal.decode(data)
    except CharterError as error:
        raise CharterError(f"{file}: {error}. Ask for the file as `tapestry run` wrote it, as an attachment") from None
    is_restart = any(isinstance(document, SignedRestart) for document in documents)
    if is_restart and len(documents) > 1:
        raise CharterError(f"{file} has a restart beside other documents: a restart needs a file of its own")
    check, work = (check_founder, sign_restart) if is_restart else (check_member, sign_documents)
    if not yes and sys.stdin is not None and sys.stdin.isatty():
        for line in visit(invite, identity, check, partial(_read, documents)).lines:
            say(line)
        typer.confirm("sign this?", abort=True, err=True)
    visit(invite, identity, check, partial(work, documents, file)).show(as_json=as_json)


async def _read(documents: list[proposal.Document], at: Visit) -> Outcome:
    return described(documents, at.entrance.run.rules)


async def sign_documents(documents: list[proposal.Document], file: Path, at: Visit) -> Outcome:
    steering = await steering_of(at)
    for document in documents:
        if isinstance(document, SignedAmendment):
            steering.check(document)
    outcome = described(documents, steering.rules)
    await enact(at, steering, documents, outcome, file)
    return outcome


async def sign_restart(documents: list[proposal.Document], file: Path, at: Visit) -> Outcome:
    from swarm.observer.recovery import Recovery

    entrance = at.entrance
    outcome, signed = described(documents, entrance.run.rules), sign_here(at, documents, entrance.run.rules, file)
    if isinstance(signed, Unsigned):
        outcome.add(signed.text, in_force=False, **signed.fields)
        return outcome
    if any(isinstance(document, SignedRestart) and document.restart.undoes for document in documents):
        fields, text = await deliver_signed(at, *signed)
        outcome.add(text, in_force=True, **fields)
        return outcome
    following = await Recovery(entrance, at.say).deliver(*signed)
    outcome.add(f"peers that have taken the restart: {len(following)}; they pass it on", in_force=True)
    return outcome
