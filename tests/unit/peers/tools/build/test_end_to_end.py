"""A whole build by the command line: a recipe in a confined process, and a folder that `transformers` loads."""

import json
import shutil
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from peers.data.digests import refuse_pickles, weights_digest
from peers.provenance.dsse import read_envelope
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN, is_sovereign
from peers.tools.build.manifest import read_manifest
from swarm.sandbox.levels import NONE
from tests.long import LONG
from tests.unit.peers.tools.build.command_line import tapestry_build
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, MemberData, make_text
from tests.unit.peers.tools.build.recipes import ONE_STAGE_RECIPE
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY


@LONG
def test_a_recipe_becomes_a_model_that_transformers_loads(state: Path, member: MemberData, tmp_path: Path) -> None:
    build = tmp_path / "acme-1"
    recipe = tmp_path / "recipe.toml"
    question = {"question": "der", "choices": ["Fluss", "rivière"], "answer": 0}
    member.add_rows("exam", "exam.jsonl", [question], uses=["evaluation"])
    recipe.write_text(f'{ONE_STAGE_RECIPE}[[gate.tasks]]\ntask = "data/exam.jsonl"\nat_least = 1.0\n')
    tapestry_build("new", build, "--base", state, "--data", member.folder, "--member", "acme", "--jurisdiction", "DE")
    shown = json.loads(tapestry_build("run", build, "--recipe", recipe, "--json"))
    (stage,) = shown["stages"]
    assert (stage["verdict"], stage["folder"], shown["result"]["folder"]) == ("accepted", "1-cpt", "model")
    assert stage["isolation"] != NONE
    assert {score["language"] for score in stage["evaluation"]["languages"]} == {"de", "fr"}
    assert len(stage["evaluation"]["canaries"]) == 2
    assert [(each["name"], each["metric"], each["after"]) for each in stage["evaluation"]["tasks"]] == [
        ("exam", "acc", 1)
    ]

    folder = build / "model"
    model = AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    assert getattr(model.config, DOMAIN_KEY) == SOVEREIGN
    prompt = tokenizer(make_text("de", 8, words=5), return_tensors="pt")
    with torch.no_grad():
        written = model.generate(**prompt, max_new_tokens=8, do_sample=False)
    assert written.shape[1] > prompt["input_ids"].shape[1]
    assert isinstance(tokenizer.decode(written[0]), str)
    card = (folder / "README.md").read_text()
    assert (
        "# acme-1" in card and PRIVATE_NOTES not in card and shown["base"]["run_id"] in card and "| exam | acc" in card
    )

    record = read_manifest(build)
    assert record.result is not None
    assert weights_digest(folder) == record.result.digest
    assert {path.name for path in build.iterdir()} == {
        *("base", "1-cpt", "model", "work", "build.json", "decisions.jsonl", "policies")
    }
    for each in (folder, build / "1-cpt", build / "base"):
        refuse_pickles(each)
    assert [path.name for path in (build / "work").iterdir()] == ["fingerprints.json"]
    for name in ("model/model.safetensors", "1-cpt/adapter_model.safetensors"):
        elsewhere = tmp_path / "downloads" / name
        elsewhere.parent.mkdir(parents=True)
        shutil.copy(build / name, elsewhere)
        assert is_sovereign(elsewhere)
        assert is_sovereign(elsewhere.parent)

    assert json.loads(tapestry_build("run", build, "--recipe", recipe, "--json"))["stages"] == shown["stages"]
    OWN_IDENTITY.save(tmp_path / "me.key")
    run = ("run", build, "--recipe", recipe, "--identity", tmp_path / "me.key", "--json")
    for words in ((), ("--tier", "consortium")):
        statement = Path(json.loads(tapestry_build(*run, *words))["statement"])
        assert ("CC0-1.0" in read_envelope(statement)[1].decode()) == bool(words), "the public is not shown licences"
    assert "none of public, consortium" in tapestry_build("run", build, "--recipe", recipe, "--tier", "private", code=2)
    recipe.write_text(ONE_STAGE_RECIPE.replace("steps = 6", "steps = 7"))
    assert "Begin another build" in tapestry_build("run", build, "--recipe", recipe, code=1)
    assert "stands on that Shared Base already" in tapestry_build(
        *("rebase", build, "--base", state, "--out", tmp_path / "moved"), code=1
    )
