"""`tapestry run expel`: the members remove one of their number."""

from functools import partial
from typing import Annotated

import typer

from peers.cli.output import JsonFlag
from peers.cli.run.access import InviteArgument, KeyOption, find_access, split_last_argument
from peers.cli.run.enacting import describe_documents, enact, fetch_steering
from peers.cli.run.visit import Outcome, Visit, check_member, fetch_board, visit_run
from swarm.charter.amendment import check_reason
from swarm.charter.proposal import expelled_by
from swarm.charter.revocation import LEAVES, NO_REASON, Revocation, SignedRevocation
from swarm.errors import UsageError
from swarm.governance.expulsion import find_member


def expel(
    invite: InviteArgument = None,
    name: Annotated[str | None, typer.Argument(metavar="NAME", description="The member's name.")] = None,
    identity: KeyOption = None,
    reason: Annotated[str, typer.Option(description="Why, in a sentence that all members see.")] = NO_REASON,
    as_json: JsonFlag = False,
) -> None:
    """Propose to expel a member with all its peers. The others agree with `tapestry run sign`.

    An expulsion does not undo the member's updates: `tapestry run rollback` does.
    """
    invite, name = split_last_argument(invite, name, "NAME")
    check_reason(reason)
    if reason == LEAVES:  # Peers would take the document for a departure, which a key change undoes.
        raise UsageError("that --reason is reserved for `tapestry run leave`: put it in other words")
    invite, identity = find_access(invite, identity, check_member)
    visit_run(invite, identity, check_member, partial(expel_member, name, reason)).show(as_json=as_json)


async def expel_member(typed: str, reason: str, visit: Visit) -> Outcome:
    """Sign the expulsion of the member with this name, and put it in force if no other signature is missing.

    Raises:
        UsageError: No member has the name, or it is the signer's own.
    """
    from swarm.governance.wording import SHORT_ID

    steering = await fetch_steering(visit)
    rules = steering.rules
    member = find_member(rules, typed)
    history = rules.revoked.history_of(member)
    if history.key == visit.key.peer_id:
        raise UsageError(f"this is the key of {member.name} itself: to leave the run, type `tapestry run leave`")

    outcome = Outcome({"run_id": rules.run_id, "member": member.name})
    if steering.end.rules.revoked.has_expelled(history):
        outcome.add(f"{member.name} is expelled already", in_force=True)
        return outcome
    if rules.revoked.has_expelled(history):
        text = f"the expulsion of {member.name} has all its signatures, so the nodes that have it refuse its peers"
        if not await steering.finished_round():
            text += ". It counts once a record carries it. If none comes, `tapestry run recover` replaces the voters"
        outcome.add(text, in_force=False, missing_signatures=0)
        return outcome

    # Signatures add up only on one and the same document, so a member that gives no reason joins an open proposal.
    board = await fetch_board(visit, rules)
    proposed = [entry for entry in board.proposals() if len(entry.documents) == 1]
    earlier = [entry for entry in proposed if expelled_by(entry.documents[0], rules) == member]
    document = SignedRevocation(revocation=Revocation(run_id=rules.run_id, key=member.key, reason=reason))
    if earlier and reason == NO_REASON:
        (document,) = max(earlier, key=lambda entry: len(entry.signers)).documents

    outcome.add(*describe_documents([document], rules).lines)
    await enact(visit, steering, [document], outcome)
    if outcome.fields.get("missing_signatures"):
        for rival in earlier:
            if rival.documents != (document,):
                outcome.add(
                    f"proposal {rival.id[:SHORT_ID]} also expels {member.name}, for another reason. Their signatures "
                    "do not add up, so agree on one of them"
                )
    return outcome
