"""Tests changing a run's rules while real peers run.

An amendment is a signed change of the charter, and a revocation withdraws a passport. A node picks up either from the
folder `governance` in its state folder, and passes it on to the others. Each amendment begins a new epoch of the rules.
"""

import json
from contextlib import ExitStack, closing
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
from tests.processes.commands import digests_by_round, run_as_process, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap, Fleet
from tests.processes.credentials import DAY_S, Credentials


def members_by_peer(dashboard: Dashboard) -> dict[str, str]:
    return {row.peer: row.member for row in dashboard.view().peers}


def shows_region(dashboard: Dashboard, name: str) -> bool:
    run = dashboard.view().run
    return run is not None and name in run.regions


def test_member_is_admitted_and_its_peer_revoked_while_the_run_continues(cleanup: ExitStack, tmp_path: Path) -> None:
    credentials = Credentials(tmp_path / "credentials")
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    cleanup.callback(bootstrap.kill)
    fleet = Fleet(credentials, bootstrap, tmp_path / "fleet", stand_ins=credentials.peers)
    cleanup.callback(fleet.end)
    fleet.start_all()
    first_peers = [fleet[name] for name in credentials.members]

    # All members sign an amendment that adds the member "di", and it is given to one peer.
    new_member = Identity.generate()
    first_rules = Rules.genesis(credentials.charter)
    signers = list(credentials.members.values())
    members = (*credentials.charter.members, Member(name="di", key=new_member.peer_id))
    admission = make_amendment(first_rules, signers, members=members, reason="di joins the consortium")
    (fleet["ada"].state / "governance" / "di joins.json").write_bytes(admission)
    for peer in first_peers:
        peer.wait_for(events.RulesInForce, lambda event: event.epoch == 1)
    fleet["cy"].wait_for_round(fleet["cy"].round + 1)

    # The new member's peer joins. It learns the amendment from the bootstrap node, which got it from the others.
    newcomer_id = credentials.peers["dee"].peer_id
    charter = apply_document(first_rules, admission).charter
    passport = passports.issue(
        new_member, charter, newcomer_id, "DE", charter.run.expires, unix_s(), run=credentials.run_id
    )
    passport_path = tmp_path / "di.passport"
    write_document(passport_path, passports.encode(passport), PassportError)
    newcomer = fleet.start("dee", "--passport", passport_path)
    newcomer.wait_for_updates_of([newcomer_id])
    assert newcomer.events_of(events.NodeStarted)[-1].member == "di"
    with closing(Dashboard(bootstrap.start())) as dashboard:
        wait_for("the newcomer on a stranger's dashboard", lambda: members_by_peer(dashboard).get(newcomer_id) == "di")

    # The member revokes that passport, which ends the peer with a short message.
    revoked = make_revocation(credentials.run_id, new_member.peer_id, [new_member], passport=passports.digest(passport))
    (fleet["bo"].state / "governance" / "stolen.json").write_bytes(revoked)
    assert newcomer.end() == 1
    assert "no longer admits this peer (revoked)" in newcomer.stderr
    assert newcomer.stderr.count("\n") <= 2

    # The others continue without it, and agree on the state.
    later_round = max(peer.round for peer in first_peers) + 2
    for peer in first_peers:
        peer.wait_for_round(later_round)
        assert newcomer_id not in peer.events_of(events.RoundCommitted)[-1].peers
    assert len(digests_by_round(*first_peers)[later_round]) == 1


def test_doctor_and_dashboard_respect_an_extended_expiry(cleanup: ExitStack, tmp_path: Path) -> None:
    # The founding charter has expired already, because `Credentials` dates it ten seconds back.
    credentials = Credentials(tmp_path / "credentials")
    created_s = credentials.charter.run.created
    credentials.charter = change_charter(credentials.charter, run={"expires": created_s + 5})
    credentials.sign(credentials.charter, credentials.charter_path)

    # The bootstrap node has an amendment that extends the run. Its new region shows when a dashboard has applied it.
    regions = (*credentials.charter.regions, Region(name="africa", jurisdictions=("KE",)))
    signers = list(credentials.members.values())
    extension = make_amendment(
        Rules.genesis(credentials.charter), signers, run={"expires": created_s + DAY_S}, regions=regions
    )
    governance = tmp_path / "bootstrap" / "governance"
    governance.mkdir(parents=True)
    (governance / "longer.json").write_bytes(extension)
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    cleanup.callback(bootstrap.kill)
    address = bootstrap.start()

    doctor = run_as_process("doctor", "--join", address, "--listen", LOOPBACK, "--json")
    verdicts = {finding["check"]: finding["verdict"] for finding in json.loads(doctor.stdout)["findings"]}
    assert verdicts["charter"] == "good"

    with closing(Dashboard(address)) as dashboard:
        wait_for("the amended charter", lambda: shows_region(dashboard, "africa"))
        assert not any("the run is over" in remark for remark in dashboard.view().remarks)
