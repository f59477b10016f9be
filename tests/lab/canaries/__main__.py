"""Checks that no text, local parameter or forbidden score leaks from a real swarm: `make lab NAME=canaries`.

A *canary* is a sentence with a random secret in it. Three peers in network namespaces train on text in which each
canary appears once. Then no secret may be in the nodes' messages before encryption, or in the packets on the wires.
None may be in any file of a state folder (logs, metrics, ledger, events, checkpoints, records), or in the ledger
exported for any tier. The Shared Base must pass the extraction test. Afterwards one node leaks on purpose, and the
model is trained on the canaries alone: each detector has to notice.

The members also have a local parameter, scores and names that their policies keep at home (`local_secrets.py`). These
must be in their owner's state folder, and nowhere in what leaves it. The same search has to find the permitted scores.

The extraction test is statistical, and fails a clean model in up to 1.8 % of runs. The lab takes about three minutes,
and needs Linux with root or user namespaces.
"""

import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.wan.privilege import become_root_of_a_user_namespace
from peers.models.files import CARD_NAME
from peers.privacy.extraction import Canary, new_canaries, write_canaries
from swarm import events
from swarm.storage.scoreboard import SCOREBOARD_NAME, read_scoreboard
from tests.lab.canaries.overfit import overfit
from tests.lab.canaries.search import search
from tests.lab.canaries.tapped import NAMES, TappedFleet, export_all, read_all_files, start_tapped_fleet
from tests.processes.commands import run_in_process, wait_for

_CANARIES = 9
_ROUNDS = 5
_SHARING_MEMBERS = ("ada", "cy")
_FORBIDDEN_SERIES = {"ada": 2, "bo": 1, "cy": 1}


def main() -> None:
    become_root_of_a_user_namespace()
    canaries = new_canaries(_CANARIES)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        file = folder / "canaries.json"
        write_canaries(file, canaries)
        (folder / "exports").mkdir()
        with start_tapped_fleet(folder, canaries) as fleet:
            for peer in NAMES:
                fleet.start(peer)
            for peer in fleet.peers.values():
                peer.wait_for(events.RoundCommitted, lambda event: event.round >= _ROUNDS)
            wait_for("the permitted scores", lambda: all(_has_all_reports(folder / peer) for peer in NAMES))
            (folder / "exports/watch.txt").write_text(fleet.watch())
            fleet.stop_peers()
            for peer in NAMES:
                export_all(folder / peer, folder / "exports")
            # The rounds have gone on meanwhile, but the extraction test is about text that was seen once.
            model = folder / "exports/model"
            exported = run_in_process("export", folder / NAMES[0], "--round", _ROUNDS, "--out", model)
            assert exported.returncode == 0, exported.stderr

            check_nothing_leaked(fleet, canaries)
            for member in NAMES:
                check_local_secrets_stayed(fleet, member)
            check_permitted_scores_are_found(fleet, model)
            check_leak_is_noticed(fleet, canaries[-1])
        check_extraction(model, file, canaries)
    print("canaries: all is as it should be")


def check_nothing_leaked(fleet: TappedFleet, canaries: tuple[Canary, ...]) -> None:
    """Checks that no canary is anywhere, and that there was something to search."""
    secrets = [canary.secret for canary in canaries]
    for place in (*NAMES, "bootstrap", "exports"):
        searched_bytes = 0
        for name, data in read_all_files(fleet.folder / place):
            findings = search(data, secrets)
            assert not findings, f"{place}/{name}: {findings}"
            searched_bytes += len(data)
        _report(f"{place}: nothing in {searched_bytes:,} bytes of files, what its node sent included")
    for peer in NAMES:
        tapped_bytes = (fleet.folder / peer / "tap.bin").stat().st_size
        on_record_bytes = sum(line["bytes"] for line in fleet.peers[peer].ledger())
        assert tapped_bytes >= on_record_bytes > 100_000, (peer, tapped_bytes, on_record_bytes)
    for host in range(1 + len(NAMES)):
        data = fleet.wire(host).read_bytes()
        findings = search(data, secrets)
        assert len(data) > 100_000, (host, len(data), findings)
        assert not findings, (host, len(data), findings)
        _report(f"wire of host {host}: nothing in {len(data):,} bytes")


def check_local_secrets_stayed(fleet: TappedFleet, member: str) -> None:
    """Checks that a member has its local parameter, forbidden scores and secret names, and that none has left."""
    state = fleet.folder / member
    texts = fleet.local_secrets.names_and_parameters(member)
    all_numbers = fleet.local_secrets.forbidden_numbers(state)
    numbers = fleet.local_secrets.without_coincidences(all_numbers, state, fleet.peers.values())
    assert 2 * len(numbers) > len(all_numbers), f"too few scores of {member} can be told from other figures"
    assert len(fleet.local_secrets.forbidden_series(state)) == _FORBIDDEN_SERIES[member], member

    at_home = {finding.secret for _, data in read_all_files(state) for finding in search(data, texts)}
    assert at_home == set(texts), f"the search misses {set(texts) - at_home} in the folder of {member}"

    searched_bytes = 0
    for name, data in _read_outside(fleet, member):
        findings = search(data, [*texts, *numbers])
        assert not findings, f"a secret of {member} is in {name}: {findings}"
        searched_bytes += len(data)
    _report(
        f"{member}: {len(numbers)} forbidden scores and {len(texts)} secret names or local parameters are at home, "
        f"and not in {searched_bytes:,} bytes outside; {len(all_numbers - numbers)} more could match by chance"
    )


def _read_outside(fleet: TappedFleet, member: str) -> Iterator[tuple[str, bytes]]:
    """Yield all that a member has sent or exported for others, all that the others have, and all packets."""
    yield f"{member}/tap.bin", (fleet.folder / member / "tap.bin").read_bytes()
    others = [name for name in NAMES if name != member]
    for place in (*others, "bootstrap", "exports"):
        for name, data in read_all_files(fleet.folder / place):
            if not name.startswith(f"{member}-private"):  # that tier is for the owner, and names its data sets
                yield f"{place}/{name}", data
    for host in range(1 + len(NAMES)):
        yield f"the wire of host {host}", fleet.wire(host).read_bytes()


def check_permitted_scores_are_found(fleet: TappedFleet, model: Path) -> None:
    """The positive control: a permitted score is in its node's messages, at every member, and in the model card."""
    for member in _SHARING_MEMBERS:
        (series,) = fleet.local_secrets.permitted_series(fleet.folder / member)
        _, first_score = series.curve[0]
        for path in (f"{member}/tap.bin", *(f"{name}/{SCOREBOARD_NAME}" for name in NAMES)):
            assert search((fleet.folder / path).read_bytes(), [first_score]), f"{member}'s score is not in {path}"
        _report(f"{member}: its permitted score is found in what it sent, and on all scoreboards")

    # A card rounds its scores, so the search cannot see them there.
    members_in_card = re.findall(r"^\| `(\w+)`", (model / CARD_NAME).read_text(), flags=re.MULTILINE)
    scoreboard = read_scoreboard(fleet.folder / NAMES[0])
    assert [entry.member for entry in scoreboard] == list(_SHARING_MEMBERS), scoreboard
    started_in_time = [entry.member for entry in scoreboard if entry.scores[0].start_round <= _ROUNDS]
    assert members_in_card == started_in_time, members_in_card
    _report(f"the model card has one score each of {members_in_card}")


def _has_all_reports(state: Path) -> bool:
    return {entry.member for entry in read_scoreboard(state)}.issuperset(_SHARING_MEMBERS)


def check_leak_is_noticed(fleet: TappedFleet, canary: Canary) -> None:
    """The negative control: the leak is found in frames, in a log and in a packet."""
    leaker = NAMES[-1]
    for name in NAMES:
        fleet.start(name, leak=canary.text if name == leaker else "")
    fleet.peers[leaker].wait_for(events.RoundCommitted)
    fleet.stop_peers()
    places = {
        "frame": fleet.folder / leaker / "tap.bin",
        "log": fleet.folder / leaker / "careless.log",
        "packet": fleet.wire(1 + NAMES.index(leaker)),
    }
    for what, path in places.items():
        findings = search(path.read_bytes(), [canary.secret])
        assert findings, f"the leak in a {what} was not noticed"
        _report(f"a leak in a {what} is noticed: {', '.join(sorted({finding.encoding for finding in findings}))}")


def check_extraction(base: Path, file: Path, canaries: tuple[Canary, ...]) -> None:
    """The Shared Base passes; a model trained on nothing but canaries does not."""
    argv = ("--canaries", file, "--references", 4095)  # the threshold is the command's own
    passed = run_in_process("audit", "extraction", base, *argv)
    assert passed.returncode == 0, passed.stderr
    _report(passed.stdout.strip())
    overfit(base, [canary.text for canary in canaries])
    failed = run_in_process("audit", "extraction", base, *argv)
    assert failed.returncode == 1, (failed.returncode, failed.stderr)
    assert "can be extracted" in failed.stderr, (failed.returncode, failed.stderr)
    _report(f"a model trained on the canaries: {failed.stderr.strip()}")


def _report(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
