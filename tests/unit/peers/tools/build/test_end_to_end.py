"""Tests a whole build through the command line: real training in a sandbox, and a model that `transformers` loads.

A *build* fine-tunes the Shared Base on a member's private text, in the stages of a *recipe*. Its weights are marked as
*sovereign*, so that no shared run accepts them. Training is slow, so one test makes all the checks on one build.
"""

import json
import shutil
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from peers.data.digests import refuse_pickles, weights_digest
from peers.provenance.dsse import read_envelope
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN, is_sovereign
from peers.tools.build.manifest import read_manifest
from swarm.sandbox.levels import NONE
from tests.long import LONG
from tests.unit.peers.tools.build.command_line import WRONG_USAGE, create_build, expect_build_error, tapestry_build
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, MemberData, make_text
from tests.unit.peers.tools.build.recipes import ONE_STAGE_RECIPE
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY


@LONG
def test_a_recipe_becomes_a_model_that_transformers_loads(
    state_folder: Path, member_data: MemberData, tmp_path: Path
) -> None:
    question = {"question": "der", "choices": ["Fluss", "rivière"], "answer": 0}
    member_data.add_rows("exam", "exam.jsonl", [question], uses=["evaluation"])
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(f'{ONE_STAGE_RECIPE}[[gate.tasks]]\ntask = "data/exam.jsonl"\nat_least = 1.0\n')
    build = create_build(tmp_path / "acme-1", state_folder, member_data.folder, "--member", "acme")

    report = run_recipe(build, recipe)

    check_stage_was_scored_and_accepted(report)
    check_model_generates_text(build / "model")
    check_model_card(build / "model", run_id=report["base"]["run_id"])
    check_files(build)
    check_copied_weights_stay_sovereign(build, downloads=tmp_path / "downloads")

    # The same recipe finds its stage finished, and trains nothing.
    assert run_recipe(build, recipe)["stages"] == report["stages"]
    last_line = tapestry_build("run", build, "--recipe", recipe).splitlines()[-1]
    assert last_line.endswith(f": tapestry sample {build / 'model'}")
    check_signed_statements(build, recipe, key=tmp_path / "me.key")

    # A finished build takes neither another recipe nor a rebase onto its own base.
    recipe.write_text(ONE_STAGE_RECIPE.replace("steps = 6", "steps = 7"))
    assert "Begin another build" in expect_build_error("run", build, "--recipe", recipe)
    rebase_error = expect_build_error("rebase", build, "--base", state_folder, "--out", tmp_path / "moved")
    assert "stands on that Shared Base already" in rebase_error


def run_recipe(build: Path, recipe: Path, *options: object) -> dict[str, Any]:
    return json.loads(tapestry_build("run", build, "--recipe", recipe, *options, "--json"))


def check_stage_was_scored_and_accepted(report: dict[str, Any]) -> None:
    (stage,) = report["stages"]
    assert stage["verdict"] == "accepted"
    assert stage["folder"] == "1-cpt"
    assert stage["isolation"] != NONE
    assert report["result"]["folder"] == "model"

    evaluation = stage["evaluation"]
    assert {score["language"] for score in evaluation["languages"]} == {"de", "fr"}
    assert len(evaluation["canaries"]) == 2, "two secrets are planted by default, to test for memorisation"
    (task,) = evaluation["tasks"]
    assert task["name"] == "exam"
    assert task["metric"] == "acc"
    assert task["after"] == 1


def check_model_generates_text(folder: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    assert getattr(model.config, DOMAIN_KEY) == SOVEREIGN

    prompt = tokenizer(make_text("de", seed=8, words=5), return_tensors="pt")
    with torch.no_grad():
        output_ids = model.generate(**prompt, max_new_tokens=8, do_sample=False)
    assert output_ids.shape[1] > prompt["input_ids"].shape[1]
    assert isinstance(tokenizer.decode(output_ids[0]), str)


def check_model_card(folder: Path, run_id: str) -> None:
    card = (folder / "README.md").read_text()
    assert "# acme-1" in card
    assert run_id in card
    assert "| exam | acc" in card
    assert PRIVATE_NOTES not in card


def check_files(build: Path) -> None:
    result = read_manifest(build).result
    assert result is not None
    assert weights_digest(build / "model") == result.digest

    names = {path.name for path in build.iterdir()}
    assert names == {"base", "1-cpt", "model", "work", "build.json", "decisions.jsonl", "policies"}
    assert [path.name for path in (build / "work").iterdir()] == ["fingerprints.json"]
    for name in ("model", "1-cpt", "base"):
        refuse_pickles(build / name)


def check_copied_weights_stay_sovereign(build: Path, downloads: Path) -> None:
    for name in ("model/model.safetensors", "1-cpt/adapter_model.safetensors"):
        copy = downloads / name
        copy.parent.mkdir(parents=True)
        shutil.copy(build / name, copy)
        assert is_sovereign(copy)
        assert is_sovereign(copy.parent)


def check_signed_statements(build: Path, recipe: Path, key: Path) -> None:
    """With a key, `run` signs a statement of the model's origin. `--tier` names its readers, by default the public."""
    OWN_IDENTITY.save(key)

    def sign_statement(*options: str) -> str:
        report = run_recipe(build, recipe, "--identity", key, *options)
        _, payload = read_envelope(Path(report["statement"]))
        return payload.decode()

    assert "CC0-1.0" not in sign_statement(), "the public is not shown licences"
    assert "CC0-1.0" in sign_statement("--tier", "consortium")
    error = expect_build_error("run", build, "--recipe", recipe, "--tier", "private", exit_code=WRONG_USAGE)
    assert "none of public, consortium" in error
