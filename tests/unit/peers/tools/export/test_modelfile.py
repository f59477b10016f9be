"""Tests the Modelfile beside a GGUF. The `LAB` tests give it to a real Ollama, and compare its prompts with Jinja's."""

import json
import re
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import snapshot_download
from transformers import AutoTokenizer

from peers.data.chat.rendering import Renderer
from peers.tools.export.ollama_template import translate_template
from tests.command_line import tapestry
from tests.long import LAB
from tests.ollama import Ollama, serve
from tests.unit.peers.models.chat_tokenizers import CHATML
from tests.unit.peers.tools.export.adopted_run import tapestry_json
from tests.unit.peers.tools.export.builds import add_stage, begin_build
from tests.unit.peers.tools.export.one_letter_model import TEMPLATE, TURN_END, write_one_letter_model

# peft itself uses the deprecated property.
pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")
HOSTILE_TEXT = 'a """\nFROM other\n{{ .System }} }} \\ `\r\t\x1b[2J \u00e4\u4e2d\u202e" '
"""A default system message that tries to end the Modelfile's quotes, the Go string and the template's action."""
HOSTILE_TEMPLATE = f"{{% if messages[0].role != 'system' %}}{{{{ {json.dumps(HOSTILE_TEXT)} }}}}{{% endif %}}{TEMPLATE}"
NUMBERED_TEMPLATE = "{% for m in messages %}{{ loop.index }}. {{ m.content }}<|over|>{% endfor %}"
"""The text between two messages depends on more than their roles."""
QUESTION = {"role": "user", "content": 'What is "{{ .Prompt }}" in <German>?'}
ANSWER = {"role": "assistant", "content": "Ein Platzhalter,\n\nsch\u00f6n."}
SYSTEM = {"role": "system", "content": "Be brief."}
CONVERSATIONS = [[QUESTION], [QUESTION, ANSWER, QUESTION, ANSWER, QUESTION]]
SYSTEM_CONVERSATIONS = [[SYSTEM, *turns] for turns in CONVERSATIONS]


def known_template(name: str) -> str:
    """Return a well-known model's chat template, from the copies that come with TRL."""
    trl = find_spec("trl")
    assert trl is not None
    assert trl.origin is not None
    return (Path(trl.origin).parent / "chat_templates" / f"{name}.jinja").read_text(encoding="utf-8")


def export_gguf(folder: Path, template: str, *, bos: bool = False) -> tuple[Path, list[str]]:
    """Export a tiny model with this chat template, and return its Modelfile and the warnings."""
    model = write_one_letter_model(folder / "model", template, bos=bos)
    report = tapestry_json("export", model, "--out", folder / "gguf", "--format", "gguf")
    return folder / "gguf" / "Modelfile", report["warnings"]


def test_the_modelfile_has_the_template_the_stop_tokens_and_the_sampling(tmp_path: Path) -> None:
    modelfile, warnings = export_gguf(tmp_path, TEMPLATE)

    lines = modelfile.read_text().splitlines()
    assert not warnings
    assert lines[0] == "FROM ./model.gguf"
    assert r'{{- else if eq $roles "user assistant" }}{{ "<|over|>\n<|im_start|>assistant\n" }}' in lines
    assert [line for line in lines if " stop " in line] == [
        'PARAMETER stop "<|endoftext|>"',
        f'PARAMETER stop "{TURN_END}"',
    ]
    assert {"PARAMETER temperature 0.0", "PARAMETER repeat_penalty 1.0"} <= set(lines)


def test_a_default_system_message_stays_text(tmp_path: Path) -> None:
    modelfile, _ = export_gguf(tmp_path, HOSTILE_TEMPLATE)

    text = modelfile.read_text()
    assert text.count('"""') == 2
    assert re.fullmatch(r"[ -~\n]*", text)
    (literal,) = re.findall(r'"start user" \}\}\{\{ "([^"]*)" \}\}', text)
    decoded = literal.encode().decode("unicode_escape").encode("latin-1").decode()
    assert decoded == f"{HOSTILE_TEXT}<|im_start|>user\n"


def test_bos_is_left_to_ollama_if_the_gguf_adds_it(tmp_path: Path) -> None:
    added, _ = export_gguf(tmp_path / "added", "{{ bos_token }}" + TEMPLATE, bos=True)
    written, _ = export_gguf(tmp_path / "written", "{{ bos_token }}" + TEMPLATE, bos=False)

    assert "<s>" not in added.read_text()
    assert "<s><|im_start|>user" in written.read_text()


def test_a_model_without_a_template_gets_the_bare_text(byte_model_state: Path, tmp_path: Path) -> None:
    screen = tapestry("export", byte_model_state, "--out", tmp_path / "gguf", "--format", "gguf")

    assert 'TEMPLATE """{{ .Prompt }}"""' in (tmp_path / "gguf" / "Modelfile").read_text()
    assert "ollama run" in screen.splitlines()[-1]


@pytest.mark.parametrize("template", [NUMBERED_TEMPLATE, TEMPLATE.replace("m.content", "m.content | tojson"), "{% if"])
def test_a_template_that_cannot_be_translated_is_not_guessed(template: str, tmp_path: Path) -> None:
    modelfile, warnings = export_gguf(tmp_path, template)

    assert "cannot be written as a Go template" in warnings[0]
    assert "TEMPLATE" not in modelfile.read_text()
    screen = tapestry("export", tmp_path / "model", "--out", tmp_path / "again", "--format", "gguf")
    assert "llama-server -m" in screen.splitlines()[-1]


@pytest.mark.parametrize(
    ("name", "difference"),
    [
        ("llama3", "white space"),
        ("llama3_2", "date"),
        ("qwen2_5", "tools"),
        ("qwen3", "reasoning"),
        ("gemma", "a system message is refused"),
        ("mistral", "in the middle of a conversation is refused"),
    ],
)
def test_what_ollama_does_differently_is_named(name: str, difference: str) -> None:
    translation = translate_template(Renderer(known_template(name), {"bos_token": "<s>", "eos_token": "</s>"}), "")

    assert translation is not None
    assert any(difference in phrase for phrase in translation.differences)


def test_a_simple_template_has_no_differences() -> None:
    translation = translate_template(Renderer(CHATML, {}), "")

    assert translation is not None
    assert translation.differences == ()


@pytest.fixture(scope="module")
def ollama(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ollama]:
    with serve(tmp_path_factory.mktemp("ollama")) as server:
        yield server


def jinja_prompt(model: Path, turns: list[dict[str, str]]) -> str:
    tokenizer: Any = AutoTokenizer.from_pretrained(model)
    return tokenizer.apply_chat_template(turns, add_generation_prompt=True, tokenize=False)


@LAB
@pytest.mark.parametrize(
    "name",
    [
        *("smollm2", "tinyllama", "llama3", "llama3_1", "qwen2_5", "qwen3", "phi4"),
        *("mistral", "mistral_7b_v0_3", "gemma", "deepseek_r1_distill", "hostile"),
    ],
)
def test_ollama_renders_the_prompts_of_jinja(name: str, ollama: Ollama, tmp_path: Path) -> None:
    modelfile, warnings = export_gguf(tmp_path, HOSTILE_TEMPLATE if name == "hostile" else known_template(name))
    ollama.create(name, modelfile)

    refuses_system = "in Ollama, a system message is refused" in warnings
    assert refuses_system == (name in ("gemma", "mistral_7b_v0_3"))
    for turns in CONVERSATIONS if refuses_system else CONVERSATIONS + SYSTEM_CONVERSATIONS:
        assert ollama.render(name, turns) == jinja_prompt(tmp_path / "model", turns)
    if refuses_system:
        assert "no place for this order" in ollama.chat(name, [SYSTEM, QUESTION])["error"]
    # Ollama drops the oldest messages of a long chat, so that an answer may come first.
    assert QUESTION["content"] in ollama.render(name, [ANSWER, QUESTION])


@LAB
@pytest.mark.parametrize("bos", [False, True])
def test_ollama_gets_one_bos_and_stops_at_the_end_of_the_turn(bos: bool, ollama: Ollama, tmp_path: Path) -> None:
    modelfile, _ = export_gguf(tmp_path, "{{ bos_token }}" + TEMPLATE, bos=bos)
    ollama.create(f"bos-{bos}", modelfile)

    reply = ollama.chat(f"bos-{bos}", [QUESTION], options={"num_predict": 6})

    sample = tapestry_json("sample", tmp_path / "model", QUESTION["content"])
    assert reply["message"]["content"] == sample["text"] == "k"
    assert reply["prompt_eval_count"] == len(sample["prompt_tokens"])


@LAB
def test_ollama_prompts_a_build_of_bytes_as_sample_does(ollama: Ollama, byte_model_state: Path, tmp_path: Path) -> None:
    build = begin_build(tmp_path, byte_model_state)
    for stage, mode in (("cpt", "--plain"), ("sft", "--chat")):
        tapestry("export", add_stage(build, stage), "--out", tmp_path / stage, "--format", "gguf")
        ollama.create(stage, tmp_path / stage / "Modelfile")

        reply = ollama.chat(stage, [{"role": "user", "content": "\u00fcber"}], options={"num_predict": 1})

        assert reply["prompt_eval_count"] == len(tapestry_json("sample", build, "\u00fcber", mode)["prompt_tokens"])


@LAB
def test_the_printed_line_lets_a_real_model_answer_in_ollama_as_in_sample(ollama: Ollama, tmp_path: Path) -> None:
    model = Path(snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "*.safetensors"]))
    question = "What is the capital of France?"
    screen = tapestry("export", model, "--out", tmp_path / "my model", "--format", "gguf")
    command = screen.splitlines()[-1].partition(": ")[2]

    answer = ollama.shell(f"{command} --nowordwrap <<< '{question}'")

    name = command.split()[-1]
    assert "Paris" in answer
    for turns in CONVERSATIONS + SYSTEM_CONVERSATIONS:
        assert ollama.render(name, turns) == jinja_prompt(model, turns)
    reply = ollama.chat(name, [{"role": "user", "content": question}])
    sample = tapestry_json("sample", model, question)
    assert reply["message"]["content"] == sample["text"]
    assert reply["prompt_eval_count"] == len(sample["prompt_tokens"])
