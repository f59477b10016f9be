"""Tests that an exported chat model stops at the end of its turn, in every format, as it does in `tapestry sample`.

The settings of a base model often lack the token that ends a turn, so an export must add it. The model here answers
every question with "k" and that token, `TURN_END`, and repeats the two until something stops it.
"""

import json
import re
import shutil
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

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
from tests.unit.peers.tools.export.one_letter_model import (
    CONFIGURED_STOP_IDS,
    TEMPLATE,
    TURN_END,
    TURN_END_ID,
    write_one_letter_model,
)
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

# peft itself uses the deprecated property.
pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")
QUESTION = "what is the answer?"
MAX_NEW_TOKENS = 6
END_OF_TEXT_ID = 0
BOS_ID = 1
WRONG_USAGE = 2


class Chat(NamedTuple):
    prompt_ids: list[int]
    answer_ids: list[int]


def chat_with_transformers(folder: Path, model: Any = None) -> Chat:
    """Ask the question with the tokenizer in `folder`, and the model there unless another is given."""
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    if model is None:
        model = AutoModelForCausalLM.from_pretrained(folder)
    turns = [{"role": "user", "content": QUESTION}]
    prompt_ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True)["input_ids"]
    (output_ids,) = model.generate(torch.tensor([prompt_ids]), max_new_tokens=MAX_NEW_TOKENS)
    return Chat(prompt_ids, output_ids[len(prompt_ids) :].tolist())


@dataclass
class TrainedRun:
    """A run that began from the one-letter model, and what `tapestry sample` makes of the question after it."""

    original_model: Path
    state: Path
    is_adapter: bool
    sampled_chat: Chat
    sampled_text: str


@pytest.fixture(scope="module", params=["all weights", pytest.param("adapter", marks=LONG)])
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TrainedRun]:
    folder = tmp_path_factory.mktemp("run")
    is_adapter = request.param == "adapter"
    original_model = write_one_letter_model(folder / "FROZEN")
    if is_adapter:  # This case also covers a model without a file of generation settings.
        (original_model / "generation_config.json").unlink()

    with pytest.MonkeyPatch.context() as patch:
        # The charter names the original model by a relative path, so that nothing is looked up on Hugging Face.
        patch.chdir(folder)
        patch.setattr(adopted_run, "ORIGIN", "FROZEN")
        state = write_adopted_state_folder(folder / "state", original_model, Lora(rank=2) if is_adapter else None)
        sample = tapestry_json("sample", state, QUESTION)
        yield TrainedRun(
            original_model, state, is_adapter, Chat(sample["prompt_tokens"], sample["tokens"]), sample["text"]
        )


def load_adapter_as_its_card_says(card: Path, adapter: Path) -> Any:
    """Run the Python example in a model card, and return the model that it loads."""
    (example,) = re.findall(r"```python(.*?)```", card.read_text(), re.DOTALL)
    variables: dict[str, Any] = {}
    exec(example.replace("FOLDER", str(adapter)), variables)
    return variables["model"]


def test_sample_stops_where_the_original_model_does_not(run: TrainedRun) -> None:
    assert run.sampled_text == "k"
    assert len(chat_with_transformers(run.original_model).answer_ids) == MAX_NEW_TOKENS


def test_an_export_for_transformers_stops_at_the_end_of_the_turn(run: TrainedRun, tmp_path: Path) -> None:
    out = tmp_path / "model"

    tapestry("export", run.state, "--out", out)

    assert chat_with_transformers(out) == run.sampled_chat
    settings = json.loads((out / "generation_config.json").read_bytes())
    assert settings["eos_token_id"] == [*CONFIGURED_STOP_IDS, TURN_END_ID]


def test_a_gguf_names_the_end_of_the_turn(run: TrainedRun, tmp_path: Path) -> None:
    tapestry("export", run.state, "--out", tmp_path / "model", "--format", "gguf")

    (gguf_file,) = (tmp_path / "model").glob("*.gguf")
    assert GGUFReader(gguf_file).fields["tokenizer.ggml.eot_token_id"].contents() == TURN_END_ID


def test_an_exit_bundles_model_and_an_exported_adapter_stop_at_the_end_of_the_turn(
    run: TrainedRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An exit bundle is the archive that a leaving member takes home. In an adapter run, its model is the adapter."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    OWN_IDENTITY.save(tmp_path / "peer.key")
    tapestry("exit", run.state, "--identity", tmp_path / "peer.key", "--out", tmp_path / "bundle.tar")
    with tarfile.open(tmp_path / "bundle.tar") as bundle:
        bundle.extractall(tmp_path / "bundle", filter="data")
    bundled_model = tmp_path / "bundle" / "state" / "shared-base"

    if run.is_adapter:
        exported_adapter = tmp_path / "peft"
        tapestry("export", run.state, "--out", exported_adapter, "--format", "peft")
        for adapter in (exported_adapter, bundled_model):
            model = load_adapter_as_its_card_says(exported_adapter / "README.md", adapter)
            assert chat_with_transformers(adapter, model) == run.sampled_chat
    else:
        assert chat_with_transformers(bundled_model) == run.sampled_chat


def test_a_members_fine_tuned_model_stops_even_if_its_base_does_not(tmp_path: Path) -> None:
    base = write_one_letter_model(tmp_path / "base")
    model = worker.load(str(base))

    worker._save_model(model, AutoTokenizer.from_pretrained(base), tmp_path / "own")  # pyright: ignore[reportPrivateUsage]

    tokens_after_letter = chat_with_transformers(tmp_path / "own").answer_ids[1:]
    assert tokens_after_letter == [TURN_END_ID]


NAMED_BOS = {"bos_token": "<s>"}


@LONG
@pytest.mark.parametrize(
    ("template_start", "tokenizer_adds_bos", "special_tokens"),
    [
        pytest.param("", False, {}, id="no BOS"),
        pytest.param("{{ bos_token }}", True, NAMED_BOS, id="BOS from template and tokenizer"),
        pytest.param("{{ bos_token }}", False, NAMED_BOS, id="BOS only from the template"),
        pytest.param("<s>", True, NAMED_BOS, id="BOS spelled out in the template"),
        pytest.param("", True, NAMED_BOS, id="BOS only from the tokenizer"),
        pytest.param("{{ bos_token }}", False, {}, id="the template uses a BOS that is not defined"),
        pytest.param("{{ pad_token }}", False, {"pad_token": "<|im_end|>"}, id="another special token"),
        pytest.param("{% generation %}a{% endgeneration %}", False, {}, id="a tag of transformers"),
    ],
)
def test_llama_cpp_chats_as_sample_does(
    template_start: str, tokenizer_adds_bos: bool, special_tokens: dict[str, str], tmp_path: Path
) -> None:
    write_one_letter_model(tmp_path, template_start + TEMPLATE, bos=tokenizer_adds_bos)
    tokenizer_config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|endoftext|>", **special_tokens}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(tokenizer_config))
    write_gguf(tmp_path, tmp_path / "model.gguf", name="x")

    prompt_ids, answer = llama_cpp.chat(tmp_path / "model.gguf", QUESTION, MAX_NEW_TOKENS)

    assert prompt_ids == tapestry_json("sample", tmp_path, QUESTION)["prompt_tokens"]
    assert answer == "k"


def test_found_warns_of_an_untrained_end_token_and_its_remedy_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An adapter cannot teach a new token. The remedy is a plain template, whose turns end with the end of text."""
    monkeypatch.chdir(tmp_path)
    write_one_letter_model(Path("model"), bos=True, is_learnt=False)
    Path("text").mkdir()
    Path("text/a.jsonl").write_text("".join(f'{{"instruction": "{n}?", "output": "here"}}\n' for n in range(40)))
    pack_corpus = ("corpus", "pack", "text", "--tokenizer", "model", "--licence", "CC0-1.0", "--out", "corpus")
    run_options = ("--name", "x", "--adopt", "model", "--lora", 2, "--corpus", "corpus", "--sequence-length", 32)
    remedy = ("--chat-template", "plain")
    tapestry(*pack_corpus)

    warnings = tapestry_json("found", "first", *run_options)["warnings"]
    (warning,) = [text for text in warnings if TURN_END in text]
    assert "`--chat-template plain`" in warning

    # The corpus was packed with the old template, so the remedy is needed there too.
    error = tapestry("found", "second", *run_options, *remedy, code=WRONG_USAGE)
    assert "pack --tokenizer model --chat-template plain`" in error

    shutil.rmtree("corpus")
    tapestry(*pack_corpus, *remedy)
    assert "never learnt" not in tapestry("found", "second", *run_options, *remedy)
    template = ChatTemplate(Path("corpus/tokenizer"))
    assert template.end_of_turn() == END_OF_TEXT_ID
    assert template.prompt([{"role": "user", "content": "a"}])[0] == BOS_ID


def make_row_untrained(output_layer: torch.Tensor, token_id: int, pattern: str) -> None:
    """Give a token one of the rows that are typical of tokens which a model never learnt."""
    rows = {"zeros": 0, "mean of all rows": output_layer.mean(dim=0), "nearly another row": output_layer[-1] + 0.01}
    output_layer[token_id] = rows[pattern]


@pytest.mark.parametrize("pattern", ["zeros", "mean of all rows", "nearly another row"])
def test_the_plain_template_is_advised_only_if_its_end_was_learnt(pattern: str, tmp_path: Path) -> None:
    write_chat_tokenizer(tmp_path, TEMPLATE, [TURN_END])
    # The offset makes all rows point in nearly the same direction, which alone must not cause a warning.
    output_layer = 10 + torch.randn(3000, 32, generator=torch.Generator().manual_seed(0))
    assert not end_token_warnings(tmp_path, output_layer, has_corpus=False)

    make_row_untrained(output_layer, TURN_END_ID, pattern)
    (warning,) = end_token_warnings(tmp_path, output_layer.bfloat16(), has_corpus=False)
    assert "plain" in warning
    assert "leave --lora out" in warning

    # The plain template ends its turns with the end of text, so it is no remedy if that is untrained too.
    make_row_untrained(output_layer, END_OF_TEXT_ID, pattern)
    (warning,) = end_token_warnings(tmp_path, output_layer.bfloat16(), has_corpus=False)
    assert "plain" not in warning
    assert "leave --lora out" in warning
