"""`tapestry audit withdraw`: stops this machine's peers from using a data set or a file, and reports its effect.

It needs neither a key nor the network. `run_withdraw.py` goes on from here, and has the run retrained.

A Shared Base is *affected* if an update made from the data went into it or into an earlier one, and *clean* if not. The
report lists the peers that have had an affected base, and as "copies" the local files that derive from one.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag
from peers.cli.run.visit import Outcome
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import UsageError
from swarm.text.escaping import shell_word
from swarm.text.names import format_names

if TYPE_CHECKING:
    from peers.tools.lineage.withdrawal import Folders, WithdrawalReport

_MAX_LISTED_COPIES = 8

DataArgument = Annotated[
    str, typer.Argument(description="The data set's name in the policy file, or the path of one file or subfolder.")
]
StatesOption = Annotated[
    list[Path],
    typer.Option(description="State folder of a peer that may have trained on it. Repeat for all peers of the member."),
]
UnaffectedOption = Annotated[
    list[str] | None,
    typer.Option(metavar="PEER", description="Id of a peer of the member that never had the data. Repeat for more."),
]


def withdraw(
    dataset: DataArgument, state: StatesOption, unaffected: UnaffectedOption = None, json: JsonFlag = False
) -> None:
    """Stop training on a data set or a file for good, erase its packed copies, and name the rounds that it went into.

    Rounds of the member's peers without a --state count as affected. `tapestry run withdraw` also tells the run.
    """
    from peers.tools.lineage.stopping import Stopped
    from peers.tools.lineage.withdrawal import describe_unknown_name, plan_offline_restart, trace, withdraw_locally

    folders = read_arguments(dataset, state, unaffected)
    unknown_name = describe_unknown_name(folders)
    # Accept the name only if evidence is lost. A loop or a job may have read anything, which is no sign of that.
    if unknown_name and all(update.is_text_unread for update in trace(folders, Stopped()).impact.contributions):
        raise UsageError(unknown_name)
    withdrawal = trace(folders, withdraw_locally(folders))

    outcome = describe_report(withdrawal)
    restart = plan_offline_restart(folders, withdrawal)
    if restart is not None:
        clean_round = withdrawal.impact.last_clean.round
        start = f"round {restart.round}"
        if restart.round != clean_round:
            start += f" (no checkpoint here leads to round {clean_round}; other peers may have one)"
        outcome.add(
            "to tell the members and have the run retrained, type `tapestry run withdraw INVITE --identity KEY` with "
            "the same arguments",
            f"without a running peer, to continue from {start}: {restart.command}",
        )
    steps = [f"next: {step}" for step in withdrawal.next_steps]
    outcome.add(*steps, id=folders.data.id, restart=msgspec.to_builtins(restart), next=withdrawal.next_steps)
    outcome.show(as_json=json)


def read_arguments(dataset: str, states: Sequence[Path], unaffected: Sequence[str] | None) -> "Folders":
    """Check the arguments that both commands have, and find the data."""
    from peers.tools.lineage.withdrawal import open_folders

    existing_states = [arguments.require_existing(path, "--state") for path in states]
    unaffected_peers = [arguments.parse_peer(text, "--unaffected") for text in unaffected or ()]
    return open_folders(dataset, existing_states, unaffected_peers)


def describe_report(withdrawal: "WithdrawalReport") -> Outcome:
    """Return the report on the affected rounds and files."""
    impact = withdrawal.impact
    clean = impact.last_clean
    warnings = [*_assumption_warnings(withdrawal), *withdrawal.warnings]
    if withdrawal.rounds:
        lines = [
            f"{impact.dataset}: in rounds {_format_ranges(withdrawal.rounds)}",
            f"affected bases: rounds {impact.affected[0].round} to {impact.affected[-1].round}, all made from it",
        ]
    else:
        lines = [f"{impact.dataset}: in no committed round"]
    lines.append(f"last clean base: round {clean.round}, state {clean.state}, record {clean.record or '(the charter)'}")
    lines.append(f"the records here end at round {withdrawal.last_round}, and this report covers no later one")
    lines += [f"warning: {warning}" for warning in warnings]

    if impact.holders:
        lines.append(f"{len(impact.holders)} peers hold or held them: {', '.join(impact.holders)}")
    lines += [f"copy: {path}" for path in withdrawal.copies[:_MAX_LISTED_COPIES]]
    if len(withdrawal.copies) > _MAX_LISTED_COPIES:
        lines.append(f"and {len(withdrawal.copies) - _MAX_LISTED_COPIES:,} more copies, which --json lists")
    lines += [f"erased: the packed text in {path}" for path in withdrawal.erased]
    lines += [f"failed check: {fault}" for fault in impact.faults]

    fields = msgspec.to_builtins(impact) | {
        "rounds": withdrawal.rounds,
        "last_round": withdrawal.last_round,
        "copies": [str(path) for path in withdrawal.copies],
        "erased": [str(path) for path in withdrawal.erased],
        "warnings": warnings,
    }
    return Outcome(fields, lines)


def summarise_report(withdrawal: "WithdrawalReport") -> list[str]:
    """Return the report in a few lines, without digests. They stay the same while the run commits further rounds."""
    impact = withdrawal.impact
    if withdrawal.rounds:
        lines = [
            f"{impact.dataset}: in rounds {_format_ranges(withdrawal.rounds)}, so the last model without it is that "
            f"of round {impact.last_clean.round}"
        ]
    else:
        lines = [f"{impact.dataset}: in no committed round"]

    if impact.holders:
        peers_by_member = withdrawal.newest.peers_by_member
        members = sorted(member for member, peers in peers_by_member.items() if not peers.isdisjoint(impact.holders))
        names = ["volunteers" if member == OPEN_MEMBER else member for member in members]
        lines.append(f"later models are or were held by {format_names(names)}")
    if withdrawal.copies:
        lines.append("your state folders have checkpoints or results that derive from it, which --json lists")
    if withdrawal.erased:
        lines.append("its packed text is erased")
    lines += [f"warning: {warning}" for warning in (*_assumption_warnings(withdrawal), *withdrawal.warnings)]
    lines += [f"failed check: {fault}" for fault in impact.faults]
    return lines


def _assumption_warnings(withdrawal: "WithdrawalReport") -> list[str]:
    """Return a sentence for each peer with rounds that count as affected only because their data is not known."""
    assumed = [update for update in withdrawal.impact.contributions if update.is_assumed]
    sentences: list[str] = []
    for peer, is_text_unread in dict.fromkeys((update.peer, update.is_text_unread) for update in assumed):
        rounds = _format_ranges(
            [update.round for update in assumed if update.peer == peer and update.is_text_unread == is_text_unread]
        )
        if is_text_unread:
            sentence = (
                f"rounds {rounds} count as affected, because the script or cluster job of {peer or 'a peer'} reads its "
                "text by itself, whatever its policy names. Start it again without the data, if you have not yet"
            )
            if peer and len(withdrawal.trails) > 1:  # The command needs at least one --state.
                sentence += f". If it never had the data, give --unaffected {shell_word(peer)} instead of its --state"
            sentences.append(sentence)
        elif peer in withdrawal.impact.missing_peers:
            sentences.append(
                f"rounds {rounds} count as affected, because they have updates of another peer of this member, {peer}. "
                f"Add --state for its folder if you still have it, or --unaffected {peer} if it never had the data"
            )
        else:
            sentences.append(
                f"rounds {rounds} count as affected, because the folder of {peer or 'a peer'} does not show what it "
                "trained on then, as after a restored backup or a lost ledger. Add --state for any other copy of it"
            )
    return sentences


def _format_ranges(rounds: Sequence[int]) -> str:
    """Format sorted numbers as ranges, such as "1-3, 7"."""
    ranges: list[list[int]] = []
    for number in rounds:
        if ranges and number == ranges[-1][-1] + 1:
            ranges[-1].append(number)
        else:
            ranges.append([number])
    return ", ".join(str(numbers[0]) if len(numbers) == 1 else f"{numbers[0]}-{numbers[-1]}" for numbers in ranges)
