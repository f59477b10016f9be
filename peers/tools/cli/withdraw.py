"""`tapestry audit withdraw`: erases a data set's packed text, and prints its effect and the remaining steps."""

from collections.abc import Sequence
from itertools import groupby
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

    states = [arguments.require_existing(each, "--state") for each in state]
    unaffected_peers = [arguments.parse_peer(each, "--unaffected") for each in unaffected or ()]
    done = withdraw_dataset(dataset, states, unaffected_peers)
    warnings = [*_gaps(done), *done.warnings]
    document = msgspec.to_builtins(done.impact) | {
        "rounds": done.rounds,
        "last_round": done.last_round,
        "copies": [str(path) for path in done.copies],
        "restart": msgspec.to_builtins(done.restart),
        "erased": [str(path) for path in done.erased],
        "warnings": warnings,
        "next": done.next_steps,
    }
    print_result(document, _text(done, warnings), as_json=json)


def _gaps(done: "Withdrawal") -> list[str]:
    """One sentence for each peer with rounds that count as affected only because their data is not known."""
    assumed = [each for each in done.impact.contributions if each.is_assumed]
    sentences: list[str] = []
    for peer in dict.fromkeys(each.peer for each in assumed):
        rounds = _spans([each.round for each in assumed if each.peer == peer])
        if peer in done.impact.missing_peers:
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


def _text(done: "Withdrawal", warnings: Sequence[str]) -> str:
    impact, restart = done.impact, done.restart
    clean = impact.last_clean
    if done.rounds:
        lines = [
            f"{impact.dataset}: in rounds {_spans(done.rounds)}",
            f"affected bases: rounds {impact.affected[0].round} to {impact.affected[-1].round}, all made from it",
        ]
    else:
        lines = [f"{impact.dataset}: in no committed round"]
    lines.append(f"last clean base: round {clean.round}, state {clean.state}, record {clean.record or '(the charter)'}")
    lines.append(f"the records here end at round {done.last_round}, and this report covers no later one")
    lines += [f"warning: {warning}" for warning in warnings]
    if impact.holders:
        lines.append(f"{len(impact.holders)} peers hold or held them: {', '.join(impact.holders)}")
    lines += [f"copy: {path}" for path in done.copies]
    lines += [f"erased: the packed text in {path}" for path in done.erased]
    if restart is not None:
        start = f"round {restart.round}"
        if restart.round != clean.round:
            start += f" (no checkpoint here leads to round {clean.round}; other peers may have one)"
        lines.append(f"to go on from {start}, without the data set: {restart.command}")
    lines += [f"does not hold: {fault}" for fault in impact.faults]
    lines += [f"next: {step}" for step in done.next_steps]
    return "\n".join(lines)


def _spans(rounds: Sequence[int]) -> str:
    """Sorted numbers as spans: 1-3, 7."""
    steps = groupby(enumerate(rounds), lambda pair: pair[1] - pair[0])  # equal for numbers in a row
    spans = ([number for _, number in pairs] for _, pairs in steps)
    return ", ".join(str(span[0]) if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in spans)
