"""The drafts of `found --member`, and the privacy that they may demand."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.data.choice import select_data
from peers.founding.pacing import ADAPTER_OUTER, PRETRAINED_OUTER, SHORT_RUN_OUTER
from peers.founding.presets import FROM_SCRATCH_OUTER
from peers.privacy.account import Charge, epsilon_of
from peers.privacy.demanded import BATCH_EXAMPLES, PLANNED_EXAMPLES, write_policy
from peers.privacy.examples import sample_rate
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Admission, Charter, Mean, Nesterov, Privacy
from swarm.errors import PolicyError
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import Credentials
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.policy import DpRules, read_policy
from tests.processes.commands import run_in_process, run_json
from tests.processes.credentials import TINY_MODEL
from tests.processes.member_texts import write_member_text
from tests.simulation import make_charter
from tests.unit.peers.models.architectures import write_tiny_checkpoint

FOUND = ("found", "run", "--name=r", "--config=model.json", "--sequence-length=32")
TWO = "--member a=DE --member b=frankreich"
THREE = f"{TWO} --member c=es"
PRIVATE = replace(make_charter(1), privacy=Privacy(epsilon=3.0, noise_multiplier=2.0))


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("model.json").write_text(json.dumps(TINY_MODEL))


def drafted(words: str) -> Charter:
    assert run_json(*FOUND, *words.split())["draft"]
    assert [path.name for path in Path().rglob("*.key")] == ["bootstrap.key"], "the founder keeps no power"
    return files.read(Path("run/charter.toml")).charter


def test_lone_members_of_their_countries_mask_their_updates() -> None:
    charter = drafted(THREE)
    assert [each.jurisdictions for each in charter.regions] == [("DE",), ("FR",), ("ES",)]
    assert charter.aggregation.across_regions
    assert (charter.training.due, charter.quorum.kind) == ("steps", "majority")
    assert charter.outer == FROM_SCRATCH_OUTER


def test_members_of_one_region_get_timed_rounds_and_a_weight_cap() -> None:
    charter = drafted(f"{THREE} --region eu=DE,FR,ES")
    assert (charter.aggregation, charter.training.due, charter.weights.cap_percent) == (
        Mean(guarded=True),
        "seconds",
        50,
    )


def test_the_noise_lets_the_budget_last_the_planned_rounds() -> None:
    charter = drafted(f"{THREE} --secure --epsilon 3 --rounds 20 --inner-steps 5")
    rate = sample_rate(PLANNED_EXAMPLES, BATCH_EXAMPLES)
    assert 2.85 < epsilon_of([Charge(charter.privacy.noise_multiplier, rate, 100)], 1e-6) <= 3
    assert not charter.quorum.island
    assert charter.outer == SHORT_RUN_OUTER


@pytest.mark.parametrize(("privacy", "outer"), [("", ADAPTER_OUTER), ("--epsilon 8", PRETRAINED_OUTER)])
def test_a_private_adapter_takes_the_plain_mean(tmp_path: Path, privacy: str, outer: Nesterov) -> None:
    adopted = ("--adopt", write_tiny_checkpoint("llama", tmp_path / "model"), "--lora=2")
    run_json("found", "run", "--name=r", *adopted, *f"{THREE} --secure {privacy}".split())
    assert files.read(Path("run/charter.toml")).charter.outer == outer


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        (f"{TWO} --secure", "Invite a third"),
        (TWO, "--region both=DE,FR"),
        ("--member a=DE", "2 to 256"),
        ("--secure", "give --member"),
        (f"{THREE} --member A=IT", "occurs 2 times"),
        (f"{THREE} --member d=QQ", "country"),
        (f"{THREE} --open", "leave out --open"),
        (f"{THREE} --epsilon 8 --tokens 1M", "leave out --tokens"),
    ],
)
def test_impossible_member_options_are_refused_with_a_remedy(words: str, remedy: str) -> None:
    result = run_in_process(*FOUND, *words.split())
    assert result.returncode
    assert remedy in result.stderr
    assert not Path("run").exists()


@pytest.mark.parametrize(("name", "noise"), [("paris", 2.0), ("berlin", 1.0)])
def test_a_policy_is_only_tightened(name: str, noise: float) -> None:
    choice = select_data(write_member_text(name), None)
    write_policy(Path("private.toml"), choice, PRIVATE)
    policy = read_policy(Path("private.toml"))
    assert (policy.dp.epsilon, policy.dp.noise_multiplier, policy.dp.unit) == (3.0, noise, "sequence")
    assert policy.datasets == tuple(replace(each, privacy="dp") for each in choice.rules.datasets)


@pytest.mark.parametrize("dp", [None, DpRules(epsilon=3.5, noise_multiplier=1.0, max_grad_norm=1.0)])
def test_a_node_refuses_less_privacy_than_the_charter_demands(dp: DpRules | None) -> None:
    credentials = Credentials(
        NodeConfig(join=(), state=".", jurisdiction="DE", dp=dp, restrictions=Restrictions()),
        Path(),
        Identity.generate(),
        print,
    )
    with pytest.raises(PolicyError, match="demands differential privacy"):
        credentials.passport(Run(replace(PRIVATE, admission=Admission(kind="open"))), outlasts_run=True)


@pytest.mark.parametrize(("plan", "days"), [("", 12), ("--rounds 8", 10)])
def test_expiry_is_extended_only_if_the_plan_fills_the_days(plan: str, days: int) -> None:
    run = drafted(f"{THREE} --days 10 {plan}").run
    assert run.expires - run.created == days * 86_400
