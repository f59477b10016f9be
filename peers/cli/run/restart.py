"""The commands that *restart* a run: the founders sign a document that names a past record and new voters.

Each restart begins a new *term*, a sequence number by which peers prefer its chain to those of earlier terms.

`tapestry run recover` gives new voters to a run that has lost its quorum. `tapestry run rollback` takes a run back to a
past state, or lists those that can be restored.
"""

from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli.charter.restart import restart_fields
from peers.cli.output import JsonFlag
from peers.cli.run.access import InviteArgument, KeyOption, find_access
from peers.cli.run.set_ import with_rate
from peers.cli.run.visit import AwaitsSignatures, Outcome, Visit, check_founder, sign_or_propose, visit_run
from peers.terminal.figures import format_count, format_duration
from swarm.charter import proposal
from swarm.charter import restart as restarts
from swarm.charter.restart import MAX_RESTART_ROUND, SignedRestart
from swarm.charter.withdrawal import describe_data
from swarm.errors import TapestryError, UsageError
from swarm.governance.finish_wording import describe_new_end

if TYPE_CHECKING:
    from swarm.observer.rollback import Rollback


_ROLLBACK_ATTEMPTS = 3


def recover(
    invite: InviteArgument = None,
    identity: KeyOption = None,
    anyway: Annotated[
        bool, typer.Option("--anyway", description="Also replace voters that answer, and commit nothing.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Resume the run after most voters are lost, from the newest round that a reachable peer holds.

    Later rounds are lost, also if their voters return. While the voters have a quorum, nothing is changed.
    """
    invite, identity = find_access(invite, identity, check_founder)
    visit_run(invite, identity, check_founder, partial(_recover, anyway=anyway)).show(as_json=as_json)


async def _recover(visit: Visit, *, anyway: bool) -> Outcome:
    from swarm.observer.recovery import Recovery

    recovery = Recovery(visit.entrance, visit.report)
    plan = await recovery.plan(anyway=anyway)
    restart = plan.restart
    signed = await sign_or_propose(visit, [SignedRestart(restart=restart)], visit.entrance.run.rules)
    if isinstance(signed, AwaitsSignatures):
        return signed

    followers = await recovery.deliver(*signed)
    fields = restart_fields(restart) | {
        "voters": list(restart.peers),
        "following": followers,
        "lost_voters": list(plan.lost_voters),
        "lost_rounds": plan.lost_rounds,
    }
    lines = [
        f"the run resumes after round {restart.round}, in term {restart.term}",
        f"voting on the next record: {', '.join(restart.peers)}",
        f"peers that have taken the restart: {len(followers)}; they pass it on",
        f"lost voters: {', '.join(plan.lost_voters) or 'none'}",
        f"lost rounds: {plan.lost_rounds} known, and any more that those voters committed after round {restart.round}",
    ]
    return Outcome(fields, lines)


def rollback(
    invite: InviteArgument = None,
    identity: KeyOption = None,
    round_number: Annotated[
        int | None,
        typer.Option(
            "--round", metavar="N", ge=0, le=MAX_RESTART_ROUND, description="Go back to the state after round N."
        ),
    ] = None,
    before: Annotated[
        int | None,
        typer.Option(
            metavar="N", ge=1, le=MAX_RESTART_ROUND, description="Go back to the newest state before round N."
        ),
    ] = None,
    keep_rate: Annotated[
        bool, typer.Option("--keep-rate", description="Keep a learning rate that was raised after that round.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Take the model back to an earlier round. Without --round and --before, list what can be restored.

    All later rounds are given up for good, and so is a learning rate that was raised in them. Bans and other
    amendments stay in force, so ban the cause of a damage first.
    """
    if round_number is not None and before is not None:
        raise UsageError("give --round or --before, not both")
    if before is not None:
        work = partial(_go_back, before - 1, or_earlier=True, keep_rate=keep_rate)
    elif round_number is not None:
        work = partial(_go_back, round_number, or_earlier=False, keep_rate=keep_rate)
    else:
        work = _list_restorable
    invite, identity = find_access(invite, identity, check_founder)
    visit_run(invite, identity, check_founder, work).show(as_json=as_json)


async def open_rollback(visit: Visit) -> "Rollback":
    """Fetch what a rollback needs to know about the run."""
    from swarm.observer.rollback import Rollback

    client = Rollback(visit.entrance, visit.report)
    await client.refresh()
    return client


async def _list_restorable(visit: Visit) -> Outcome:
    client = await open_rollback(visit)
    head = client.head
    states = await client.states()
    figures_by_round = client.figures([state.round for state in states])
    rows = [asdict(state) | asdict(figures_by_round[state.round]) for state in states]
    fields: dict[str, object] = {"run_id": visit.entrance.run.id, "head": head, "restorable": rows}
    if not states:
        return Outcome(fields, [f"the run stands at round {head}, and no peer that answers can restore an earlier one"])

    lines = [f"{'round':>9} {'age':>9} {'tokens':>19}  held-out loss"]
    for state in states:
        figures = figures_by_round[state.round]
        loss = "-" if figures.held_out is None else f"{figures.held_out:.3f}"
        if figures.held_out_round not in (None, state.round):
            loss += f" (of round {figures.held_out_round})"
        age = "-" if state.age_s is None else format_duration(state.age_s)
        lines.append(f"{state.round:>9} {age:>9} {figures.tokens:>19,}  {loss}")
    lines.append(f"the run stands at round {head}. To go back to one of these, add --round N")
    lines.append("--before N instead takes the newest one before round N")
    return Outcome(fields, lines)


async def _go_back(wanted_round: int, visit: Visit, *, or_earlier: bool, keep_rate: bool = False) -> Outcome:
    """Sign a rollback to the wanted round, and deliver it if no other founder has to sign."""
    from swarm.observer.rollback import GoneError

    client = await open_rollback(visit)
    outcome = Outcome()
    # Rounds continue meanwhile and peers thin out their checkpoints, so the planned state may be gone on delivery.
    for attempts_left in reversed(range(_ROLLBACK_ATTEMPTS)):
        restart = await client.plan(wanted_round, or_earlier=or_earlier)
        if not keep_rate:
            restart = await _undo_raised_rate(visit, client, restart, outcome)

        signed = await sign_or_propose(visit, [SignedRestart(restart=restart)], visit.entrance.run.rules)
        if isinstance(signed, AwaitsSignatures):
            first, *rest = signed.lines
            outcome.add(f"rollback to round {restart.round}: {first}", *rest, round=restart.round, **signed.fields)
            return outcome

        try:
            delivered = await deliver_rollback(client, *signed)
        except TapestryError as error:
            if attempts_left and isinstance(error, GoneError):
                continue
            for line in outcome.lines:
                error.add_note(f"in spite of this error, {line}")
            raise
        return Outcome(delivered.fields | outcome.fields, outcome.lines + delivered.lines)
    raise AssertionError("the last try returns or raises")


async def _undo_raised_rate(
    visit: Visit, client: "Rollback", restart: restarts.Restart, outcome: Outcome
) -> restarts.Restart:
    """Lower a learning rate that was raised after the restart's round, so that the run does not repeat the damage.

    Return the restart, which then names the amendment that lowers the rate.
    """
    earlier_rate = client.peak_lr_in(restart.round)
    if earlier_rate >= client.peak_lr:
        return restart
    epoch = await _lower_rate(visit, earlier_rate, outcome)
    await client.refresh()
    if epoch is None:
        return restart
    return replace(restart, epoch=max(restart.epoch, epoch))


async def _lower_rate(visit: Visit, rate: float, outcome: Outcome) -> int | None:
    """Deliver or propose an amendment with this learning rate, and return its number (epoch).

    Return None if this key is no member's, an earlier amendment is still waiting, or the rate is low enough already.
    """
    from swarm.observer.steering import Steering

    steering = Steering(visit.entrance, visit.report)
    await steering.refresh()
    rules = steering.rules
    current_rate = rules.charter.training.inner_lr
    if visit.key.peer_id not in rules.member_keys or steering.awaits_amendment or current_rate <= rate:
        return None

    change = f"the learning rate goes back from {current_rate:g} to {rate:g}"
    amendment = proposal.next_epoch(rules, with_rate(rules.charter, rate), change)
    signed = await sign_or_propose(visit, [amendment], rules)
    if isinstance(signed, AwaitsSignatures):
        advice = f"{change} if other members sign that, best before the rollback: {signed.command}"
        outcome.add(advice, rate_next=signed.fields["next"])
    else:
        await steering.deliver(signed)
        outcome.add(change)
    return amendment.amendment.epoch


async def deliver_rollback(client: "Rollback", document: bytes) -> Outcome:
    """Deliver a fully signed rollback, wait for the first round after it, and report what was given up."""
    restart = restarts.decode(document).restart
    old_head = client.head
    open_withdrawals = client.open_withdrawals()
    committed = await client.deliver(document)

    figures = client.figures([restart.round, old_head])
    lost_rounds = old_head - restart.round
    lost_tokens = figures[old_head].tokens - figures[restart.round].tokens
    lost = f"{format_count(lost_rounds, 'round')} with {format_count(lost_tokens, 'token')}"
    if lost_rounds > restart.undoes:
        lost += f" ({restart.undoes:,} when it was proposed, and {lost_rounds - restart.undoes:,} since)"
    lines = [
        f"the run went back to round {restart.round}, and has committed round {committed} on top of it",
        f"given up: {lost}, and any after round {old_head}",
        "peers that are away follow when they return; bans and other amendments stay in force",
    ]
    if client.is_finishing and restart.finish_from:
        lines.append(describe_new_end(restart, client.rules))
        lines.append("every member whose peer has exited, or runs without a trainer, now types its usual `join` line")
    elif client.is_finishing:
        lines.append(
            "the finish stays too: the run goes to its end again, unless you type `tapestry run finish --cancel`"
        )
    for withdrawal, first_round in open_withdrawals.items():
        data = f"{describe_data(withdrawal)} that {withdrawal.member} has withdrawn"
        if first_round > restart.round:
            lines.append(f"the run now trains without {data}. Earlier exports and builds still have it")
        else:
            command = f"tapestry run rollback --before {first_round}"
            lines.append(f"the model has still seen {data}: `{command}` undoes that too")
    lines += _rate_warnings(client, restart.round)
    lost_witnesses = sorted(client.witnesses.difference(restart.witnesses, restart.peers))
    if lost_witnesses:
        lines.append(f"witnesses that did not answer, and vote no more: {', '.join(lost_witnesses)}")

    fields = restart_fields(restart) | {
        "voters": list(restart.peers),
        "lost_witnesses": lost_witnesses,
        "committed": committed,
        "lost_rounds": lost_rounds,
        "lost_tokens": lost_tokens,
        "inner_lr": client.peak_lr,
    }
    return Outcome(fields, lines)


def _rate_warnings(client: "Rollback", round_number: int) -> list[str]:
    """Return a warning if the learning rate is higher than it was in the restored round, or at the run's start."""
    remedy = "`tapestry run set --inner-lr X` lowers it"
    rate = client.peak_lr
    rate_then = client.peak_lr_in(round_number)
    if rate > rate_then:
        return [f"warning: the raised learning rate of {rate:g} stays, and that round had {rate_then:g}: {remedy}"]

    first_rate = client.peak_lr_in(0)
    if rate > first_rate:  # A raise may have come shortly before its damage showed.
        return [f"the learning rate had risen from {first_rate:g} to {rate:g} before that round: {remedy}"]
    return []
