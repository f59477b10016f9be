"""Checks that no training text leaks from a real swarm: `make lab NAME=canaries`.

A *canary* is a sentence with a random secret in it. Three peers in network namespaces train on text in which each
canary appears once. Then no secret may be in the nodes' messages before encryption, or in the packets on the wires.
None may be in any file of a state folder (logs, metrics, ledger, events, checkpoints, records), or in the ledger
exported for any tier. The Shared Base must pass the extraction test. Afterwards one node leaks on purpose, and the
model is trained on the canaries alone: each detector has to notice.

The extraction test is statistical, and fails a clean model in up to 1.8 % of runs. The lab takes about two minutes, and
needs Linux with root or user namespaces.
"""

import sys
import tempfile
from pathlib import Path

from benchmarks.wan.privilege import become_root_of_a_user_namespace
from peers.privacy.extraction import Canary, new_canaries, write_canaries
from swarm import events
from tests.lab.canaries.overfit import overfit
from tests.lab.canaries.search import search
from tests.lab.canaries.tapped import NAMES, TappedFleet, export_all, read_all_files, start_tapped_fleet
from tests.processes.commands import run_as_process

_CANARIES = 9
_ROUNDS = 5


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
            fleet.stop_peers()
            for peer in NAMES:
                export_all(folder / peer, folder / "exports")
            check_nothing_leaked(fleet, canaries)
            check_leak_is_noticed(fleet, canaries[-1])
        check_extraction(folder / NAMES[0] / "shared-base", file, canaries)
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
    passed = run_as_process("audit", "extraction", base, *argv)
    assert passed.returncode == 0, passed.stderr
    _report(passed.stdout.strip())
    overfit(base, [canary.text for canary in canaries])
    failed = run_as_process("audit", "extraction", base, *argv)
    assert failed.returncode == 1, (failed.returncode, failed.stderr)
    assert "can be extracted" in failed.stderr, (failed.returncode, failed.stderr)
    _report(f"a model trained on the canaries: {failed.stderr.strip()}")


def _report(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
