"""Takes the amendments and revocations of a command from their first signature to the record that carries them."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from peers.cli.run.visit import Outcome, Visit, sign_or_propose
from swarm.charter import proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.restart import SignedRestart
from swarm.errors import CharterError, StateError

if TYPE_CHECKING:
    from swarm.observer.steering import Steering


async def open_steering(at: Visit) -> "Steering":
    """The run's newest record and rules. Raises StateError if the run has finished."""
    from swarm.observer.steering import Steering

    steering = Steering(at.entrance, at.say)
    await steering.look()
    if 0 < steering.end.rules.last_round <= steering.end.round:
        raise StateError(
            f"the run has finished with round {steering.end.round}: `tapestry export` takes its model, and "
            "`tapestry found --adopt` trains that further"
        )
    return steering


def describe_documents(documents: Sequence[proposal.Document], rules: Rules) -> Outcome:
    from swarm.governance.wording import changes_of, effects

    outcome = Outcome({"run_id": rules.run_id})
    for document in documents:
        proposal.check(document, rules)  # a file may have values that cannot even be shown
        outcome.add(*effects(document, rules))
        if document.signatures and not proposal.count_signatures(document, rules)[0]:
            outcome.add("warning: none of its signatures is valid, so it may have been changed since it was signed")
        if isinstance(document, SignedAmendment):
            listed = {change.key: {"old": change.old, "new": change.new} for change in changes_of(document, rules)}
            outcome.add(epoch=document.amendment.epoch, changes=listed)
    return outcome


async def enact(
    at: Visit, steering: "Steering", documents: Sequence[proposal.Document], outcome: Outcome, file: Path | None = None
) -> None:
    """Signs the documents. If that completes them, waits until a record carries them. Adds the result to `outcome`.

    Raises:
        CharterError: the key may not sign, or another amendment has won.
        NetworkError: no record comes in time.
    """
    from swarm.observer.steering import NoQuorum

    signed = await sign_or_propose(at, documents, steering.rules, file)
    if isinstance(signed, Outcome):
        outcome.add(*signed.lines, **signed.fields)
        return
    await steering.deliver(signed)
    end = await steering.carried()
    if isinstance(end, NoQuorum):
        if not await _restart(at, steering, len(end.shut_out), outcome):
            return
        end = await steering.carried()
    if isinstance(end, NoQuorum):
        raise StateError("the voters have no quorum even after a restart: try `tapestry run recover --anyway`")
    first = end.rules.since
    outcome.add(
        f"the record of round {first} carries it: it counts from that round on", in_force=True, from_round=first
    )
    if last := end.rules.last_round:
        outcome.add(f"the run finishes with round {max(first, last)}", last_round=max(first, last))


async def _restart(at: Visit, steering: "Steering", voters: int, outcome: Outcome) -> bool:
    """Replaces the voters that are shut out. False if other founders must sign first."""
    cause = f"peers hold the document, and it shuts out {voters} of the voters, which leaves no quorum"
    if at.key.peer_id not in steering.rules.charter.founders.keys:
        raise CharterError(f"{cause}: a founder must type `tapestry run recover {at.invite} --identity KEY --anyway`")
    recovery, plan = await steering.plan_restart()
    signed = await sign_or_propose(at, [SignedRestart(restart=plan.restart)], steering.rules)
    if isinstance(signed, Outcome):
        outcome.add(f"{cause}. The restart that names other voters is", *signed.lines, **signed.fields)
        return False
    await recovery.deliver(*signed)
    restart = plan.restart
    outcome.add(
        f"that left no quorum, so the run is restarted after round {restart.round}; rounds lost: {plan.lost_rounds}",
        restart={"term": restart.term, "round": restart.round, "voters": restart.peers},
    )
    return True
