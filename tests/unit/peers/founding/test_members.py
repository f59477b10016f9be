"""Tests `tapestry found --member`, which drafts a consortium's charter, and the differential privacy it may demand.

Each country is a *region* of its own unless `--region` joins several. A single member's update may not leave its
region, so members in different regions need a secure sum, which masks updates and takes at least three members.
"""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.cli import enrolment
from peers.data.choice import select_data
from peers.founding.pacing import ADAPTER_OUTER, OVERLAPPED_OUTER, PRETRAINED_OUTER, SHORT_RUN_OUTER
from peers.founding.presets import FROM_SCRATCH_OUTER
from peers.founding.quality_votes import SCORED_BYTES
from peers.models.scoring import MAX_SCORED_BYTES
from peers.privacy.account import ACCOUNT, Account, Charge, epsilon_of
from peers.privacy.demanded import BATCH_EXAMPLES, PLANNED_EXAMPLES, write_policy
from peers.privacy.examples import sample_rate
from peers.running.options import PeerOptions
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Admission, Charter, Mean, Nesterov, Privacy
from swarm.errors import PolicyError
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import Credentials
from swarm.sandbox.start import SCRATCH_NAME
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.policy import DpRules, read_policy
from tests.legacy_charters import legacy_charter
from tests.processes.commands import run_in_process, run_json
from tests.processes.credentials import TINY_MODEL
from tests.processes.member_texts import write_member_text
from tests.unit.peers.data import policies
from tests.unit.peers.machine.charters import large_charter, write_signed_charter
from tests.unit.peers.models.architectures import write_tiny_checkpoint

FOUND_COMMAND = ("found", "run", "--name=r", "--config=model.json", "--sequence-length=32")
TWO_MEMBERS = "--member a=DE --member b=frankreich"  # A country may be given by its code or by its name.
THREE_MEMBERS = f"{TWO_MEMBERS} --member c=es"
FOUR_MEMBERS = f"{THREE_MEMBERS} --member d=IT"
SEVEN_MEMBERS = f"{FOUR_MEMBERS} --member e=AT --member f=BE --member g=NL"
PRIVATE_CHARTER = replace(legacy_charter(1), privacy=Privacy(epsilon=3.0, noise_multiplier=2.0))


@pytest.fixture(autouse=True)
def work_in_folder_with_model_config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("model.json").write_text(json.dumps(TINY_MODEL))


def found_draft(options: str) -> Charter:
    """Run `tapestry found` with these options, and return the charter that awaits the members' signatures."""
    report = run_json(*FOUND_COMMAND, *options.split())
    assert report["draft"]
    key_files = [path.name for path in Path().rglob("*.key")]
    assert key_files == ["bootstrap.key"], "the founder keeps no key that could sign for a member"
    return files.read(Path("run/charter.toml")).charter


def test_lone_members_of_their_countries_mask_their_updates() -> None:
    charter = found_draft(THREE_MEMBERS)

    assert [region.jurisdictions for region in charter.regions] == [("DE",), ("FR",), ("ES",)]
    assert charter.aggregation.across_regions
    assert charter.aggregation.group_size == 16
    assert charter.training.due == "steps"
    assert not charter.training.waits
    assert charter.quorum.kind == "majority"
    assert charter.outer == FROM_SCRATCH_OUTER


def test_members_of_one_region_get_timed_rounds_and_a_weight_cap() -> None:
    charter = found_draft(f"{THREE_MEMBERS} --region eu=DE,FR,ES")

    assert charter.aggregation == Mean(guarded=True)
    assert charter.training.due == "seconds"
    assert charter.weights.cap_percent == 50


@pytest.mark.parametrize(
    ("options", "faults"),
    [
        pytest.param(THREE_MEMBERS, 0, id="three members"),
        pytest.param(FOUR_MEMBERS, 1, id="four members with secure sums"),
        pytest.param(f"{FOUR_MEMBERS} --region eu=DE,FR,ES,IT", 1, id="four members with plain means"),
        pytest.param(f"{FOUR_MEMBERS} --faults 0", 0, id="declined"),
        pytest.param(SEVEN_MEMBERS, 1, id="seven members"),
        pytest.param(f"{SEVEN_MEMBERS} --faults 2", 2, id="seven members who ask for more"),
    ],
)
def test_means_are_verified_and_a_fault_is_tolerated_from_four_members_on(options: str, faults: int) -> None:
    charter = found_draft(options)

    assert charter.quorum.faults == faults
    assert charter.reduce.verified
    assert charter.needs == "0.12"


def test_the_summary_and_the_charter_explain_the_faults() -> None:
    summary = run_in_process(*FOUND_COMMAND, *FOUR_MEMBERS.split(), "--region=eu=DE,FR,ES,IT").stdout

    faults = run_json("charter", "show", "run/charter.toml")["faults"]

    assert (faults["tolerated"], faults["quorum"], faults["votes"]) == (1, 3, 4)
    assert faults["summary"] in summary


def test_the_founder_can_ask_for_waiting_and_for_votes() -> None:
    report = run_json(*FOUND_COMMAND, *THREE_MEMBERS.split(), "--wait", "--votes")

    assert report["waits"]
    assert report["quality_votes"]
    assert report["plan"]["waiting_share"] > 0


def test_the_summary_says_why_members_do_not_vote() -> None:
    summary = run_in_process(*FOUND_COMMAND, *THREE_MEMBERS.split(), "--verbose").stdout

    assert "do not vote on the held-out loss, because scoring and waiting" in " ".join(summary.split())


def test_the_plan_for_votes_knows_how_much_the_trainer_scores() -> None:
    assert SCORED_BYTES == MAX_SCORED_BYTES


@pytest.mark.parametrize(
    ("wait_option", "outer", "delta_option", "delta"),
    [("--wait", SHORT_RUN_OUTER, "", 1e-6), ("", OVERLAPPED_OUTER, "--privacy-delta 1e-8", 1e-8)],
)
def test_the_noise_lets_the_budget_last_the_planned_rounds(
    wait_option: str, outer: Nesterov, delta_option: str, delta: float
) -> None:
    budget = f"--epsilon 3 {delta_option}"
    charter = found_draft(f"{THREE_MEMBERS} --secure {budget} --rounds 20 --inner-steps 5 {wait_option}")

    # All planned steps together spend nearly the whole budget of epsilon 3, and no more.
    planned_steps = 20 * 5
    assert charter.privacy.delta == delta
    whole_run = Charge(charter.privacy.noise_multiplier, sample_rate(PLANNED_EXAMPLES, BATCH_EXAMPLES), planned_steps)
    assert 2.85 < epsilon_of([whole_run], delta) <= 3
    assert not charter.quorum.island, "peers that are cut off from the others must not train on by themselves"
    assert charter.outer == outer


@pytest.mark.parametrize(
    ("privacy_option", "outer"),
    [
        pytest.param("", ADAPTER_OUTER, id="a longer outer step without privacy"),
        pytest.param("--epsilon 8", PRETRAINED_OUTER, id="the plain mean, which does not multiply the noise"),
    ],
)
def test_a_private_adapter_takes_the_plain_mean(tmp_path: Path, privacy_option: str, outer: Nesterov) -> None:
    model = write_tiny_checkpoint("llama", tmp_path / "model")
    options = f"--lora=2 {THREE_MEMBERS} --secure {privacy_option}".split()

    run_json("found", "run", "--name=r", "--adopt", model, *options)

    assert files.read(Path("run/charter.toml")).charter.outer == outer


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        pytest.param(f"{TWO_MEMBERS} --secure", "Invite a third", id="secure sum of two"),
        pytest.param(TWO_MEMBERS, "--region both=DE,FR", id="two members in two regions"),
        pytest.param(f"{THREE_MEMBERS} --faults 1", "needs 4 votes, and this run has 3", id="a fault among three"),
        pytest.param("--faults 1", "4 or more members", id="a fault without members"),
        pytest.param("--no-wait", "give --member", id="waiting without members"),
        pytest.param(f"{THREE_MEMBERS} --epsilon 8 --privacy-delta 0", "--privacy-delta", id="no delta"),
        pytest.param("--member a=DE", "2 to 256", id="one member"),
        pytest.param("--secure", "give --member", id="secure sum without members"),
        pytest.param(f"{THREE_MEMBERS} --member A=IT", "occurs 2 times", id="names differ only in case"),
        pytest.param(f"{THREE_MEMBERS} --member d=QQ", "country", id="unknown country"),
        pytest.param(f"{THREE_MEMBERS} --open", "leave out --open", id="members and volunteers"),
        pytest.param(f"{THREE_MEMBERS} --epsilon 8 --tokens 1M", "leave out --tokens", id="privacy planned by tokens"),
        pytest.param(f"{THREE_MEMBERS} --monthly-gb 50", "for a lone founder", id="members with a PC's budget"),
        pytest.param("--monthly-gb 50 --round-seconds 60", "--round-seconds out", id="a budget and a round's length"),
    ],
)
def test_impossible_member_options_are_refused_with_a_remedy(options: str, remedy: str) -> None:
    result = run_in_process(*FOUND_COMMAND, *options.split())

    assert result.returncode != 0
    assert remedy in result.stderr
    assert not Path("run").exists()


@pytest.mark.parametrize(
    ("member", "noise_multiplier"),
    [
        pytest.param("paris", 2.0, id="a policy without noise takes the charter's"),
        pytest.param("berlin", 1.0, id="a policy with noise keeps its own"),
    ],
)
def test_a_members_policy_is_only_tightened_to_meet_the_charter(member: str, noise_multiplier: float) -> None:
    data = select_data(write_member_text(member), None)

    write_policy(Path("private.toml"), data, PRIVATE_CHARTER)

    policy = read_policy(Path("private.toml"))
    assert policy.dp.epsilon == 3.0
    assert policy.dp.noise_multiplier == noise_multiplier
    assert policy.dp.unit == "sequence"
    assert policy.datasets == tuple(replace(dataset, privacy="dp") for dataset in data.rules.datasets)


def test_a_first_file_with_rows_does_not_change_the_unit_in_which_privacy_was_spent() -> None:
    options = PeerOptions(state=Path("state"), data=Path("data"))
    Path("state", SCRATCH_NAME).mkdir(parents=True)
    charter = replace(large_charter(), privacy=PRIVATE_CHARTER.privacy, needs="0.10")
    write_signed_charter(options.folder, charter).rename(options.folder / enrolment._OFFERED_CHARTER_NAME)
    Path("data").mkdir()
    policies.write_policy(Path("data"), ("texts", "open", "shared-base", ["*.jsonl"]))
    Path("data/rows.jsonl").write_text('{"text": "a row"}\n')
    assert read_policy(enrolment.with_private_policy(options).policy).dp.unit == "document"

    account = Account(options.folder / SCRATCH_NAME / ACCOUNT)
    account.count_in("sequence")
    account.charge(noise_multiplier=2.0, sample_rate=0.01)

    assert read_policy(enrolment.with_private_policy(options).policy).dp.unit == "sequence"


@pytest.mark.parametrize(
    "dp_rules",
    [None, DpRules(epsilon=3.5, noise_multiplier=1.0, max_grad_norm=1.0)],
    ids=["no privacy", "a larger epsilon"],
)
def test_a_node_refuses_less_privacy_than_the_charter_demands(dp_rules: DpRules | None) -> None:
    config = NodeConfig(join=(), state=".", jurisdiction="DE", dp=dp_rules, restrictions=Restrictions())
    credentials = Credentials(config, Path(), Identity.generate(), print)
    run = Run(replace(PRIVATE_CHARTER, admission=Admission(kind="open")))

    with pytest.raises(PolicyError, match="demands differential privacy"):
        credentials.passport(run, outlasts_run=True)


@pytest.mark.parametrize(
    ("plan_option", "valid_days"),
    [
        pytest.param("", 12, id="ten days of training, and 15 % to spare"),
        pytest.param("--rounds 8", 10, id="short plan"),
    ],
)
def test_expiry_is_extended_only_if_the_plan_fills_the_days(plan_option: str, valid_days: int) -> None:
    run = found_draft(f"{THREE_MEMBERS} --days 10 {plan_option}").run

    assert run.expires - run.created == valid_days * 86_400


@pytest.mark.parametrize(
    ("options", "rests"), [("", True), ("--keep-training", False), ("--rounds 8", False), ("--tflops 1000", False)]
)
def test_consortium_of_built_in_trainers_rests_after_its_planned_tokens(options: str, rests: bool) -> None:
    assert found_draft(f"{THREE_MEMBERS} {options}").run.rests_after_plan == rests
