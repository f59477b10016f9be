"""Tests changing rules while real peers run: one document admits a member, and another revokes its peer."""

import json
from pathlib import Path

from swarm import events
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules, apply_document
from swarm.charter.manifest import Member, Region
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity
from tests.governing import change_charter, make_amendment, make_revocation
from tests.lab.screens.swarm import Dashboard
from tests.processes.commands import run_as_process, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap, Fleet
from tests.processes.credentials import DAY_S, Credentials


def test_member_is_admitted_and_its_peer_revoked_while_the_run_continues(tmp_path: Path) -> None:
    credentials = Credentials(tmp_path / "papers")
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    fleet = Fleet(credentials, bootstrap, tmp_path / "crew", stand_ins=credentials.peers)
    members = list(credentials.members.values())
    di = Identity.generate()
    genesis = Rules.genesis(credentials.charter)
    try:
        fleet.start_all()
        with_di = (*credentials.charter.members, Member(name="di", key=di.peer_id))
        admits = make_amendment(genesis, members, members=with_di, reason="di joins the consortium")
        (fleet["ada"].state / "governance" / "di joins.json").write_bytes(admits)
        for name in credentials.members:
            fleet[name].wait_for(events.RulesInForce, lambda event: event.epoch == 1)
        fleet["cy"].wait_for_round(fleet["cy"].round + 1)

        # dee learns them through the bootstrap node, which has the founding charter and got the amendment.
        dee = credentials.peers["dee"].peer_id
        charter = apply_document(genesis, admits).charter
        of_di = passports.issue(di, charter, dee, "DE", charter.run.expires, unix_s(), run=credentials.run_id)
        path = tmp_path / "di.passport"
        write_document(path, passports.encode(of_di), PassportError)
        newcomer = fleet.start("dee", "--passport", path)
        newcomer.wait_for(events.RoundCommitted, lambda event: dee in event.contributors)
        assert newcomer.events_of(events.NodeStarted)[-1].member == "di"
        shown = Dashboard(bootstrap.start())
        try:
            wait_for("a stranger's page", lambda: (dee, "di") in {(row.peer, row.member) for row in shown.view().peers})
        finally:
            shown.close()

        gone = make_revocation(credentials.run_id, di.peer_id, [di], passport=passports.digest(of_di))
        (fleet["bo"].state / "governance" / "stolen.json").write_bytes(gone)
        assert newcomer.end() == 1
        assert "no longer admits this peer (revoked)" in newcomer.stderr
        assert newcomer.stderr.count("\n") <= 2
        latest_round = max(fleet[name].round for name in credentials.members) + 2
        for name in credentials.members:
            fleet[name].wait_for_round(latest_round)
        rounds = {name: fleet[name].events_of(events.RoundCommitted) for name in credentials.members}
        assert all(dee not in found[-1].peers for found in rounds.values())
        assert (
            len({event.state_digest for found in rounds.values() for event in found if event.round == latest_round})
            == 1
        )
    finally:
        fleet.end()
        bootstrap.kill()


def test_doctor_and_dashboard_respect_an_extended_expiry(tmp_path: Path) -> None:
    credentials = Credentials(tmp_path / "papers")
    created = credentials.charter.run.created
    credentials.charter = change_charter(credentials.charter, run={"expires": created + 5})
    credentials.sign(credentials.charter, credentials.charter_path)
    africa = Region(name="africa", jurisdictions=("KE",))
    amended = {"run": {"expires": created + DAY_S}, "regions": (*credentials.charter.regions, africa)}
    extends = make_amendment(Rules.genesis(credentials.charter), list(credentials.members.values()), **amended)
    governance = tmp_path / "bootstrap" / "governance"
    governance.mkdir(parents=True)
    (governance / "longer.json").write_bytes(extends)
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    try:
        join = bootstrap.start()
        done = run_as_process("doctor", "--join", join, "--listen", LOOPBACK, "--json")
        findings = {one["check"]: one["verdict"] for one in json.loads(done.stdout)["findings"]}
        assert findings["charter"] == "good"
        shown = Dashboard(join)
        try:
            wait_for("the amended charter", lambda: (run := shown.view().run) is not None and "africa" in run.regions)
            assert not any("the run is over" in remark for remark in shown.view().remarks)
        finally:
            shown.close()
    finally:
        bootstrap.kill()
