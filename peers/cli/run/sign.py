"""`tapestry run sign`: the next member or founder signs a proposal. The last signature delivers it."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.output import JsonFlag, print_message
from peers.cli.run.enacting import describe_documents, enact, open_steering
from peers.cli.run.restart import deliver_rollback, open_rollback
from peers.cli.run.visit import (
    InviteArgument,
    KeyOption,
    Outcome,
    Visit,
    YesFlag,
    check_founder,
    check_member,
    fetch_board,
    should_ask,
    sign_or_propose,
    visit_run,
)
from swarm.charter import proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.documents import read_document
from swarm.charter.restart import SignedRestart
from swarm.errors import CharterError, UsageError
from swarm.identity.peer_id import PeerId

if TYPE_CHECKING:
    from swarm.chain.run import Run


def sign(
    invite: InviteArgument,
    identity: KeyOption,
    file: Annotated[Path | None, typer.Argument(help="A proposal's file; the run's open proposal if left out.")] = None,
    name: Annotated[
        str, typer.Option("--proposal", metavar="ID", help="Sign the open proposal with this id, as screens show it.")
    ] = "",
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Add your signature to a proposal. The last signature that it needs puts it in force.

    It first shows what the proposal does, and asks. A script gives --proposal or a file.
    """
    if file and name:
        raise UsageError("give either a file or --proposal")
    if file is None:
        documents, shown = visit_run(invite, identity, _check_signer, partial(find_open_proposal, name))
    else:
        documents = _read_proposal_file(file)
        shown = (
            visit_run(invite, identity, _check_signer, partial(_read, documents)) if should_ask(yes=yes) else Outcome()
        )
    if should_ask(yes=yes) or not (file or name):
        for line in shown.lines:
            print_message(line)
        if not should_ask(yes=yes):
            raise UsageError(f"nothing is signed yet: to sign the above, add --proposal {shown.fields['proposal']}")
        typer.confirm("sign this?", abort=True, err=True)
    is_restart = isinstance(documents[0], SignedRestart)
    check, work = (check_founder, sign_restart) if is_restart else (check_member, sign_documents)
    visit_run(invite, identity, check, partial(work, documents, file)).show(as_json=as_json)


def _check_signer(run: "Run", key: PeerId) -> None:
    (check_founder if key in run.charter.founders.keys else check_member)(run, key)


def _read_proposal_file(file: Path) -> list[proposal.Document]:
    data = read_document(file, proposal.MAX_PROPOSAL_BYTES, CharterError)
    try:
        documents = proposal.decode(data)
    except CharterError as error:
        raise CharterError(f"{file}: {error}. Ask for the file as `tapestry run` wrote it, as an attachment") from None
    if len(documents) > 1 and any(isinstance(document, SignedRestart) for document in documents):
        raise CharterError(f"{file} has a restart beside other documents: a restart needs a file of its own")
    return documents


async def find_open_proposal(name: str, at: Visit) -> tuple[list[proposal.Document], Outcome]:
    """The named proposal, or else the only one that waits for this key. Raises UsageError, with a list of all."""
    from swarm.governance import wording
    from swarm.observer.steering import Steering

    steering = Steering(at.entrance, at.say)  # a rollback may follow the end of a run
    await steering.look()
    rules, key = steering.rules, at.key.peer_id
    board = await fetch_board(at, rules, steering.next_term)
    listed = board.proposals(steering.end.round)
    found = [each for each in listed if not name or name.lower() in (each.id, each.id[: wording.SHORT_ID])]
    found = [each for each in found if key in proposal.eligible_signers(each.documents[0], rules)]
    found = [each for each in found if key not in each.signers] or found  # signing again delivers a complete one
    if len(found) != 1:
        none = f"no open proposal{name and ' with that id'} waits for this key: it may be in force, outdated or expired"
        error = UsageError("several proposals are open: choose one above with --proposal ID" if found else none)
        for line in (*wording.open_invitations(board), *(wording.open_proposal(each, rules) for each in listed)):
            error.add_note(line)
        raise error
    shown = describe_documents(found[0].documents, rules)
    if any(line.startswith("new member") for line in shown.lines):
        shown.add("the new member's screen shows its key fingerprint: compare it, by a channel that you trust")
    shown.add(proposal=found[0].id[: wording.SHORT_ID])
    return list(found[0].documents), shown


async def _read(documents: list[proposal.Document], at: Visit) -> Outcome:
    return describe_documents(documents, at.entrance.run.rules)


async def sign_documents(documents: list[proposal.Document], file: Path | None, at: Visit) -> Outcome:
    steering = await open_steering(at)
    for document in documents:
        if isinstance(document, SignedAmendment):
            steering.check(document)
    outcome = describe_documents(documents, steering.rules)
    await enact(at, steering, documents, outcome, file)
    return outcome


async def sign_restart(documents: list[proposal.Document], file: Path | None, at: Visit) -> Outcome:
    from swarm.observer.recovery import Recovery

    entrance = at.entrance
    outcome = describe_documents(documents, entrance.run.rules)
    signed = await sign_or_propose(at, documents, entrance.run.rules, file)
    if isinstance(signed, Outcome):
        outcome.add(*signed.lines, **signed.fields)
    elif any(isinstance(document, SignedRestart) and document.restart.undoes for document in documents):
        done = await deliver_rollback(await open_rollback(at), *signed)
        outcome.add(*done.lines, in_force=True, **done.fields)
    else:
        following = await Recovery(entrance, at.say).deliver(*signed)
        outcome.add(f"peers that have taken the restart: {len(following)}; they pass it on", in_force=True)
    return outcome
