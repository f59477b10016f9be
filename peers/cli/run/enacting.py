"""Signs a command's amendments and revocations, delivers them to the run, and waits until they are in force.

These *documents* take effect once a round's commit record carries them. If they need more signatures than this
command's, they are posted as a proposal instead, and the last signer's command delivers them.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from peers.cli.output import print_message
from peers.cli.run.visit import AwaitsSignatures, Outcome, Visit, sign_or_propose
from swarm.charter import proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.faults import describe_faults, fault_tolerance, max_faults
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.restart import SignedRestart
from swarm.charter.rules import SECURE_MEMBERS
from swarm.compat.charters import check_needs_change, with_raised_needs
from swarm.errors import CharterError, StateError
from swarm.governance.expulsion import describe_consequences
from swarm.text.names import format_names

if TYPE_CHECKING:
    from swarm.observer.steering import Steering


async def fetch_steering(visit: Visit) -> "Steering":
    """Fetch the run's newest record and rules, even if it has finished, since its nodes may still serve the model."""
    from swarm.observer.steering import Steering

    steering = Steering(visit.entrance, visit.report)
    await steering.refresh()
    return steering


async def open_steering(visit: Visit) -> "Steering":
    """Like `fetch_steering`, but raise a `StateError` if the run has finished."""
    steering = await fetch_steering(visit)
    last_round = await steering.finished_round()
    if last_round:
        raise StateError(
            f"the run has finished with round {last_round}: `tapestry export` takes its model, and "
            "`tapestry found --adopt` trains that further"
        )
    return steering


def describe_documents(documents: Sequence[proposal.Document], rules: Rules) -> Outcome:
    """Return an outcome that says what the documents would change."""
    from swarm.governance.wording import changes_of, effects

    outcome = Outcome({"run_id": rules.run_id})
    for document in documents:
        proposal.check(document, rules)  # a file may have values that cannot even be shown
        outcome.add(*effects(document, rules))
        expelled = proposal.expelled_by(document, rules)
        if expelled is not None:
            outcome.add(*describe_consequences(expelled, rules))
        if document.signatures:
            valid_signatures, _ = proposal.count_signatures(document, rules)
            if not valid_signatures:
                outcome.add("warning: none of its signatures is valid, so it may have been changed since it was signed")
        if isinstance(document, SignedAmendment):
            changes = {change.key: {"old": change.old, "new": change.new} for change in changes_of(document, rules)}
            outcome.add(epoch=document.amendment.epoch, changes=changes)
            outcome.add(*_describe_new_faults(document.amendment.charter, rules))
            stop = describe_training_stop(document.amendment.charter, rules)
            if stop:
                outcome.add(f"warning: {stop}")
    return outcome


def describe_training_stop(amended: Charter, rules: Rules) -> str:
    """Explain why a second region would stop a run that can train now, and what works instead. Otherwise return "".

    A charter does not say where its members are, so this takes new members to be in the new region.
    """
    from swarm.chain.run import Run
    from swarm.chain.token_weights import min_training_members

    charter = rules.charter
    if len(charter.regions) > 1:
        return ""  # The rule for borders applies already.
    members = len(rules.active_members) + (1 if charter.admits_volunteers else 0)
    has_too_few_to_mask = isinstance(charter.aggregation, SecureSum) and members < SECURE_MEMBERS
    if has_too_few_to_mask or members < min_training_members(charter):
        return ""

    newcomers = {member.key for member in amended.members} - {member.key for member in charter.members}
    needed = Run(amended).min_members
    if max(members, len(newcomers)) >= needed:
        return ""
    return (
        f"a second region would stop all training, because updates then count only from regions with {needed} members, "
        f"and none would have that many. First invite {needed - members} more in {' or '.join(charter.jurisdictions)}, "
        "or export the model and adopt it in a new run, with all countries in one `tapestry found --region`"
    )


def _describe_new_faults(amended: Charter, rules: Rules) -> list[str]:
    """Return what an amendment changes about the faults that the run tolerates, or could now tolerate."""
    description = describe_faults(amended, rules.revoked)
    if description == describe_faults(rules.charter, rules.revoked):
        return []
    lines = [f"afterwards, {description}"]
    if amended.quorum.faults and amended.volunteers_may_vote and not rules.charter.volunteers_may_vote:
        lines.append("with `tapestry run set --public` instead, volunteers train but have no vote")

    votes_before = fault_tolerance(rules.charter, rules.revoked).votes
    votes = fault_tolerance(amended, rules.revoked).votes
    has_become_possible = max_faults(votes) > 0 and max_faults(votes_before) == 0
    if has_become_possible and not amended.quorum.faults and _could_adopt_faults(amended):
        lines.append(
            f"{votes} votes are enough to tolerate a dishonest member: once this is in force, propose that with "
            "`tapestry run set --faults 1`"
        )
    return lines


def _could_adopt_faults(charter: Charter) -> bool:
    """Return whether the run could require the release that `quorum.faults` needs, and counts its votes by member."""
    tolerant = with_raised_needs(replace(charter, quorum=replace(charter.quorum, faults=1)))
    try:
        check_needs_change(charter, tolerant)
    except CharterError:
        return False
    return charter.quorum.kind == "majority"


async def enact(
    visit: Visit,
    steering: "Steering",
    documents: Sequence[proposal.Document],
    outcome: Outcome,
    file: Path | None = None,
) -> None:
    """Sign the documents, and if that completes them, wait until a record carries them. Add the result to `outcome`.

    Raises:
        CharterError: The key may not sign, or another amendment has won.
        NetworkError: No record comes in time.
    """
    from swarm.observer.steering import NoQuorum

    for document in documents:
        if isinstance(document, SignedAmendment):
            _warn_of_older_peers(steering, document.amendment.charter.needs, outcome)

    signed = await sign_or_propose(visit, documents, steering.rules, file)
    if isinstance(signed, AwaitsSignatures):
        outcome.add(*signed.lines, **signed.fields)
        return

    await steering.deliver(signed)
    has_finished = bool(await steering.finished_round())
    if has_finished and not steering.can_record_after_finish():
        outcome.add(
            "the run has finished, and too few of its voters are online to record this. The nodes that are online "
            "follow it from now on, and the next record carries it",
            in_force=False,
            missing_signatures=0,
        )
        return

    position = await steering.wait_until_committed()
    if isinstance(position, NoQuorum):
        # The documents shut out so many voters that the rest cannot commit the record which would carry them.
        if not await _restart_with_other_voters(visit, steering, len(position.excluded), outcome):
            return
        position = await steering.wait_until_committed()
    if isinstance(position, NoQuorum):
        raise StateError("the voters have no quorum even after a restart: try `tapestry run recover --anyway`")

    first_round = position.rules.since
    text = f"the record of round {first_round} carries it: it counts from that round on"
    outcome.add_detail(text, in_force=True, from_round=first_round)
    for document in documents:
        expelled = proposal.expelled_by(document, position.rules)
        if expelled is not None:
            outcome.add(f"{expelled.name} is expelled")
    if position.rules.last_round and not has_finished:
        last_round = max(first_round, position.rules.last_round)
        outcome.add(f"the run finishes with round {last_round}", last_round=last_round)


def _warn_of_older_peers(steering: "Steering", needs: str, outcome: Outcome) -> None:
    """Name the nodes that an amendment would exclude by raising the charter's `needs`."""
    if needs == steering.rules.charter.needs:
        return
    older_peers = steering.peers_older_than(needs)
    outcome.add(older_peers=older_peers)
    if older_peers:
        # This cannot wait for the outcome, because the command may wait in vain for the votes of these very nodes.
        names = format_names(f"…{peer[-8:]}" for peer in older_peers)
        print_message(f"warning: these nodes run a release before {needs}, and must be upgraded for this: {names}")


async def _restart_with_other_voters(visit: Visit, steering: "Steering", shut_out: int, outcome: Outcome) -> bool:
    """Appoint new voters by a restart, because the documents exclude `shut_out` of the old ones.

    Return False if other founders must sign the restart first.
    """
    cause = f"peers hold the document, and it shuts out {shut_out} of the voters, which leaves no quorum"
    if visit.key.peer_id not in steering.rules.founder_keys:
        raise CharterError(
            f"{cause}: a founder must type `tapestry run recover {visit.invite} --identity KEY --anyway`"
        )

    recovery, plan = await steering.plan_restart()
    restart = plan.restart
    signed = await sign_or_propose(visit, [SignedRestart(restart=restart)], steering.rules)
    if isinstance(signed, AwaitsSignatures):
        outcome.add(f"{cause}. The restart that names other voters is", *signed.lines, **signed.fields)
        return False

    await recovery.deliver(*signed)
    outcome.add(
        f"that left no quorum, so the run is restarted after round {restart.round}; rounds lost: {plan.lost_rounds}",
        restart={"term": restart.term, "round": restart.round, "voters": restart.peers},
    )
    return True
