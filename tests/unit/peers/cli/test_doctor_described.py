"""`tapestry doctor` for a machine that is only described."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from peers.cli.app import app
from tests.lab.sizes.rows import MODELS
from tests.unit.peers.machine.charters import large_charter, write_signed_charter

PC = ("--gpu-gb", "12", "--memory-gb", "32")


@pytest.fixture(autouse=True)
def no_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (
        "needs.plan_here",
        "machine.all_findings",
        "sandbox.check_trainer",
        "machine.check_ports",
        "network.check_network",
    ):
        monkeypatch.setattr(f"peers.tools.doctor.{name}", lambda *_: pytest.fail("this machine was probed"))


def doctor(*words: object) -> Result:
    return CliRunner().invoke(app, ["doctor", *map(str, words)])


def said(*words: object) -> tuple[int, dict[str, Any]]:
    result = doctor(*words, "--json")
    return result.exit_code, json.loads(result.stdout)


def test_config_may_be_a_file_or_its_folder(tmp_path: Path) -> None:
    row = MODELS["Qwen2.5-3B"]
    (tmp_path / "config.json").write_text(row.config_json)
    code, fitting = said("--config", tmp_path / "config.json", *PC)
    assert (code, fitting["fits"], fitting["rung"], fitting["placement"]["state"]) == (0, True, "streamed", "files")
    assert fitting["needs"]["parameters"] == row.parameters
    assert fitting["written_gb_per_day"] > 100
    code, small = said("--config", tmp_path, "--gpu-gb", 12, "--memory-gb", 16)
    assert (code, small["fits"], small["rung"]) == (1, False, None)
    assert "these needs are those of the streamed mode" in str(small["findings"])


def test_predicts_gateway_needs_for_235_billion_parameters(tmp_path: Path) -> None:
    sizes = {"hidden_size": 4096, "num_hidden_layers": 94, "num_attention_heads": 64, "head_dim": 128}
    experts = {"model_type": "qwen3_moe", "num_experts": 128, "moe_intermediate_size": 1536}
    (tmp_path / "config.json").write_text(json.dumps(sizes | experts))
    found = said("--config", tmp_path, *PC)[1]
    gateway = found["gateway"]
    parameters = found["needs"]["parameters"]
    fragment = parameters / gateway["fragments"]
    stacked = 2 * 128 * 4096 * 1536
    assert round(parameters / 1e9) == 235
    assert fragment < 3e9
    assert gateway["folder_round_bytes"] == pytest.approx(8 * fragment)
    assert gateway["least_memory_bytes"] == pytest.approx(16 * stacked + 0.9e9, rel=1e-3)
    assert 4 * parameters <= gateway["download_bytes"] < gateway["memory_bytes"] < gateway["disk_bytes"]
    assert [each["found"].split()[0] for each in found["findings"] if "gateway" in each["check"]] == ["predicted"] * 5


def test_predicts_needs_of_a_charter_on_a_cpu(tmp_path: Path) -> None:
    code, found = said("--charter", write_signed_charter(tmp_path, large_charter()), "--gpu-gb", 0, "--memory-gb", 12)
    assert (code, found["rung"], found["needs"]["accelerator_bytes"]) == (0, "lean", 0)


def test_without_a_model_it_names_the_largest_of_each_memory_mode() -> None:
    lines = doctor(*PC).stdout.splitlines()
    assert [line.split()[1] for line in lines] == ["float32", "lean", "streamed"]
    assert all("of writes a day" in line for line in lines)
    assert "billion" in lines[1]
    assert "in files" in lines[2]


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--gpu-gb 12", "--memory-gb"),
        ("--gpu-gb -1 --memory-gb 8", "0 for a CPU"),
        ("--gpu-gb nan --memory-gb 8", "0 for a CPU"),
        ("--gpu-gb 8 --memory-gb 0", "--memory-gb 0: give"),
        ("--gpu-gb 8 --memory-gb inf", "--memory-gb inf: give"),
        ("--gpu-gb 8 --memory-gb 8 --device cpu", "another machine"),
        ("--gpu-gb 8 --memory-gb 8 --config a --charter b", "leave out --config"),
        ("--gpu-gb 8 --memory-gb 8 --config /nowhere", "does not exist"),
    ],
)
def test_bad_options_are_refused(words: str, cause: str) -> None:
    result = doctor(*words.split())
    assert result.exit_code == 2
    assert cause in result.stderr
    assert not result.stdout


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("{", "is not JSON"),
        ("[]", "model_type"),
        ('{"model_type": "nothing"}', "transformers refuses"),
        ('{"model_type": "llama", "num_hidden_layers": 1000000}', "num_hidden_layers"),
    ],
)
def test_a_bad_config_is_refused(text: str, cause: str, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(text)
    result = doctor("--config", tmp_path, *PC)
    assert result.exit_code == 1
    assert cause in result.stderr
    assert not result.stdout
