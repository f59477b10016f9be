"""Every export format uses the same prompt and the same stop tokens as `tapestry sample`."""

import json
import re
import shutil
import tarfile
from pathlib import Path
from typing import Any

import pytest
import torch
from gguf import GGUFReader
from transformers import AutoModelForCausalLM, AutoTokenizer

from peers.data.chat import ChatTemplate
from peers.founding.turn_end import end_token_warnings
from peers.models.lora.options import Lora
from peers.tools.build import worker
from peers.tools.export.gguf_file import write_gguf
from tests import llama_cpp
from tests.command_line import tapestry
from tests.long import LONG
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer
from tests.unit.peers.tools.export import adopted_run
from tests.unit.peers.tools.export.adopted_run import tapestry_json, write_adopted_state_folder
from tests.unit.peers.tools.export.one_letter_model import TEMPLATE, TURN_END, TURN_END_ID, write_one_letter_model
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")  # peft asks for it
ASKED = "what is the answer?"


def answer_of(folder: Path, model: Any = None) -> tuple[list[int], list[int]]:
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    turns = [{"role": "user", "content": ASKED}]
    ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True)["input_ids"]
    loaded: Any = model or AutoModelForCausalLM.from_pretrained(folder)
    return ids, loaded.generate(torch.tensor([ids]), max_new_tokens=6)[0, len(ids) :].tolist()


@pytest.mark.parametrize(("lora", "has_settings"), [(None, True), pytest.param(Lora(2), False, marks=LONG)])
def test_every_export_format_stops_at_the_end_of_the_turn(
    lora: Lora | None, has_settings: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(adopted_run, "ORIGIN", "FROZEN")
    base = write_one_letter_model(tmp_path / "FROZEN")
    if not has_settings:
        (base / "generation_config.json").unlink()
    state = write_adopted_state_folder(tmp_path / "state", base, lora)
    sample = tapestry_json("sample", state, ASKED)
    wanted = sample["prompt_tokens"], sample["tokens"]
    assert sample["text"] == "k"
    assert len(answer_of(base)[1]) == 6

    tapestry("export", state, "--out", "hf")
    assert answer_of(Path("hf")) == wanted
    assert json.loads(Path("hf/generation_config.json").read_bytes())["eos_token_id"] == [0, 8, 9, TURN_END_ID]

    tapestry("export", state, "--out", "gguf", "--format", "gguf")
    assert GGUFReader(next(Path("gguf").glob("*.gguf"))).fields["tokenizer.ggml.eot_token_id"].contents() == TURN_END_ID

    OWN_IDENTITY.save(Path("peer.key"))
    tapestry("exit", state, "--identity", "peer.key", "--out", "bundle.tar")
    with tarfile.open("bundle.tar") as bundle:
        bundle.extractall("bundle", filter="data")
    taken = next(Path("bundle").rglob("shared-base"))
    if lora is None:
        assert answer_of(taken) == wanted
        return
    tapestry("export", state, "--out", "peft", "--format", "peft")
    (code,) = re.findall(r"```python(.*?)```", Path("peft/README.md").read_text(), re.DOTALL)
    for folder in (Path("peft"), taken):
        exec(code.replace("FOLDER", str(folder)), names := dict[str, Any]())
        assert answer_of(folder, names["model"]) == wanted


def test_the_model_of_a_build_stops_even_if_its_base_does_not(tmp_path: Path) -> None:
    base = write_one_letter_model(tmp_path / "base")
    worker._save_model(worker.load(str(base)), AutoTokenizer.from_pretrained(base), tmp_path / "own")  # pyright: ignore[reportPrivateUsage]
    assert answer_of(tmp_path / "own")[1][1:] == [TURN_END_ID]


@LONG
@pytest.mark.parametrize(
    ("before", "adds_bos", "named"),
    [
        ("", False, {}),
        ("{{ bos_token }}", True, {"bos_token": "<s>"}),
        ("{{ bos_token }}", False, {"bos_token": "<s>"}),
        ("<s>", True, {"bos_token": "<s>"}),
        ("", True, {"bos_token": "<s>"}),
        ("{{ bos_token }}", False, {}),
        ("{{ pad_token }}", False, {"pad_token": "<|im_end|>"}),
        ("{% generation %}a{% endgeneration %}", False, {}),
    ],
)
def test_llama_cpp_chats_as_sample_does(before: str, adds_bos: bool, named: dict[str, str], tmp_path: Path) -> None:
    write_one_letter_model(tmp_path, before + TEMPLATE, bos=adds_bos)
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|endoftext|>"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings | named))
    write_gguf(tmp_path, tmp_path / "model.gguf", name="x")
    assert llama_cpp.chat(tmp_path / "model.gguf", ASKED, 6) == (
        tapestry_json("sample", tmp_path, ASKED)["prompt_tokens"],
        "k",
    )


def test_found_warns_of_an_untrained_end_token_and_its_remedy_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_one_letter_model(Path("model"), bos=True, is_learnt=False)
    Path("text").mkdir()
    Path("text/a.jsonl").write_text("".join(f'{{"instruction": "{n}?", "output": "here"}}\n' for n in range(40)))
    pack = ("corpus", "pack", "text", "--tokenizer", "model", "--licence", "CC0-1.0", "--out", "corpus")
    found = ("--name", "x", "--adopt", "model", "--lora", 2, "--corpus", "corpus", "--sequence-length", 32)
    tapestry(*pack)
    (warning,) = (each for each in tapestry_json("found", "first", *found)["warnings"] if TURN_END in each)
    way_out = warning.split("`")[1].split()
    assert "pack --tokenizer model --chat-template plain`" in tapestry("found", "second", *found, *way_out, code=2)

    shutil.rmtree("corpus")
    tapestry(*pack, *way_out)
    assert "never learnt" not in tapestry("found", "second", *found, *way_out)
    template = ChatTemplate(Path("corpus/tokenizer"))
    assert template.end_of_turn() == 0
    assert template.prompt([{"role": "user", "content": "a"}])[0] == 1


@pytest.mark.parametrize("kind", ["zeros", "mean", "twin"])
def test_the_plain_template_is_advised_only_if_its_end_was_learnt(kind: str, tmp_path: Path) -> None:
    write_chat_tokenizer(tmp_path, TEMPLATE, [TURN_END])
    head_VD = 10 + torch.randn(3000, 32, generator=torch.Generator().manual_seed(0))  # all rows have a high cosine
    assert not end_token_warnings(tmp_path, head_VD, has_corpus=False)
    for token in (TURN_END_ID, 0):
        head_VD[token] = {"zeros": 0, "mean": head_VD.mean(0), "twin": head_VD[-1] + 0.01}[kind]
        (warning,) = end_token_warnings(tmp_path, head_VD.bfloat16(), has_corpus=False)
        assert ("plain" in warning) == (token == TURN_END_ID)
        assert "leave --lora out" in warning
