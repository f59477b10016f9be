"""`tapestry run withdraw`: a member takes a data set or a file back, and proposes to retrain the model without it.

The command has three steps, and repeating it continues where it has stopped:

1. The member's peers stop using the data, as with `tapestry audit withdraw`. This needs neither consent nor network.
2. The member signs a *statement* of the first round that counted the data, which the next commit record carries.
3. It proposes a rollback to the newest base before that round, which the founders sign with `tapestry run sign`.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli import arguments
from peers.cli.long_work import ProgressReporter
from peers.cli.output import JsonFlag, print_message
from peers.cli.run.access import InviteArgument, KeyOption, find_access, split_last_argument
from peers.cli.run.visit import Outcome, Visit, check_member, should_ask, visit_run
from peers.terminal.figures import format_count, format_size
from peers.tools.cli.withdraw import (
    StatesOption,
    UnaffectedOption,
    describe_report,
    read_arguments,
    summarise_report,
)
from swarm.charter.amendment import check_reason
from swarm.charter.checks import check_name
from swarm.charter.revocation import NO_REASON, Revocation, SignedRevocation
from swarm.charter.rules import SECURE_MEMBERS
from swarm.charter.withdrawal import describe_kind
from swarm.errors import CharterError, StateError, TapestryError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.files.data_folder import format_file_count
from swarm.text.escaping import printable
from swarm.text.names import format_names

if TYPE_CHECKING:
    from peers.tools.lineage.stopping import Stopped
    from peers.tools.lineage.withdrawal import Folders, WithdrawalReport
    from swarm.observer.steering import Steering
    from swarm.sovereignty.withdrawn import WithdrawnData

_IF_UNFINISHED = "the data stays withdrawn on this machine. To tell the run and retrain, type this command again"


@dataclass(frozen=True, kw_only=True)
class Request:
    """A withdrawal that this machine's peers have carried out, and what the member wants the run to know and do."""

    folders: "Folders"
    stopped: "Stopped"
    name: str = ""
    reason: str = NO_REASON
    stopped_peers: frozenset[PeerId] = frozenset()
    """The member's peers on other machines that no longer use the data."""
    retrains: bool = True


def withdraw(
    invite: InviteArgument = None,
    dataset: Annotated[
        str | None,
        typer.Argument(
            metavar="DATASET",
            description="The data set's name in the policy file, or the path of one file or subfolder.",
        ),
    ] = None,
    *,
    identity: KeyOption = None,
    state: StatesOption,
    name: Annotated[
        str, typer.Option(description="What to call the data in the run's records; nothing if left out.")
    ] = "",
    reason: Annotated[str, typer.Option(description="Why, in a sentence for the run's records.")] = Request.reason,
    unaffected: UnaffectedOption = None,
    stopped: Annotated[
        list[str] | None,
        typer.Option(metavar="PEER", description="Id of a peer on another machine where you have withdrawn the data."),
    ] = None,
    retrain: Annotated[bool, typer.Option("--retrain/--no-retrain", description="Propose the rollback.")] = True,
    anyway: Annotated[
        bool, typer.Option("--anyway", description="Accept data that only a lost peer, a script or a job has read.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", description="Do not ask before withdrawing or signing.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Take back a data set or a file: stop training on it at once, and propose to retrain the model without it.

    Your peers stop using the data for good, whatever the others decide. The run learns no name or text of it.
    """
    from peers.tools.cli.ended_run import explain_ended_run
    from peers.tools.lineage.withdrawal import withdraw_locally

    invite, dataset = split_last_argument(invite, dataset, "DATASET")
    check_reason(reason)
    if name:
        check_name("--name", name)
    stopped_peers = frozenset(arguments.parse_peer(text, "--stopped") for text in stopped or ())
    folders = read_arguments(dataset, state, unaffected)
    invite, identity = find_access(invite, identity, check_member, state)
    _check_target(invite, folders, anyway=anyway)
    if should_ask(yes=yes):
        _confirm_target(folders)

    done_here = withdraw_locally(folders)
    request = Request(
        folders=folders, stopped=done_here, name=name, reason=reason, stopped_peers=stopped_peers, retrains=retrain
    )
    print_message(f"{dataset} is withdrawn: no peer of these state folders trains on it any more")
    try:
        returns = _wait_for_peers(request)
        sign = partial(withdraw_in_run, request)
        if should_ask(yes=yes):
            preview = visit_run(invite, identity, check_member, partial(withdraw_in_run, request, signs=False))
            for line in preview.lines:
                print_message(line)
            typer.confirm("sign this, and tell the members?", abort=True, err=True)
            sign = partial(sign_after_preview, request, preview)
        outcome = visit_run(invite, identity, check_member, sign)
    except TapestryError as error:
        explanation = explain_ended_run(folders.run, folders.states, invite)
        if explanation:
            error.add_note(explanation)
        error.add_note(_IF_UNFINISHED)
        raise
    except KeyboardInterrupt, typer.Abort:
        print_message(_IF_UNFINISHED)
        raise
    outcome.lines[:0] = returns
    outcome.show(as_json=as_json)


def _check_target(invite: str, folders: "Folders", *, anyway: bool) -> None:
    """Refuse what is probably a mistake, before anything is changed for good."""
    from peers.tools.lineage.withdrawal import SHARED_TEXT, describe_unknown_name
    from peers.tools.lineage.withdrawn_data import is_shared_text
    from swarm.net.invite import decode

    if decode(invite).run_id != folders.run.id:
        raise UsageError(f"{folders.states[0]} belongs to another run than this invite. Nothing was withdrawn")
    if is_shared_text(folders.data.name, folders.states):
        raise UsageError(f"{folders.data.name!r} {SHARED_TEXT}")
    unknown_name = describe_unknown_name(folders)
    if unknown_name and not anyway:
        raise UsageError(
            f"{unknown_name}. Nothing was withdrawn. If a lost peer, a script or a job had that data, add --anyway"
        )


def _confirm_target(folders: "Folders") -> None:
    """Show what the typed name stands for, and end the command unless the user agrees. A repetition asks nothing."""
    from peers.tools.lineage.stopping import is_withdrawn

    if all(is_withdrawn(folders.data, state) for state in folders.states):
        return
    for line in _describe_target(folders.data):
        print_message(printable(line))
    print_message("your peers will never train on it again, even under another name. This cannot be undone")
    typer.confirm("withdraw it?", abort=True, err=True)


def _describe_target(data: "WithdrawnData") -> list[str]:
    """Name the data with its files and their present size, and the data sets that have any of its text."""
    subject = f"this is the {describe_kind(data.kind)} {data.name!r}"
    paths = [Path(path) for path in data.paths]
    present = [path for path in paths if path.is_file()]
    if paths:
        size = format_size(sum(path.stat().st_size for path in present))
        lines = [f"{subject}: {format_file_count(paths)}, {size}"]
    else:
        lines = [f"{subject}, of whose files these state folders have no list"]
    if len(present) < len(paths):
        lines.append(f"already moved or deleted: {format_count(len(paths) - len(present), 'file')}")

    if not data.sources:
        lines.append("no peer of these state folders has used it")
    elif data.sources != (data.name,):
        lines.append(f"its text is or was in these data sets: {format_names(data.sources)}")
    return lines


def _wait_for_peers(request: Request) -> list[str]:
    """Wait for the restarted peers, which keep the clean base, and say how each of them goes on."""
    from peers.tools.lineage.stopping import wait_for_return

    folders = request.folders
    lines: list[str] = []
    with ProgressReporter() as progress:
        for state in request.stopped.restarted:
            started = wait_for_return(state, folders.data.at, progress.report)
            if started is None:
                lines.append(f"the peer in {state} has stopped, and is not back yet: see its screen")
            elif not started.is_auxiliary:
                lines.append(f"the peer in {state} goes on with its other data")
            else:
                lines.append(f"the peer in {state} goes on without training: its screen says how to resume")
                if folders.run.secure is not None:
                    lines.append(f"secure sums need the updates of {SECURE_MEMBERS} members, and pause with fewer")
    return lines


async def sign_after_preview(request: Request, preview: Outcome, visit: Visit) -> Outcome:
    """Do what `withdraw_in_run` does, and keep only those lines that the user has not read in the preview."""
    from peers.tools.cli.retraining import cost_line

    outcome = await withdraw_in_run(request, visit)
    known_lines = set(preview.lines)
    # The cost grows with every round, which is no news as long as the rollback leads to the same round.
    if outcome.fields.get("round") == preview.fields.get("round"):
        known_lines.add(cost_line(outcome))
    outcome.lines = [line for line in outcome.lines if line not in known_lines] or ["there was nothing new to sign"]
    return outcome


async def withdraw_in_run(request: Request, visit: Visit, *, signs: bool = True) -> Outcome:
    """Trace the data through the run's records, state the withdrawal, and propose the rollback.

    Args:
        signs: False to only show what would be signed.
    """
    from peers.tools.cli.retraining import propose_retraining
    from peers.tools.lineage.withdrawal_statement import first_affected_round
    from swarm.observer.steering import Steering

    steering = Steering(visit.entrance, visit.report)  # Not `open_steering`, as data may be withdrawn after the end.
    await steering.refresh()
    member = _member_of(visit, steering)
    withdrawal = _trace(request, visit, steering)
    if withdrawal.members - {member}:
        owners = ", ".join(sorted(withdrawal.members))
        raise CharterError(f"this is the key of {member}, but the state folders belong to {owners}: give their key")

    elsewhere = await _training_elsewhere(request, visit, withdrawal, member)
    if elsewhere:
        return _explain_other_machines(request, withdrawal, elsewhere)

    first_round = first_affected_round(request.folders.data, withdrawal, may_miss_update=bool(request.stopped_peers))
    stated = await _state(request, visit, steering, withdrawal, member, first_round, signs=signs)
    is_undecided = first_round > withdrawal.last_round
    if is_undecided and signs and stated.fields["is_stated"] and not await steering.finished_round():
        # Only the next record shows whether it has counted the update that was under way.
        await steering.wait_until_committed()
        withdrawal = _trace(request, visit, steering)
        first_round = first_affected_round(request.folders.data, withdrawal, may_miss_update=False)

    outcome = _describe(request, withdrawal)
    outcome.add(*stated.lines, **stated.fields)
    ended_states = _ended_by_withdrawal(request.folders)
    if not first_round:
        outcome.add("the run's model has not seen the data, so there is nothing to retrain", in_force=True)
    elif first_round > withdrawal.last_round:
        outcome.add(f"round {first_round} may count the data: to retrain, type this command again after that round")
    elif not request.retrains:
        outcome.add("the model keeps what it has learnt: to retrain, type this command again without --no-retrain")
    elif ended_states:
        # Without that peer, the rollback would give up more rounds than it has to.
        outcome.add(
            f"no rollback is proposed yet, because the peer in {ended_states[0]} keeps the clean base and has ended. "
            "Start it without the data, or as `tapestry join --no-trainer`, and type this command again",
            f"if it will not return, type `tapestry run rollback --before {first_round}`",
        )
    else:
        own_peers = [trail.peer for trail in withdrawal.trails if trail.peer is not None]
        await propose_retraining(visit, first_round, own_peers, outcome, signs=signs)
    return outcome


def _ended_by_withdrawal(folders: "Folders") -> list[Path]:
    """Return the state folders of the gateways and loops that had the data, and have not been started again."""
    from peers.running.state_folders import is_in_use
    from peers.tools.lineage.stopping import is_read_by_script

    return [state for state in folders.states if is_read_by_script(state, folders.data) and not is_in_use(state)]


def _member_of(visit: Visit, steering: "Steering") -> str:
    """Return the name of the member whose key this visit has."""
    member = steering.rules.member_of(visit.key.peer_id)
    if member is None:
        raise CharterError(f"{visit.key.peer_id} is no longer a member's key")
    return member.name


def _trace(request: Request, visit: Visit, steering: "Steering") -> "WithdrawalReport":
    from peers.tools.lineage.folder_history import read_chain
    from peers.tools.lineage.withdrawal import trace

    visit.report("tracing the data through the records")
    live = read_chain(request.folders.run, steering.record, term=steering.term)
    return trace(request.folders, request.stopped, live)


def _describe(request: Request, withdrawal: "WithdrawalReport") -> Outcome:
    """Return the report, with defaults for the fields of the later steps."""
    outcome = Outcome(describe_report(withdrawal).fields, summarise_report(withdrawal))
    steps = withdrawal.next_steps
    outcome.add(*(f"next: {step}" for step in steps), id=request.folders.data.id, steps=steps)
    outcome.add(is_stated=False, cost=None, proposal=None, next=None, in_force=False)
    return outcome


async def _training_elsewhere(
    request: Request, visit: Visit, withdrawal: "WithdrawalReport", member: str
) -> list[PeerId]:
    """Return the member's running peers that may still train on the data, because this command cannot reach them."""
    from swarm.net import wire

    entrance = visit.entrance
    settled = {trail.peer for trail in withdrawal.trails} | request.folders.unaffected | request.stopped_peers
    candidates = [
        peer
        for peer, announcement in sorted(entrance.announcements.items())
        if entrance.member_of(peer) == member and peer not in settled and announcement.phase != "auxiliary"
    ]
    # A peer's announcement outlives it for a while.
    await entrance.dial(candidates)
    return [peer for peer in candidates if await entrance.ask(peer, wire.GetStatus(), wire.Status) is not None]


def _explain_other_machines(request: Request, withdrawal: "WithdrawalReport", peers: Sequence[PeerId]) -> Outcome:
    """Say why nothing is signed yet: the statement promises that no peer of the member uses the data any more."""
    outcome = _describe(request, withdrawal)
    outcome.add(
        f"the members are not told yet, because other peers of yours are training: {', '.join(peers)}",
        "on the machine of each that has the data, type `tapestry audit withdraw DATASET --state STATE`",
        "then type this command again, with --stopped PEER for each of those, and --unaffected PEER for the others",
        training_elsewhere=list(peers),
    )
    return outcome


async def _state(
    request: Request,
    visit: Visit,
    steering: "Steering",
    withdrawal: "WithdrawalReport",
    member: str,
    first_round: int,
    *,
    signs: bool,
) -> Outcome:
    """Sign the statement and hand it to the run's peers, unless the run already has it or cannot carry it."""
    from peers.tools.lineage.withdrawal_statement import find_statement, new_statement
    from swarm.charter import proposal
    from swarm.charter.epochs import MAX_OWN_REVOCATIONS
    from swarm.charter.needs import carries_withdrawals
    from swarm.charter.wording import describe_revocation

    rules = steering.rules
    if not carries_withdrawals(rules.charter):
        text = (
            "this run admits releases before 0.11, so its records cannot state the withdrawal, and the other members "
            "see an ordinary rollback: tell them why. To change that, raise `needs` with `tapestry charter amend`"
        )
        return Outcome({"is_stated": False}, [text])

    data = request.folders.data
    revocation = find_statement(data, withdrawal, rules, first_round)
    if revocation is not None and revocation in steering.end.rules.revoked.entries:
        return Outcome({"is_stated": True}, ["the run's records already state this withdrawal"])
    if revocation is None or revocation.key != visit.key.peer_id:
        # Beyond the quota no record would carry this statement, nor the member's earlier ones after a rollback.
        if not rules.may_revoke_alone(visit.key.peer_id):
            text = (
                f"a member can sign {MAX_OWN_REVOCATIONS} withdrawals and bans alone, so the run's records cannot "
                "state this one, and the other members see an ordinary rollback: tell them why"
            )
            return Outcome({"is_stated": False}, [text])
        statement = new_statement(
            request.folders,
            withdrawal,
            member=member,
            name=request.name,
            first_round=first_round,
            stopped=request.stopped_peers,
        )
        revocation = Revocation(run_id=rules.run_id, key=visit.key.peer_id, reason=request.reason, data=statement)
    told = describe_revocation(revocation, rules)
    if not signs:
        return Outcome({"is_stated": False}, [f"the run's records will state, for good: {told}"])

    document = proposal.add_signature(SignedRevocation(revocation=revocation), rules, visit.key)
    encoded = proposal.encode(document)
    await steering.deliver([encoded])
    await _give_to_stopped_peers(encoded, request.folders.states)
    return Outcome({"is_stated": True}, [f"the peers hold your statement, and the next record carries it: {told}"])


async def _give_to_stopped_peers(document: bytes, states: Sequence[Path]) -> None:
    """Save the statement in the folders of peers that do not run, so that exports from there report it too."""
    from peers.running.state_folders import is_in_use
    from swarm.storage.document_files import file_name
    from swarm.storage.store import DiskStore

    for state in states:
        if (state / "governance").is_dir() and not is_in_use(state):
            with suppress(StateError):  # The peer still gets it from the run at its next start.
                await DiskStore(state, read_only=True).save_document(file_name(document), document)
