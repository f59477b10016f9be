"""`tapestry audit withdraw`: erases the tokenized copies of a data set, and prints its effect and the remaining steps.

A Shared Base is *affected* if an update made from the data set went into it or into an earlier one, and *clean* if not.
The report lists the peers that have had an affected base, and as "copies" the local files that derive from one.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag, print_result

if TYPE_CHECKING:
    from peers.tools.lineage.withdrawal import Withdrawal


def withdraw(
    dataset: Annotated[str, typer.Argument(help="The data set's name in the policy file.")],
    state: Annotated[
        list[Path],
        typer.Option(help="State folder of a peer that may have trained on it. Repeat for all peers of the member."),
    ],
    unaffected: Annotated[
        list[str] | None,
        typer.Option(metavar="PEER", help="Id of a peer of the member that never had the data set. Repeat for more."),
    ] = None,
    json: JsonFlag = False,
) -> None:
    """Name the rounds and bases a data set went into, the last clean base, and erase the packed copies of its text.

    Stop the peers that train on it first. Rounds of the member's peers without a --state count as affected.
    """
    from peers.tools.lineage.withdrawal import withdraw_dataset

    states = [arguments.require_existing(path, "--state") for path in state]
    unaffected_peers = [arguments.parse_peer(text, "--unaffected") for text in unaffected or ()]
    withdrawal = withdraw_dataset(dataset, states, unaffected_peers)

    warnings = [*_assumption_warnings(withdrawal), *withdrawal.warnings]
    document = msgspec.to_builtins(withdrawal.impact) | {
        "rounds": withdrawal.rounds,
        "last_round": withdrawal.last_round,
        "copies": [str(path) for path in withdrawal.copies],
        "restart": msgspec.to_builtins(withdrawal.restart),
        "erased": [str(path) for path in withdrawal.erased],
        "warnings": warnings,
        "next": withdrawal.next_steps,
    }
    print_result(document, _format_report(withdrawal, warnings), as_json=json)


def _assumption_warnings(withdrawal: "Withdrawal") -> list[str]:
    """Return a sentence for each peer with rounds that count as affected only because their data is not known."""
    assumed = [update for update in withdrawal.impact.contributions if update.is_assumed]
    sentences: list[str] = []
    for peer in dict.fromkeys(update.peer for update in assumed):
        rounds = _format_ranges([update.round for update in assumed if update.peer == peer])
        if peer in withdrawal.impact.missing_peers:
            sentences.append(
                f"rounds {rounds} count as affected, because they have updates of another peer of this member, {peer}. "
                f"Add --state for its folder if you still have it, or --unaffected {peer} if it never had the data set"
            )
        else:
            sentences.append(
                f"rounds {rounds} count as affected, because the folder of {peer or 'a peer'} does not show what it "
                "trained on then, as after a restored backup or a lost ledger. Add --state for any other copy of it"
            )
    return sentences


def _format_report(withdrawal: "Withdrawal", warnings: Sequence[str]) -> str:
    impact = withdrawal.impact
    clean = impact.last_clean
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
    lines += [f"copy: {path}" for path in withdrawal.copies]
    lines += [f"erased: the packed text in {path}" for path in withdrawal.erased]

    restart = withdrawal.restart
    if restart is not None:
        start = f"round {restart.round}"
        if restart.round != clean.round:
            start += f" (no checkpoint here leads to round {clean.round}; other peers may have one)"
        lines.append(f"to continue from {start}, without the data set: {restart.command}")
    lines += [f"failed check: {fault}" for fault in impact.faults]
    lines += [f"next: {step}" for step in withdrawal.next_steps]
    return "\n".join(lines)


def _format_ranges(rounds: Sequence[int]) -> str:
    """Format sorted numbers as ranges, such as "1-3, 7"."""
    ranges: list[list[int]] = []
    for number in rounds:
        if ranges and number == ranges[-1][-1] + 1:
            ranges[-1].append(number)
        else:
            ranges.append([number])
    return ", ".join(str(numbers[0]) if len(numbers) == 1 else f"{numbers[0]}-{numbers[-1]}" for numbers in ranges)
