"""Tests `tapestry doctor` and a dashboard against a real bootstrap node, of a run that this machine has not joined.

The run's founding charter has expired, and only an amendment that the node holds extends it.
"""

import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from swarm.charter.epochs import Rules
from swarm.charter.manifest import Region
from tests.governing import change_charter, make_amendment
from tests.lab.screens.swarm import Dashboard
from tests.processes.commands import run_as_process, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap
from tests.processes.credentials import DAY_S, Credentials

DEAD_ADDRESS = "/ip4/127.0.0.1/tcp/9/p2p/12D3KooWQ45M7d5X8ykr7wXdnTh1cnKZt9fQPA6kw3dknnoD2Rep"


@pytest.fixture(scope="module")
def live_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of the running bootstrap node."""
    folder = tmp_path_factory.mktemp("doctor")
    # The founding charter has expired already, because `Credentials` dates it ten seconds back.
    credentials = Credentials(folder / "credentials", admission="mixed")
    created_s = credentials.charter.run.created
    credentials.charter = change_charter(credentials.charter, run={"expires": created_s + 5})
    credentials.sign(credentials.charter, credentials.charter_path)

    # The amendment also adds a region, which shows when a dashboard has applied it.
    regions = (*credentials.charter.regions, Region(name="africa", jurisdictions=("KE",)))
    signers = list(credentials.members.values())
    extension = make_amendment(
        Rules.genesis(credentials.charter), signers, run={"expires": created_s + DAY_S}, regions=regions
    )
    governance = folder / "bootstrap" / "governance"
    governance.mkdir(parents=True)
    (governance / "longer.json").write_bytes(extension)

    bootstrap = Bootstrap(credentials, folder / "bootstrap")
    yield bootstrap.start()
    bootstrap.kill()


def test_doctor_queries_a_bootstrap_node_and_reports_an_unreachable_address(live_address: str) -> None:
    doctor = run_as_process("doctor", "--join", live_address, "--join", DEAD_ADDRESS, "--listen", LOOPBACK, "--json")

    assert doctor.returncode == 1
    report = json.loads(doctor.stdout)
    assert not report["ready"]
    findings = {(finding["check"], finding["verdict"]): finding["found"] for finding in report["findings"]}
    for check in ("ports", "p2pd", "clock", "reachability"):
        assert (check, "good") in findings
    assert [verdict for check, verdict in findings if check == "charter"] == ["good"], "the run has been extended"
    assert '"small example", mixed admission' in findings["charter", "good"]
    # The check "way in" has a finding for each of the two addresses.
    assert ("way in", "good") in findings
    assert findings["way in", "wrong"] == f"{DEAD_ADDRESS} does not answer"


def shows_region(dashboard: Dashboard, name: str) -> bool:
    run = dashboard.view().run
    return run is not None and name in run.regions


def test_dashboard_respects_an_extended_expiry(live_address: str) -> None:
    with closing(Dashboard(live_address)) as dashboard:
        wait_for("the amended charter", lambda: shows_region(dashboard, "africa"))
        assert not any("the run is over" in remark for remark in dashboard.view().remarks)
