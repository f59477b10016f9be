"""`join --cluster`: what it refuses, the settings of its node and its gateway, and the isolation level "site"."""

import shutil
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from peers.cli.app import app
from peers.cli.enrolment import _Enrolment, _text_restrictions
from peers.machine.accelerator import cpu
from peers.machine.sandbox_level import AllowedLevels, choose_level
from peers.running import supervisor
from peers.running.options import PeerOptions
from swarm import events
from swarm.charter import passport as passports
from swarm.charter.model import Adapter
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.node.lifecycle.preflight_process import Findings
from swarm.node.training import messages
from swarm.node.training.reports import Reports
from swarm.sovereignty.auditing.disclosure import Disclosure
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.permit import Kind
from swarm.vector.grid import Grid
from tests.simulated.acceptance.gated_peer import dataset_table
from tests.unit.charter import samples
from tests.unit.peers.machine.charters import large_charter, write_signed_charter
from tests.unit.peers.running.command_lines import PEER
from tests.unit.peers.running.samples import INVITE
from tests.unit.peers.running.ways_to_start import WAYS_IN

CHARTER = replace(large_charter(), model=replace(large_charter().model, config_json='{"model_type": "llama"}'))
LINE = f"{INVITE} --cluster folder --data site/text"
DP = "[dp]\nepsilon = 8.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n"


def label(*parts: str) -> None:
    Path("site/text/policy.toml").write_text("\n".join(("version = 2", *parts)))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Runs command lines for a member that has a policy and no text. Its node gets the charter, and ends."""
    monkeypatch.chdir(tmp_path)
    for name in ("site/text", "keys", "home"):
        Path(name).mkdir(parents=True)
    label(dataset_table())
    charter = write_signed_charter(tmp_path, CHARTER)
    PEER.save(tmp_path / "keys/peer")
    signed = passports.issue(samples.ADA, CHARTER, PEER.peer_id, "FR", unix_s() + 86_400, unix_s())
    Path("pass").write_bytes(passports.encode(signed))
    begin = "join --identity keys/peer --passport pass --state home/state --anyway"
    seen = SimpleNamespace(type=lambda line: CliRunner().invoke(app, f"{begin} {line}", catch_exceptions=False))

    def scout(config: Any, *_: object) -> object:
        shutil.copy(charter, config.state)
        return nullcontext(SimpleNamespace(found=lambda: Findings(peer_id=PEER.peer_id)))

    def run(peer: Any) -> None:
        path = shutil.copy(charter, peer.settings.state)
        ready = events.CharterReady(path=path, run_id="", parameters=1, trust="pinned")
        peer._on_event(events.Stamped(at=0, event=ready))
        seen.peer = peer

    monkeypatch.setattr("peers.running.by_invite.PreflightProcess", scout)
    monkeypatch.setattr("peers.running.supervisor.Peer.run", run)
    monkeypatch.setattr("peers.running.run.stop_on_signals", lambda stop: None)
    return seen


@WAYS_IN
def test_gateway_needs_only_a_policy_and_is_bound_by_all_its_data_sets(host: Any, way_in: str) -> None:
    exams = dataset_table(name="exams", label="sovereign", residency="FR", uses='["evaluation"]')
    label('isolation = "site"', dataset_table(uses='["shared-base"]', privacy="secagg"), exams)
    result = host.type(f"{way_in} --cluster folder --data site/text --threads 2")
    assert result.exit_code == 0, result.output
    assert 'records "site"' in result.stdout, result.output
    assert "float32 mode" not in result.stdout
    assert "trainer" not in result.stdout
    node = host.peer.settings
    training = host.peer._training
    text = Path("site/text").absolute()
    for bound, use in ((node.restrictions, "shared-base"), (node.held_out, "evaluation")):
        assert (bound.label, bound.residency, bound.privacy, bound.uses) == ("sovereign", {"FR"}, {"secagg"}, {use})
    assert [(each.name, each.digest) for each in node.data] == [("letters", "")]
    assert node.is_gateway
    assert not node.corpora_bytes
    assert training.options.threads_of_rank == 2
    assert text not in training.readable(Path(node.state))
    assert training.hidden == (text, Path("folder").absolute())


def test_a_stop_waits_for_an_idle_gateway(host: Any) -> None:
    host.type(LINE)
    assert not host.peer._is_node_overdue(60)
    assert host.peer._is_node_overdue(supervisor.STEP_LIMIT_S + 1)


@pytest.mark.parametrize(
    ("more", "cause"),
    [
        ("--cluster home", "the state folder"),
        ("--cluster home/folder --state home", "the state folder"),
        ("--cluster keys", "the key keys/peer"),
        ("--cluster link", "the key keys/peer"),
        ("--cluster site", "the data"),
        ("--cluster site/text --data keys --policy site/text/policy.toml", "the policy"),
        ("--cluster site/text --data keys", "which the job could change"),
        ("--cluster pass", "no folder"),
        ("--cluster unmounted/folder", "no folder"),
        ("--data keys", "save the text above"),
        ("--no-trainer --trainer python", "leave out --trainer, --no-trainer"),
        ("--hours 22-7 --device cuda --rung lean", "leave out --hours, --device, --memory-mode"),
    ],
)
def test_options_that_cannot_work_are_refused_at_once(host: Any, more: str, cause: str) -> None:
    Path("link").symlink_to("keys")
    result = host.type(f"{LINE} {more}")
    assert result.exit_code, result.output
    assert cause in result.stderr, result.output
    assert not Path("home/state").exists(), result.output


@pytest.mark.parametrize(
    ("policy", "cause"),
    [
        (('isolation = "system call filter"', dataset_table()), 'write isolation = "site"'),
        ((DP, dataset_table(privacy="dp")), "letters demands differential privacy"),
        ((dataset_table(), dataset_table(name="own", uses='["sovereign-build"]')), "own is not for shared-base"),
        (("dataset = []",), "name the text"),
    ],
)
def test_policy_that_no_cluster_job_can_satisfy_is_refused_at_once(
    host: Any, policy: tuple[str, ...], cause: str
) -> None:
    label(*policy)
    result = host.type(LINE)
    assert result.exit_code == 1, result.output
    assert cause in result.stderr, result.output
    assert not Path("home/state").exists(), result.output


@WAYS_IN
def test_a_members_run_needs_a_policy(host: Any, way_in: str) -> None:
    assert "nothing labels the job's text: give --data" in host.type(f"{way_in} --cluster folder").stderr


def test_a_member_learns_before_it_signs_whether_its_job_can_train(host: Any) -> None:
    label(dataset_table(label="sovereign", residency="FR"))
    options = PeerOptions(cluster=Path("folder"), data=Path("site/text"))
    invitation = Mock(country="FR")
    bound = _text_restrictions(options, None, invitation)
    check = _Enrolment(options, invitation, "")._check_usable
    assert bound.residency == {"FR"}
    check(replace(CHARTER, model=replace(CHARTER.model, config_json="", named_tensors=True)), bound)
    for cause, change in {
        "an adapter": {"model": replace(CHARTER.model, adapter=Adapter(rank=8))},
        "its model's tensors": {"model": replace(CHARTER.model, config_json="")},
        "mode gradient": {"training": replace(CHARTER.training, mode="gradient")},
        "differential privacy": {"privacy": replace(CHARTER.privacy, epsilon=8.0)},
    }.items():
        with pytest.raises(UsageError, match=cause):
            check(replace(CHARTER, **change), bound)


@pytest.mark.parametrize(
    ("reached", "demanded", "recorded", "code"),
    [
        ("confined", "site", "site", None),
        ("confined", "system call filter", "site", "isolation_too_low"),
        ("none", "site", "none", "isolation_too_low"),
    ],
)
def test_a_gateways_sandbox_counts_for_site_at_most(reached: str, demanded: str, recorded: str, code: Any) -> None:
    gate = Gate(
        region="eu", label=Label.OPEN, min_contributors=1, policy=ActivePolicy("", Restrictions(isolation=demanded))
    )
    seen = []
    ledger = Mock()
    audit = Disclosure()
    reports = Reports(seen.append, ledger, Mock(), None, is_gateway=True)
    reports.attach_gate(gate)
    reports(messages.Confined(reached, ""))
    reports(messages.TrainerHello(""))
    denied = gate.precheck_update(
        round_number=1, update_N=np.zeros(4, np.float32), grid=Grid(4, 4), max_rms=1.0, receipt=None
    )
    assert (denied and denied.code) == code
    audit.add(Kind.DECISION, 0, ledger.note.call_args.args[1])
    assert audit.sandboxes == [seen[0].isolation] == [recorded]
    assert "cannot rule it out" in audit.summarise_ledger(1, 1)
    assert ("its owner's statement" in audit.summarise_ledger(1, 1)) == (recorded == "site")


def test_any_sandbox_meets_a_policy_that_says_site() -> None:
    assert choose_level(cpu(), 1, AllowedLevels(is_open=True, policy_level="site"), ()).level not in ("none", "site")
    with pytest.raises(UsageError, match='demands isolation "site"'):
        choose_level(cpu(), 1, AllowedLevels(is_open=True, policy_level="site", user_level="none"), ())
