"""`tapestry join --cluster FOLDER` runs a *gateway*: a peer whose training is done by a job on a cluster.

The gateway exchanges weights with the job through the folder, and never sees the job's text. Its data policy therefore
only declares what that text is. Because Tapestry cannot sandbox the job, the isolation level is at most "site", which
means that the site vouches for it.
"""

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from peers.cli.enrolment import _Enrolment, _text_restrictions
from peers.machine.accelerator import cpu
from peers.machine.sandbox_level import AllowedLevels, choose_level
from peers.running.options import PeerOptions
from peers.running.supervisor import STEP_LIMIT_S
from swarm import events
from swarm.charter.model import Adapter
from swarm.errors import UsageError
from swarm.node.training import messages
from swarm.node.training.reports import Reports
from swarm.sovereignty.auditing.disclosure import Disclosure
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.permit import Kind
from swarm.vector.grid import Grid
from tests.governing import change_charter
from tests.simulated.acceptance.gated_peer import dataset_table
from tests.unit.peers.machine.charters import large_charter
from tests.unit.peers.running.command_lines import BY_INVITE_AND_BY_ADDRESS, INVITE
from tests.unit.peers.running.members_machine import MembersMachine

CHARTER = change_charter(large_charter(), model={"config_json": '{"model_type": "llama"}'})
DATA = Path("site/text")
STATE = Path("home/state")
GATEWAY_OPTIONS = f"--cluster folder --data {DATA}"
DIFFERENTIAL_PRIVACY = "[dp]\nepsilon = 8.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n"


def write_policy(*parts: str) -> None:
    (DATA / "policy.toml").write_text("\n".join(("version = 2", *parts)))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MembersMachine:
    """A gateway's host, whose data folder has only a policy for the open data set "letters"."""
    monkeypatch.chdir(tmp_path)
    DATA.mkdir(parents=True)
    STATE.parent.mkdir()
    write_policy(dataset_table())
    return MembersMachine(monkeypatch, CHARTER, command=f"join --state {STATE} --anyway")


@BY_INVITE_AND_BY_ADDRESS
def test_gateway_needs_only_a_policy_and_is_bound_by_all_its_data_sets(host: MembersMachine, run_locator: str) -> None:
    letters = dataset_table(uses='["shared-base"]', privacy="secagg")
    exams = dataset_table(name="exams", label="sovereign", residency="FR", uses='["evaluation"]')
    write_policy('isolation = "site"', letters, exams)

    outcome = host.run(f"{run_locator} {GATEWAY_OPTIONS} --threads 2")

    assert outcome.exit_code == 0, outcome
    assert 'records "site"' in outcome.stdout
    assert "float32 mode" not in outcome.stdout
    assert "trainer" not in outcome.stdout

    # Nothing keeps the job from mixing its data sets, so updates and scores each carry the restrictions of both.
    (peer,) = host.started
    for restrictions in (peer.node.restrictions, peer.node.held_out):
        assert restrictions.label == "sovereign"
        assert restrictions.residency == {"FR"}
        assert restrictions.privacy == {"secagg"}
    assert peer.node.restrictions.uses == {"shared-base"}
    assert peer.node.held_out.uses == {"evaluation"}

    # The gateway reads no text: neither the member's nor the run's.
    (data_set,) = peer.node.data
    assert data_set.name == "letters"
    assert data_set.digest == ""
    assert peer.node.is_gateway
    assert not peer.node.corpora_bytes
    assert DATA.absolute() not in peer.trainer.readable(Path(peer.node.state))
    assert peer.trainer.hidden == (DATA.absolute(), Path("folder").absolute())
    assert peer.trainer.options.threads_of_rank == 2


def test_a_stop_waits_for_an_idle_gateway_while_its_job_ends_a_step(host: MembersMachine) -> None:
    supervisor = host.start(f"{INVITE} {GATEWAY_OPTIONS}").supervisor

    assert not supervisor._is_node_overdue(since_asked_s=60)
    assert supervisor._is_node_overdue(since_asked_s=STEP_LIMIT_S + 1)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        # The job can write to the cluster's folder, so that must not contain the peer's own files.
        ("--cluster home", "the state folder"),
        ("--cluster home/folder --state home", "the state folder"),
        ("--cluster keys", "the key keys/peer"),
        ("--cluster link-to-keys", "the key keys/peer"),
        ("--cluster site", "the data"),
        ("--cluster site/text --data keys --policy site/text/policy.toml", "the policy"),
        ("--cluster site/text --data keys", "which the job could change"),
        # These paths are not what they should be.
        ("--cluster passport", "no folder"),
        ("--cluster unmounted/folder", "no folder"),
        ("--data keys", "save the text above"),
        # These options are for a trainer on this machine.
        ("--no-trainer --trainer python", "leave out --trainer, --no-trainer"),
        ("--hours 22-7 --device cuda --rung lean", "leave out --hours, --device, --memory-mode"),
    ],
)
def test_options_that_cannot_work_are_refused_at_once(host: MembersMachine, options: str, cause: str) -> None:
    Path("link-to-keys").symlink_to("keys")

    outcome = host.run(f"{INVITE} {GATEWAY_OPTIONS} {options}")

    assert outcome.exit_code != 0
    assert cause in outcome.stderr
    assert not STATE.exists()


@pytest.mark.parametrize(
    ("policy", "cause"),
    [
        (['isolation = "system call filter"', dataset_table()], 'write isolation = "site"'),
        ([DIFFERENTIAL_PRIVACY, dataset_table(privacy="dp")], "letters demands differential privacy"),
        ([dataset_table(), dataset_table(name="own", uses='["sovereign-build"]')], "own is not for shared-base"),
        (["dataset = []"], "name the text"),
    ],
    ids=["sandbox", "differential privacy", "text for another use", "no data set"],
)
def test_policy_that_no_cluster_job_can_satisfy_is_refused_at_once(
    host: MembersMachine, policy: list[str], cause: str
) -> None:
    write_policy(*policy)

    outcome = host.run(f"{INVITE} {GATEWAY_OPTIONS}")

    assert outcome.exit_code == 1
    assert cause in outcome.stderr
    assert not STATE.exists()


@BY_INVITE_AND_BY_ADDRESS
def test_a_members_run_needs_a_policy(host: MembersMachine, run_locator: str) -> None:
    assert "nothing labels the job's text: give --data" in host.run(f"{run_locator} --cluster folder").stderr


@pytest.mark.usefixtures("host")
def test_a_member_learns_before_it_signs_whether_its_job_can_train() -> None:
    """An invited member *enrols* by signing the charter, after checking that it could take part."""
    write_policy(dataset_table(label="sovereign", residency="FR"))
    options = PeerOptions(cluster=Path("folder"), data=DATA)
    invitation = Mock(country="FR")
    enrolment = _Enrolment(options, invitation, expected_fingerprint="")
    with_own_model = change_charter(CHARTER, model={"config_json": "", "named_tensors": True})
    unusable_charters = {
        "an adapter": change_charter(CHARTER, model={"adapter": Adapter(rank=8)}),
        "its model's tensors": change_charter(CHARTER, model={"config_json": ""}),
        "mode gradient": change_charter(CHARTER, training={"mode": "gradient"}),
        "differential privacy": change_charter(CHARTER, privacy={"epsilon": 8.0}),
    }

    restrictions = _text_restrictions(options, selection=None, invitation=invitation)

    assert restrictions.residency == {"FR"}
    enrolment._check_usable(with_own_model, restrictions)
    for cause, charter in unusable_charters.items():
        with pytest.raises(UsageError, match=cause):
            enrolment._check_usable(charter, restrictions)


@pytest.mark.parametrize(
    ("gateways_sandbox", "demanded", "recorded", "denial_code"),
    [
        pytest.param("confined", "site", "site", None, id="site is met"),
        pytest.param("confined", "system call filter", "site", "isolation_too_low", id="nothing above site is"),
        pytest.param("none", "site", "none", "isolation_too_low", id="a gateway without a sandbox"),
    ],
)
def test_a_gateways_sandbox_counts_for_site_at_most(
    gateways_sandbox: str, demanded: str, recorded: str, denial_code: str | None
) -> None:
    policy = ActivePolicy("", Restrictions(isolation=demanded))
    gate = Gate(region="eu", label=Label.OPEN, min_contributors=1, policy=policy)
    emitted: list[events.AnyEvent] = []
    ledger = Mock()
    receive_from_trainer = Reports(emitted.append, ledger, startup=Mock(), private=None, is_gateway=True)
    receive_from_trainer.attach_gate(gate)

    receive_from_trainer(messages.Confined(isolation=gateways_sandbox, detail=""))
    receive_from_trainer(messages.TrainerHello(schema_digest=""))

    # The policy gate judges updates by the recorded level.
    denial = gate.precheck_update(
        round_number=1, update_N=np.zeros(4, np.float32), grid=Grid(4, 4), max_rms=1.0, receipt=None
    )
    assert (None if denial is None else denial.code) == denial_code
    assert emitted[0].isolation == recorded

    # An auditor finds that level in the ledger, and is told that it proves nothing.
    disclosure = Disclosure()
    ledger_note = ledger.note.call_args.args[1]
    disclosure.add(Kind.DECISION, size_bytes=0, permit=ledger_note)
    summary = disclosure.summarise_ledger(entries=1, notarised=1)
    assert disclosure.sandboxes == [recorded]
    assert "cannot rule it out" in summary
    assert ("its owner's statement" in summary) == (recorded == "site")


def test_any_sandbox_meets_a_policy_that_says_site() -> None:
    allowed = AllowedLevels(is_open=True, policy_level="site")

    choice = choose_level(cpu(), ranks=1, allowed=allowed, visible_paths=())

    assert choice.level not in ("none", "site")


def test_a_trainer_without_a_sandbox_does_not_meet_a_policy_that_says_site() -> None:
    allowed = AllowedLevels(is_open=True, policy_level="site", user_level="none")

    with pytest.raises(UsageError, match='demands isolation "site"'):
        choose_level(cpu(), ranks=1, allowed=allowed, visible_paths=())


def test_question_offers_only_a_limit_that_a_gateway_accepts(host: MembersMachine) -> None:
    outcome = host.run(f"{INVITE} {GATEWAY_OPTIONS} --upload-limit 500", terminal_input="y\n")

    assert "Take part (limit: --upload-limit" in outcome.stdout, outcome.stderr
    (peer,) = host.started
    assert peer.node.upload_bps == 500_000_000
