"""Checks what real swarms do when their network is split in two and heals: `make lab NAME=partitions`.

Peers and a bootstrap node, each a tree of real processes, train a very small model on two sides of a cable that is cut
for a while and mended. There are three scenarios, of which `--play` picks one:

    majority    two peers in the west, three in the east. While it is cut the east commits rounds; the west commits
                none, reports that, and keeps training. Mended, all five are in one round again within two rounds.
    nobody      two in the west, two in the east: nobody has more than half. Neither side commits. Both
                report that, name the remedy, and keep training. Mended, rounds resume.
    available   a run of volunteers that continues with whichever peers are there: both sides commit. Mended, the side
                with the lighter chain switches to the other one and reports the loss.

Under a majority no round ever has two state digests. How many rounds pass and how long it takes is printed; instants of
real processes are not repeatable.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.wan.privilege import become_root_of_a_user_namespace
from swarm import events
from swarm.errors import TapestryError
from tests.lab.partitions.cable import Cable
from tests.lab.partitions.split_swarm import Swarm, members_credentials, volunteers_credentials
from tests.processes.commands import Peer, wait_for
from tests.processes.credentials import Credentials

WEST = ("ada", "bo")
EAST = ("cy", "dee", "eve")
EVEN_EAST = ("cy", "dee")
ROUNDS_BEFORE = 2
ROUNDS_CUT = 6
ROUNDS_APART = 2
IN_FLIGHT_S = 1.0
"""Seconds in which frames sent before the cut may still commit a round on either side."""
QUIET_S = 20.0
"""Seconds in which no side may commit a round if none has a majority."""
WITHIN_ROUNDS = 2
RESTART_COMMAND = "tapestry charter restart new"


def majority(swarm: Swarm, cable: Cable) -> None:
    """Check that only the side with a majority commits rounds. Raises AssertionError otherwise."""
    cable.cut()
    time.sleep(IN_FLIGHT_S)
    round_at_cut = swarm.newest_round(*WEST)
    began_s = time.monotonic()
    east_s = swarm.wait_for_rounds(round_at_cut + ROUNDS_CUT, *EAST)
    for name in WEST:
        swarm.peers[name].wait_for(events.IslandBegan)
    cut_s = time.monotonic() - began_s
    assert swarm.newest_round(*WEST) <= round_at_cut, "the side without a quorum committed a round"
    print(
        f"cut for {cut_s:.1f} s: the east side did {ROUNDS_CUT} rounds in {east_s:.1f} s, the west side none",
        flush=True,
    )
    cable.mend()
    mended = swarm.newest_round(*EAST)
    began_s = time.monotonic()
    swarm.wait_for_rounds(mended, *WEST)
    swarm.wait_for_rounds(mended + WITHIN_ROUNDS, *swarm.names)
    back_s = time.monotonic() - began_s
    behind = max(_first_after(swarm.peers[name], round_at_cut) - mended for name in WEST)
    assert behind <= WITHIN_ROUNDS, f"the west side came back only in round +{behind}"
    whole = swarm.wait_for_all_counted(mended)
    compared = swarm.check_one_state_a_round()
    print(
        f"mended: {back_s:.1f} s later all five stand on one base, the west side from round +{max(behind, 0)} on; "
        f"all five counted in round +{whole - mended}; {compared} rounds, one state each; "
        f"the west side trained on {_updates_while_partitioned(swarm, *WEST)} times"
    )


def nobody(swarm: Swarm, cable: Cable) -> None:
    """Check that no side commits a round if neither has a majority. Raises AssertionError otherwise."""
    cable.cut()
    time.sleep(IN_FLIGHT_S)
    round_at_cut = {name: swarm.newest_round(name) for name in swarm.names}
    for name in swarm.names:
        swarm.peers[name].wait_for(events.IslandBegan)
        wait_for(f"advice of {name}", lambda name=name: RESTART_COMMAND in swarm.peers[name].stdout)
    time.sleep(QUIET_S)
    assert {name: swarm.newest_round(name) for name in swarm.names} == round_at_cut, (
        "somebody without a majority committed a round"
    )
    print(
        f"cut: nobody has a majority, nobody has committed since round {max(round_at_cut.values())}, all say what to do"
    )
    cable.mend()
    began_s = time.monotonic()
    mended = max(round_at_cut.values())
    swarm.wait_for_rounds(mended + WITHIN_ROUNDS, *swarm.names)
    back_s = time.monotonic() - began_s
    whole = swarm.wait_for_all_counted(mended)
    compared = swarm.check_one_state_a_round()
    trained = _updates_while_partitioned(swarm, *swarm.names)
    print(
        f"mended: {back_s:.1f} s later all four have done {WITHIN_ROUNDS} rounds more; all counted in round "
        f"+{whole - mended}; {compared} rounds, one state each; they trained on {trained} times"
    )


def available(swarm: Swarm, cable: Cable) -> None:
    """Check that both sides commit rounds, and agree again afterwards. Raises AssertionError otherwise."""
    cable.cut()
    fork = min(swarm.newest_round(name) for name in swarm.names)
    for side in (swarm.west, swarm.east):
        swarm.wait_for_rounds(fork + 1 + ROUNDS_APART, *side)
    apart = swarm.newest_round(*swarm.names)
    print(f"cut: both sides continued from round {fork}, the west to {swarm.newest_round(*WEST)}, the east to {apart}")
    cable.mend()
    began_s = time.monotonic()
    wait_for("one side that goes over", lambda: any(_switches(peer) for peer in swarm.peers.values()))
    lost = next(side for side in (swarm.west, swarm.east) if any(_switches(swarm.peers[name]) for name in side))
    for name in lost:
        swarm.peers[name].wait_for(events.ChainSwitched)
    won = swarm.east if lost == swarm.west else swarm.west
    mended = swarm.newest_round(*won)
    swarm.wait_for_rounds(mended + WITHIN_ROUNDS, *swarm.names)
    back_s = time.monotonic() - began_s
    whole = swarm.wait_for_all_counted(mended)
    assert not any(_switches(swarm.peers[name]) for name in won), "both sides went over"
    switches = [switch for name in lost for switch in _switches(swarm.peers[name])]
    assert all(switch.rounds_lost > 0 and 0 < switch.weight_lost <= switch.weight_won for switch in switches), switches
    last = {_state_of(peer, whole) for peer in swarm.peers.values()}
    assert len(last) == 1, f"round {whole} has several states: {last}"
    print(
        f"mended: {back_s:.1f} s later all five stand on one base; {', '.join(lost)} switched and reported it: "
        f"{switches[0].rounds_lost} rounds, weight {switches[0].weight_lost} against {switches[0].weight_won}; "
        f"all five counted in round +{whole - mended}"
    )


def _state_of(peer: Peer, round_number: int) -> str:
    event = peer.wait_for(events.RoundCommitted, lambda event: event.round == round_number)
    assert isinstance(event, events.RoundCommitted)
    return event.state_digest


def _switches(peer: Peer) -> list[events.ChainSwitched]:
    return peer.events_of(events.ChainSwitched)


def _updates_while_partitioned(swarm: Swarm, *names: str) -> int:
    return sum(event.updates for name in names for event in swarm.peers[name].events_of(events.IslandEnded))


def _first_after(peer: Peer, round_number: int) -> int:
    """The first round after `round_number` that a peer held the base of."""
    caught_up = [event.to_round for event in peer.events_of(events.CaughtUp)]
    committed = [event.round for event in peer.events_of(events.RoundCommitted)]
    return min(number for number in (*caught_up, *committed) if number > round_number)


Play = tuple[Callable[[Path, tuple[str, ...]], Credentials], tuple[str, ...], Callable[[Swarm, Cable], None]]
PLAYS: dict[str, Play] = {
    "majority": (members_credentials, EAST, majority),
    "nobody": (members_credentials, EVEN_EAST, nobody),
    "available": (volunteers_credentials, EAST, available),
}


def play(name: str, folder: Path) -> None:
    """Plays one split and its healing. Raises AssertionError if a check fails."""
    credentials_of, east, then = PLAYS[name]
    credentials = credentials_of(folder / "credentials", (*WEST, *east))
    with Cable() as cable:
        swarm = Swarm(credentials, cable, folder, WEST, east)
        try:
            swarm.wait_for_rounds(ROUNDS_BEFORE, *swarm.names)
            number = swarm.newest_round(*swarm.names)
            print(f"{name}: {len(swarm.names)} peers are at round {number}; cutting the cable", flush=True)
            then(swarm, cable)
        finally:
            swarm.end()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--play", choices=PLAYS, action="append", help="all of them unless given")
    chosen = parser.parse_args().play or list(PLAYS)
    try:
        become_root_of_a_user_namespace()
        for name in chosen:
            with tempfile.TemporaryDirectory(prefix="tapestry-split-") as folder:
                play(name, Path(folder))
    except (TapestryError, AssertionError) as error:
        print(f"failed: {error}", file=sys.stderr)
        sys.exit(1)


if __name__ == "__main__":
    main()
