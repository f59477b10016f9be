"""`tapestry doctor` on this machine, beside a bootstrap node of a run that the machine is no part of."""

import json
from pathlib import Path

from tests.processes.commands import RunningCommand, run_as_process, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.own_script import OwnScriptRun

NOBODY = "/ip4/127.0.0.1/tcp/9/p2p/12D3KooWQ45M7d5X8ykr7wXdnTh1cnKZt9fQPA6kw3dknnoD2Rep"


def test_doctor_queries_a_bootstrap_node_and_reports_an_unreachable_address(tmp_path: Path) -> None:
    place = OwnScriptRun(tmp_path)
    bootstrap = RunningCommand(
        "bootstrap", "--charter", place.charter, "--state", place.folder / "b", "--listen", LOOPBACK
    )
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        join = bootstrap.stdout.splitlines()[0]
        done = run_as_process("doctor", "--join", join, "--join", NOBODY, "--listen", LOOPBACK, "--json")
        assert done.returncode == 1
        document = json.loads(done.stdout)
        findings = {(one["check"], one["verdict"]): one["found"] for one in document["findings"]}
        assert not document["ready"]
        assert findings.keys() >= {("ports", "good"), ("p2pd", "good"), ("clock", "good"), ("reachability", "good")}
        assert {("way in", "good"), ("way in", "wrong")} <= findings.keys()
        assert '"script", open admission' in findings["charter", "good"]
        assert findings["way in", "wrong"] == f"{NOBODY} does not answer"
    finally:
        bootstrap.process.kill()
        bootstrap.end()
