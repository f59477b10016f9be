"""`tapestry run sign`: the next member or founder signs a proposal. The last signature delivers it."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.output import JsonFlag, print_message
from peers.cli.run.access import InviteArgument, KeyOption, find_access, split_invite
from peers.cli.run.enacting import describe_documents, enact, fetch_steering, open_steering
from peers.cli.run.restart import deliver_rollback, open_rollback
from peers.cli.run.visit import (
    AwaitsSignatures,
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
    invite: InviteArgument = None,
    identity: KeyOption = None,
    file: Annotated[
        Path | None, typer.Argument(description="A proposal's file; the run's open proposal if left out.")
    ] = None,
    name: Annotated[
        str,
        typer.Option(
            "--proposal", metavar="ID", description="Sign the open proposal with this id, as screens show it."
        ),
    ] = "",
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Add your signature to a proposal. The last signature that it needs puts it in force.

    It first shows what the proposal does, and asks. A script gives --proposal or a file.
    """
    if invite is not None and file is None and _is_proposal_file(invite):
        invite, file = None, Path(invite)
    if file and name:
        raise UsageError("give either a file or --proposal")
    can_ask = should_ask(yes=yes)
    documents = [] if file is None else _read_proposal_file(file)
    invite, identity = find_access(invite, identity, _check_signer)
    preview = Outcome()
    if file is None:
        documents, preview = visit_run(invite, identity, _check_signer, partial(find_open_proposal, name))
    elif can_ask:
        preview = visit_run(invite, identity, _check_signer, partial(_describe, documents))

    # Without a question, the user must have named the proposal, or else a script would sign whatever is open.
    if can_ask or not (file or name):
        for line in preview.lines:
            print_message(line)
        if not can_ask:
            raise UsageError(f"nothing is signed yet: to sign the above, add --proposal {preview.fields['proposal']}")
        typer.confirm("sign this?", abort=True, err=True)

    if isinstance(documents[0], SignedRestart):
        outcome = visit_run(invite, identity, check_founder, partial(sign_restart, documents, file))
    else:
        outcome = visit_run(invite, identity, check_member, partial(sign_documents, documents, file))
    if can_ask:  # The user has just read what the proposal does.
        outcome.lines = [line for line in outcome.lines if line not in preview.lines]
    outcome.show(as_json=as_json)


def _is_proposal_file(argument: str) -> bool:
    """Return whether the command's only argument is meant as a file, and not as the invite."""
    invite, _ = split_invite(argument)
    return invite is None and (argument.endswith((".json", ".jsonl")) or Path(argument).exists())


def _check_signer(run: "Run", key: PeerId) -> None:
    if key in run.rules.founder_keys:
        check_founder(run, key)
    else:
        check_member(run, key)


def _read_proposal_file(file: Path) -> list[proposal.Document]:
    data = read_document(file, proposal.MAX_PROPOSAL_BYTES, CharterError)
    try:
        documents = proposal.decode(data)
    except CharterError as error:
        raise CharterError(f"{file}: {error}. Ask for the file as `tapestry run` wrote it, as an attachment") from None
    if len(documents) > 1 and any(isinstance(document, SignedRestart) for document in documents):
        raise CharterError(f"{file} has a restart beside other documents: a restart needs a file of its own")
    return documents


async def find_open_proposal(typed_id: str, visit: Visit) -> tuple[list[proposal.Document], Outcome]:
    """Return the documents of the proposal with this id, or of the only one that waits for this key, and a preview.

    Raises:
        UsageError: No proposal or several fit. The error's notes list all open ones.
    """
    from swarm.governance import wording

    steering = await fetch_steering(visit)
    rules = steering.rules
    key = visit.key.peer_id
    board = await fetch_board(visit, rules, steering.next_term)
    all_open = board.proposals(steering.end.round)

    named = all_open
    if typed_id:
        named = [entry for entry in all_open if typed_id.lower() in (entry.id, entry.id[: wording.SHORT_ID])]
    candidates = [entry for entry in named if key in proposal.eligible_signers(entry.documents[0], rules)]
    # A proposal that this key has signed counts only if there is no other. Signing again delivers a complete one.
    unsigned = [entry for entry in candidates if key not in entry.signers]
    if unsigned:
        candidates = unsigned

    if len(candidates) != 1:
        if candidates:
            error = UsageError("several proposals are open: choose one above with --proposal ID")
        elif any(isinstance(entry.documents[0], SignedRestart) for entry in named):
            error = UsageError("only the founding members sign a rollback or a recovery, so you need to do nothing")
        else:
            which = " with that id" if typed_id else ""
            error = UsageError(f"no open proposal{which} waits for this key: it may be in force, outdated or expired")
        for line in wording.describe_invitations(board):
            error.add_note(line)
        for entry in all_open:
            error.add_note(wording.describe_proposal(entry, rules))
        raise error

    (chosen,) = candidates
    preview = describe_documents(chosen.documents, rules)
    if any(line.startswith("new member") for line in preview.lines):
        preview.add("the new member's screen shows its key fingerprint: compare it, by a channel that you trust")
    preview.add(f"so far {wording.describe_signatures(chosen, rules)}", proposal=chosen.id[: wording.SHORT_ID])
    return list(chosen.documents), preview


async def _describe(documents: list[proposal.Document], visit: Visit) -> Outcome:
    return describe_documents(documents, visit.entrance.run.rules)


async def sign_documents(documents: list[proposal.Document], file: Path | None, visit: Visit) -> Outcome:
    """Sign amendments and revocations, and put them in force if this signature is the last that they need."""
    amendments = [document for document in documents if isinstance(document, SignedAmendment)]
    steering = await open_steering(visit) if amendments else await fetch_steering(visit)
    for amendment in amendments:
        steering.check(amendment)
    outcome = describe_documents(documents, steering.rules)
    recorded = steering.end.rules
    if all(proposal.is_revoked_already(document, recorded) for document in documents):
        # The run has dropped the proposal with its signatures, so a late signer would begin to collect them again.
        outcome.add("this is in force already, so there is nothing to sign", in_force=True, from_round=recorded.since)
        return outcome
    await enact(visit, steering, documents, outcome, file)
    return outcome


async def sign_restart(documents: list[proposal.Document], file: Path | None, visit: Visit) -> Outcome:
    """Sign a recovery or a rollback, and deliver it if this signature is the last that it needs."""
    from swarm.observer.recovery import Recovery

    rules = visit.entrance.run.rules
    outcome = describe_documents(documents, rules)
    signed = await sign_or_propose(visit, documents, rules, file)
    is_rollback = any(isinstance(document, SignedRestart) and document.restart.undoes for document in documents)
    if isinstance(signed, AwaitsSignatures):
        outcome.add(*signed.lines, **signed.fields)
    elif is_rollback:
        delivered = await deliver_rollback(await open_rollback(visit), *signed)
        outcome.add(*delivered.lines, in_force=True, **delivered.fields)
    else:
        followers = await Recovery(visit.entrance, visit.report).deliver(*signed)
        outcome.add(f"peers that have taken the restart: {len(followers)}; they pass it on", in_force=True)
    return outcome
