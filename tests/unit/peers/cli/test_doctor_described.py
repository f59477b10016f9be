"""`tapestry doctor --gpu-gb N --memory-gb M` predicts what a described machine can train, without probing this one.

A trainer has three *memory modes*: "float32" is the usual one, "lean" saves memory, and "streamed" keeps most of the
model outside the GPU. The JSON report has the mode under the key "rung". A *gateway* connects a cluster to a run.
"""

import json
from pathlib import Path

import pytest

from tests.command_line import tapestry
from tests.lab.sizes.rows import MODELS
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_command, run_for_json
from tests.unit.peers.machine.charters import large_charter, write_signed_charter

GAMING_PC = ("--gpu-gb", "12", "--memory-gb", "32")
THREE_BILLION = MODELS["Qwen2.5-3B"]
FLOAT_BYTES = 4


@pytest.fixture(autouse=True)
def forbid_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (
        "needs.plan_here",
        "machine.all_findings",
        "sandbox.check_trainer",
        "machine.check_ports",
        "network.check_network",
    ):
        monkeypatch.setattr(f"peers.tools.doctor.{name}", lambda *_: pytest.fail("this machine was probed"))


def write_config(folder: Path, text: str) -> Path:
    path = folder / "config.json"
    path.write_text(text)
    return path


def test_three_billion_parameters_fit_a_gaming_pc_when_streamed(tmp_path: Path) -> None:
    config = write_config(tmp_path, THREE_BILLION.config_json)

    report = run_for_json("doctor", "--config", config, *GAMING_PC)

    assert report["fits"] is True
    assert report["rung"] == "streamed"
    assert report["placement"]["state"] == "files"
    assert report["needs"]["parameters"] == THREE_BILLION.parameters
    assert report["written_gb_per_day"] > 100


def test_with_half_the_memory_they_do_not_fit(tmp_path: Path) -> None:
    write_config(tmp_path, THREE_BILLION.config_json)

    # The option also takes the config's folder.
    report = run_for_json("doctor", "--config", tmp_path, "--gpu-gb", 12, "--memory-gb", 16, code=1)

    assert report["fits"] is False
    assert report["rung"] is None
    assert "these needs are those of the streamed mode" in str(report["findings"])


@pytest.mark.parametrize(("memory_gb", "code", "verdict"), [(16, 0, "fits"), (0.5, 1, "does not fit")])
def test_a_gateway_is_judged_by_its_own_needs(tmp_path: Path, memory_gb: float, code: int, verdict: str) -> None:
    config = write_config(tmp_path, THREE_BILLION.config_json)

    result = run_command("doctor", "--config", config, "--gateway", "--gpu-gb", 0, "--memory-gb", memory_gb, code=code)

    assert result.stdout.splitlines()[-1] == f"predicted: the run {verdict} such a machine, as a cluster's gateway"


def test_predicts_gateway_needs_for_235_billion_parameters(tmp_path: Path) -> None:
    sizes = {"hidden_size": 4096, "num_hidden_layers": 94, "num_attention_heads": 64, "head_dim": 128}
    experts = {"model_type": "qwen3_moe", "num_experts": 128, "moe_intermediate_size": 1536}
    write_config(tmp_path, json.dumps(sizes | experts))

    # The PC cannot train this model, but the report still says what a cluster's gateway would need.
    report = run_for_json("doctor", "--config", tmp_path, *GAMING_PC, code=1)

    parameters = report["needs"]["parameters"]
    assert round(parameters / 1e9) == 235

    # A round handles one fragment of the model. Its update goes one way, and its new weights the other.
    gateway = report["gateway"]
    fragment_parameters = parameters / gateway["fragments"]
    assert fragment_parameters < 3e9
    assert gateway["folder_round_bytes"] == pytest.approx(2 * FLOAT_BYTES * fragment_parameters)

    # With its vectors in files, the gateway needs 16 bytes for each element of the largest tensor, and 0.9 GB besides.
    # That tensor stacks two matrices of every expert in a layer.
    largest_tensor = 2 * experts["num_experts"] * sizes["hidden_size"] * experts["moe_intermediate_size"]
    assert gateway["least_memory_bytes"] == pytest.approx(16 * largest_tensor + 0.9e9, rel=1e-3)
    assert FLOAT_BYTES * parameters <= gateway["download_bytes"] < gateway["memory_bytes"] < gateway["disk_bytes"]

    findings = [finding["found"] for finding in report["findings"] if "gateway" in finding["check"]]
    assert len(findings) == 5
    assert all(finding.startswith("predicted ") for finding in findings)


def test_predicts_needs_of_a_charter_on_a_cpu(tmp_path: Path) -> None:
    charter = write_signed_charter(tmp_path, large_charter())

    report = run_for_json("doctor", "--charter", charter, "--gpu-gb", 0, "--memory-gb", 12)

    assert report["rung"] == "lean"
    assert report["needs"]["accelerator_bytes"] == 0


def test_without_a_model_it_names_the_largest_of_each_memory_mode() -> None:
    lines = tapestry("doctor", *GAMING_PC).splitlines()

    assert [line.split()[1] for line in lines] == ["float32", "lean", "streamed"]
    assert all("of writes a day" in line for line in lines)
    assert "billion" in lines[1]
    assert not any("in files" in line for line in lines), "a model that wears the disk is not recommended"


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--gpu-gb 12", "--memory-gb"),
        ("--gateway", "give --config or --charter"),
        ("--gpu-gb -1 --memory-gb 8", "0 for a CPU"),
        ("--gpu-gb nan --memory-gb 8", "0 for a CPU"),
        ("--gpu-gb 8 --memory-gb 0", "--memory-gb 0: give"),
        ("--gpu-gb 8 --memory-gb inf", "--memory-gb inf: give"),
        ("--gpu-gb 8 --memory-gb 8 --device cpu", "another machine"),
        ("--gpu-gb 8 --memory-gb 8 --config a --charter b", "leave out --config"),
        ("--gpu-gb 8 --memory-gb 8 --config /nowhere", "does not exist"),
    ],
)
def test_bad_options_are_refused(options: str, cause: str) -> None:
    result = run_command("doctor", *options.split(), code=USAGE_ERROR)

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
    write_config(tmp_path, text)

    result = run_command("doctor", "--config", tmp_path, *GAMING_PC, code=1)

    assert cause in result.stderr
    assert not result.stdout
