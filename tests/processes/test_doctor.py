"""Tests `tapestry doctor` against a real bootstrap node, of a run that this machine has not joined."""

import json
from contextlib import ExitStack
from pathlib import Path

from tests.processes.commands import run_as_process, wait_for_address
from tests.processes.conftest import LOOPBACK
from tests.processes.own_script import OwnScriptRun
from tests.processes.starting import start_bootstrap

DEAD_ADDRESS = "/ip4/127.0.0.1/tcp/9/p2p/12D3KooWQ45M7d5X8ykr7wXdnTh1cnKZt9fQPA6kw3dknnoD2Rep"


def test_doctor_queries_a_bootstrap_node_and_reports_an_unreachable_address(cleanup: ExitStack, tmp_path: Path) -> None:
    open_run = OwnScriptRun(tmp_path)  # its name is "script"
    live_address = wait_for_address(start_bootstrap(cleanup, tmp_path / "server", open_run.charter))

    doctor = run_as_process("doctor", "--join", live_address, "--join", DEAD_ADDRESS, "--listen", LOOPBACK, "--json")

    assert doctor.returncode == 1
    report = json.loads(doctor.stdout)
    assert not report["ready"]
    findings = {(finding["check"], finding["verdict"]): finding["found"] for finding in report["findings"]}
    for check in ("ports", "p2pd", "clock", "reachability"):
        assert (check, "good") in findings
    assert '"script", open admission' in findings["charter", "good"]
    # The check "way in" has a finding for each of the two addresses.
    assert ("way in", "good") in findings
    assert findings["way in", "wrong"] == f"{DEAD_ADDRESS} does not answer"
