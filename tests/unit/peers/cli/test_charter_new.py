"""`tapestry charter new` writes a charter from its options, or refuses in terms of the options that were typed.

Besides the charter it writes the model's initial weights. `--founder` names a key that must sign the charter, and
`--genesis` a peer that votes in the first round. The charter's `Recipe` holds the inner optimizer's hyperparameters.
"""

import os
import re
import shlex
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from peers.cli import arguments
from peers.cli.app import app
from peers.founding.charter import OPTION_BY_KEY
from swarm.charter import files
from swarm.charter.manifest import Charter, RateDecay, Recipe
from swarm.charter.signing import SignedCharter
from swarm.errors import ModelError
from tests.command_line import tapestry
from tests.governing import change_charter
from tests.simulation import peer_identity
from tests.unit.charter import samples
from tests.unit.peers.cli.commands import COMMANDS
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_command
from tests.unit.peers.cli.sample_model import write_tiny_config

CONFIG = Path("model.json")
FIRST_VOTER = samples.PEERS[0].peer_id
NEW_CHARTER = (
    f"charter new run.toml --name spring --config {CONFIG} --region eu=DE,FR --member Ada={samples.ADA.peer_id} "
    f"--founder {samples.FOUNDERS[0].peer_id} --genesis {FIRST_VOTER}"
).split()
"""A complete command line, to which tests add options."""
USUAL_RECIPE = Recipe(beta2=0.95, decays_vectors=False, max_grad_norm=1.0, warmup_steps=10)


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_tiny_config(tmp_path)


def read_charter(name: str = "run.toml") -> Charter:
    return files.read(Path(name)).charter


@pytest.mark.parametrize(
    ("options", "old_rules"),
    [
        ("", "unverified means"),
        ("--open", "unverified means, the quorum `available`"),
        (
            f"--aggregation secure_sum --member Bo={peer_identity(7).peer_id} --member Cy={peer_identity(8).peer_id}",
            "unverified means, secure sums without groups",
        ),
    ],
)
def test_new_charter_names_its_old_rules(options: str, old_rules: str) -> None:
    output = " ".join(tapestry(*NEW_CHARTER, *options.split()).split())

    assert f"this charter has old rules: {old_rules}. `tapestry found`" in output


def test_new_charter_with_verified_means_has_no_old_rules() -> None:
    assert "old rules" not in tapestry(*NEW_CHARTER, "--faults", 0)


@pytest.mark.parametrize(
    ("options", "code", "cause"),
    [
        ("--member Bo", 2, "--member"),
        ("--member Bo=QmBo", 2, "--member"),
        ("--witness nobody", 2, "--witness"),
        ("--adopt base.safetensors", 2, "either --config or --adopt"),
        ("--mode federated", 2, "federated"),
        ("--inner-steps ten", 2, "--inner-steps"),
        ("--inner-steps 0", 2, "--inner-steps"),
        ("--region asia=DE", 1, "jurisdiction DE"),
        ("--cap-percent 50", 1, "below 100 %"),
        ("--faults 1", 1, "needs 4 votes"),
        ("--faults 1 --quorum committee", 1, "--faults 0"),
        ("--faults -1", 2, "--faults"),
        ("--threshold 2", 1, "founders.threshold"),
        ("--outer-lr nan", 1, "outer.lr"),
        (f"--genesis {samples.ADA.peer_id}", 1, "runs no peer"),
        ("--chunk-elements 1000", 1, "chunk_elements"),
    ],
)
def test_invalid_charter_is_not_written(options: str, code: int, cause: str) -> None:
    assert cause in expect_refusal(*NEW_CHARTER, *options.split(), code=code)
    assert os.listdir() == [CONFIG.name]


@pytest.mark.parametrize(
    ("options", "recipe", "decay"),
    [
        # The learning rate warms up for a fifth of a round's 50 steps, or for 1 % of the run if that is more.
        # It decays over the last fifth of the rounds, and over at least one.
        ("", USUAL_RECIPE, RateDecay()),
        ("--rounds 20", USUAL_RECIPE, RateDecay(from_round=17, rounds=4)),
        ("--rounds 100", replace(USUAL_RECIPE, warmup_steps=50), RateDecay(from_round=81, rounds=20)),
        ("--rounds 3", USUAL_RECIPE, RateDecay(from_round=3, rounds=1)),
        ("--inner-optimizer muon", replace(USUAL_RECIPE, optimizer="muon"), RateDecay()),
        # This mode averages gradients, and so has no inner optimizer.
        ("--mode gradient", Recipe(), RateDecay()),
    ],
)
def test_new_charter_has_hyperparameters_for_its_inner_steps(options: str, recipe: Recipe, decay: RateDecay) -> None:
    tapestry(*NEW_CHARTER, "--min-contributors", 1, "--inner-steps", 50, *options.split())

    charter = read_charter()
    assert charter.training.recipe == recipe
    assert charter.lr_decay == decay
    assert charter.needs == "0.12"  # the oldest release that can take part
    shows_clipping = "gradients clipped to 1;" in tapestry("charter", "show", "run.toml")
    assert shows_clipping == (recipe.max_grad_norm == 1.0)


@pytest.mark.parametrize(
    ("options", "named_options"),
    [
        ("--mode gradient --rounds 9", ["--mode", "--inner-optimizer", "--rounds"]),
        ("--min-contributors 1", ["--min-contributors", "--single-update-may-cross"]),
        ("--levels 1", ["--levels", "--single-update-may-cross"]),
        ("--outer-momentum 1", ["--outer-momentum"]),
        ("--initial-rms 0 --aggregation secure_sum", ["--initial-rms"]),
        ("--cap-percent 50", ["--cap-percent"]),
        ("--privacy-delta 0.5", ["--privacy-delta"]),
        ("--quorum available", ["--quorum"]),
        ("--threshold 9", ["--threshold"]),
        ("--data-licence ' '", ["--data-licence"]),
    ],
)
def test_a_refused_charter_names_the_options_behind_its_keys(options: str, named_options: list[str]) -> None:
    refusal = expect_refusal(*NEW_CHARTER, "--region", "asia=JP", *shlex.split(options))

    for option in named_options:
        assert f"({option})" in refusal


def test_members_become_founders_and_are_warned_of_too_small_regions() -> None:
    options = ["--name", "x", "--config", CONFIG, "--genesis", FIRST_VOTER, "--region", "de=DE"]
    assert "--member or --founder" in expect_usage_error("charter", "new", "none.toml", *options)
    keys = tuple(identity.peer_id for identity in samples.FOUNDERS)
    options += [f"--member=m{number}={key}" for number, key in enumerate(keys)]
    remedy = "--aggregation secure_sum --mask-across-regions"

    # Three members are enough for one region, but too few for two, unless their updates are masked together.
    one_region = tapestry("charter", "new", "one.toml", *options)
    two_regions = tapestry("charter", "new", "two.toml", *options, "--region", "fr=FR")
    with_remedy = tapestry("charter", "new", "masked.toml", *options, "--region", "fr=FR", *remedy.split())

    assert read_charter("one.toml").founders.keys == keys
    assert remedy not in one_region
    assert remedy in two_regions
    assert remedy not in with_remedy


def test_rounds_are_timed_only_when_asked() -> None:
    ada = samples.ADA.peer_id
    bo = samples.BO.peer_id
    common = f"--name x --region eu=DE --founder {ada} --member a={ada} --genesis a={FIRST_VOTER} --config {CONFIG}"

    def write_charter(name: str, options: str) -> str:
        return run_command("charter", "new", name, *common.split(), *options.split()).output

    # A round is due after a number of steps, unless --round-seconds is given.
    write_charter("counted.toml", "--quorum committee")
    write_charter("waiting.toml", "--round-seconds 30 --wait")
    for name, due in {"counted.toml": "steps", "waiting.toml": "seconds"}.items():
        charter = read_charter(name)
        assert charter.training.due == due
        assert charter.training.waits is True
        assert charter.needs == "0.12"

    # Two members vote by majority, so they are advised to add a witness: a third voter without a model.
    assert "witness" not in write_charter("one-member.toml", "--round-seconds 30")
    assert "add a witness" in write_charter("two-members.toml", f"--round-seconds 30 --member b={bo}")
    for name, quorum in {"one-member.toml": "committee", "two-members.toml": "majority"}.items():
        charter = read_charter(name)
        assert charter.quorum.kind == quorum
        assert charter.weights.policy == "tokens"
        assert charter.training.round_seconds == 30


def test_only_the_option_faults_turns_on_verification_and_a_witness_can_be_the_fourth_vote() -> None:
    more_members = ("--member", f"Bo={samples.BO.peer_id}", "--member", f"Cy={samples.CY.peer_id}")
    four_votes = (*more_members, "--witness", samples.PEERS[1].peer_id)

    tapestry(*NEW_CHARTER, *four_votes)
    output = tapestry("charter", "new", "tolerant.toml", *NEW_CHARTER[3:], *four_votes, "--faults", 1)

    usual = read_charter()
    assert (usual.quorum.faults, usual.reduce.verified, usual.needs) == (0, False, "0.12")
    tolerant = read_charter("tolerant.toml")
    assert (tolerant.quorum.faults, tolerant.reduce.verified, tolerant.needs) == (1, True, "0.12")
    assert "a round needs 3 of 4 votes" in output


def test_option_table_has_only_keys_of_the_charter() -> None:
    """`OPTION_BY_KEY` lets a refusal name the option that sets a charter's key."""
    tables: dict[str, Any] = msgspec.to_builtins(samples.charter())
    charter_keys = set(tables)
    for table, values in tables.items():
        if isinstance(values, dict):
            charter_keys |= {f"{table}.{key}" for key in values}
    absent_from_the_sample = {
        "outer": ["kind", "momentum"],
        "aggregation": ["kind", "initial_rms", "across_regions"],
        "quality": ["kind", "tolerance_percent", "silence"],
        "model.adapter": ["kind", "rank", "targets"],
    }
    for table, keys in absent_from_the_sample.items():
        charter_keys |= {f"{table}.{key}" for key in keys}

    assert set(OPTION_BY_KEY) <= charter_keys


def test_option_table_has_every_option_that_sets_a_single_key() -> None:
    visible_options = {option.opts[0] for option in COMMANDS["charter new"].params if not option.hidden}
    without_single_key = {"out", "--adopt", "--corpus", "--open", "--mixed", "--seed", "--json"}
    without_single_key |= {"--link-mbit", "--phase-seconds", "--chat-template"}
    only_in_tapestry_found = {"--description", "--contact", "--install-from", "--page"}

    assert set(OPTION_BY_KEY.values()) - only_in_tapestry_found == visible_options - without_single_key


def test_help_lists_the_essential_options_first() -> None:
    output = tapestry("charter", "new", "--help")

    first_section, second_heading, _ = output.partition("Who takes part")
    assert second_heading
    for option in ("--name", "--region", "--founder", "--genesis", "--member", "--config"):
        assert option in first_section
    assert len(output.splitlines()) < 160


def test_missing_or_malformed_config_is_refused() -> None:
    CONFIG.write_text("{")
    assert "not JSON" in expect_refusal(*NEW_CHARTER)

    CONFIG.unlink()
    assert "does not exist" in expect_usage_error(*NEW_CHARTER)


WINDOWS_CONFIG = '{\r\n  "model_type": "llama",\r\n  "name": "Führung"\r\n}\r\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_config_accepts_crlf_and_unicode_encodings(encoding: str) -> None:
    CONFIG.write_bytes(WINDOWS_CONFIG.encode(encoding))

    assert arguments.read_compact_json(CONFIG, "--config") == '{"model_type":"llama","name":"Führung"}'


def test_a_fault_in_the_config_is_named_with_its_line() -> None:
    CONFIG.write_bytes(WINDOWS_CONFIG.encode("cp1252"))
    with pytest.raises(ModelError, match=r"model\.json, line 3: not UTF-8 text.*save it as UTF-8"):
        arguments.read_compact_json(CONFIG, "--config")

    # Python's versions differ in the line that they blame for a trailing comma.
    CONFIG.write_text('{\n  "model_type": "llama",\n}\n')
    with pytest.raises(ModelError, match=r"model\.json, line [23], is not JSON"):
        arguments.read_compact_json(CONFIG, "--config")


def test_existing_initial_weights_are_not_overwritten() -> None:
    weights = Path("run.state0.safetensors")
    weights.write_text("precious")

    assert "exists already" in expect_usage_error(*NEW_CHARTER)
    assert weights.read_text() == "precious"


@pytest.mark.parametrize(("table", "values"), [("reduce", {"chunk_elements": 4096}), ("outer", {"momentum": 0.0})])
def test_signing_names_the_digest_that_an_edited_charter_needs(table: str, values: dict[str, object]) -> None:
    samples.FOUNDERS[0].save(Path("founder.key"))
    tapestry(*NEW_CHARTER, "--min-contributors", 1)

    def edit_and_sign(**changes: Any) -> str:
        edited = change_charter(read_charter(), **changes)
        Path("run.toml").write_text(files.encode_toml(SignedCharter(charter=edited)), "utf-8")
        result = CliRunner().invoke(app, ["charter", "sign", "run.toml", "--identity", "founder.key"])
        assert result.exit_code == 0
        return result.stderr

    (digest,) = re.findall(r"warning.*model\.state_digest to (\w{64})", edit_and_sign(**{table: values}))

    assert "warning" not in edit_and_sign(model={"state_digest": digest})
