"""Tests that transformers 4 can load the tokenizers that Tapestry writes. Only the `LAB` test has that library."""

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import snapshot_download
from transformers import AutoConfig, AutoTokenizer, LlamaTokenizer

from peers.data.portable_tokenizer import make_tokenizer_portable
from peers.data.tokenizer import ORIGINAL_SETTINGS_NAME, SETTINGS_NAME, copy_tokenizer, tokenizer_digest_of
from peers.models.files import read_files
from peers.models.reading import write_tokenizer
from peers.tools.build import worker
from tests.command_line import tapestry
from tests.long import LAB
from tests.programs import run_program
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer
from tests.unit.peers.tools.build.inputs import make_text
from tests.unit.peers.tools.export import describe_tokenizers
from tests.unit.peers.tools.export.adopted_run import write_adopted_state_folder
from tests.unit.peers.tools.export.builds import add_stage, begin_build
from tests.unit.peers.tools.export.describe_tokenizers import describe
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

# peft itself uses the deprecated property.
pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")
LAST_VERSION_4 = "4.57.6"


def assert_portable(folder: Path) -> None:
    settings = json.loads((folder / "tokenizer_config.json").read_bytes())
    assert settings["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert settings["model_input_names"] == ["input_ids", "attention_mask"]
    assert not isinstance(settings.get("extra_special_tokens"), list)


def save_again(folder: Path) -> Path:
    """Let transformers 5 save a folder's tokenizer, with a list of special tokens. Return the folder."""
    AutoTokenizer.from_pretrained(folder, extra_special_tokens=["<|end|>"]).save_pretrained(folder)
    return folder


def test_the_byte_tokenizer_is_portable(tmp_path: Path) -> None:
    write_tokenizer(tmp_path, 128)

    assert_portable(tmp_path)


def test_a_builds_tokenizer_and_config_are_portable(checkpoint: Path, tmp_path: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)

    worker._save_model(worker.load(str(checkpoint)), tokenizer, tmp_path)  # pyright: ignore[reportPrivateUsage]

    assert_portable(tmp_path)
    config = json.loads((tmp_path / "config.json").read_bytes())
    assert config["rope_theta"] == config["rope_parameters"]["rope_theta"]


def test_rewritten_settings_give_the_same_tokens_in_transformers_5(tmp_path: Path) -> None:
    before = describe(save_again(write_chat_tokenizer(tmp_path, special=["<|end|>"], bos=True)))

    make_tokenizer_portable(tmp_path)

    assert_portable(tmp_path)
    assert describe(tmp_path) == before


def test_a_runs_export_is_portable_and_still_has_the_pinned_tokenizer(checkpoint: Path, tmp_path: Path) -> None:
    adopted = save_again(shutil.copytree(checkpoint, tmp_path / "adopted"))
    state = write_adopted_state_folder(tmp_path / "state", adopted)
    OWN_IDENTITY.save(state / "identity.key")
    export = tmp_path / "export"

    tapestry("export", state, "--out", export)
    tapestry("export", export, "--out", tmp_path / "again")

    for folder in (export, tmp_path / "again"):
        assert_portable(folder)
        assert describe(folder) == describe(adopted)
        assert tokenizer_digest_of(folder) == tokenizer_digest_of(adopted)
    # A run that adopts the export, and a corpus that is packed with it, get the pinned files.
    pinned_settings = (adopted / SETTINGS_NAME).read_bytes()
    assert read_files(export)[SETTINGS_NAME] == pinned_settings
    copy_tokenizer(export, tmp_path)
    assert (tmp_path / SETTINGS_NAME).read_bytes() == pinned_settings

    sign = ("lineage", "sign", export, "--state", state)
    tapestry(*sign)
    tapestry("lineage", "verify", export, "--state", state)

    settings = json.loads((export / SETTINGS_NAME).read_bytes())
    (export / SETTINGS_NAME).write_text(json.dumps(settings | {"chat_template": "another"}))
    assert "export it again" in tapestry(*sign, code=1)

    # Earlier releases exported the pinned settings unchanged.
    (export / ORIGINAL_SETTINGS_NAME).replace(export / SETTINGS_NAME)
    tapestry(*sign)
    tapestry("lineage", "verify", export, "--state", state)


def save_as_a_build_does(source: Path, folder: Path) -> Path:
    """Write a real model's tokenizer as a build does, without its weights."""
    AutoTokenizer.from_pretrained(source).save_pretrained(folder)
    make_tokenizer_portable(folder)
    return folder


def write_sentencepiece_tokenizer(folder: Path) -> Path:
    """Write a tokenizer like Llama 2's but without BOS, which that class of transformers 4 would add."""
    pieces = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "\u2581", "a", "\u2581a"]
    vocabulary = {piece: index for index, piece in enumerate(pieces)}
    LlamaTokenizer(vocab=vocabulary, merges=[("\u2581", "a")], add_bos_token=False).save_pretrained(folder)
    return folder


@LAB
def test_transformers_4_makes_the_same_tokens_and_prompts(
    byte_model_state: Path, adopted_state: Path, checkpoint: Path, tmp_path: Path
) -> None:
    folders: list[Path] = []
    for name, state in (("bytes", byte_model_state), ("adopted", adopted_state)):
        (tmp_path / name).mkdir()
        build = add_stage(begin_build(tmp_path / name, state))
        folders += [build / "model", tmp_path / name / "export"]
        tapestry("export", state, "--out", folders[-1])
    # This run adopts an export, whose tokenizer has been rewritten.
    portable_state = write_adopted_state_folder(tmp_path / "state", folders[-1])
    folders.append(tmp_path / "adopted again")
    tapestry("export", portable_state, "--out", folders[-1])

    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "a.txt").write_text(make_text("de", seed=1))
    pack_options = ("--vocabulary", 300, "--licence", "CC0-1.0")
    tapestry("corpus", "pack", tmp_path / "text", "--out", tmp_path / "corpus", *pack_options)
    folders.append(tmp_path / "corpus" / "tokenizer")

    of_version_5 = save_again(shutil.copytree(checkpoint, tmp_path / "saved"))
    config: Any = AutoConfig.from_pretrained(of_version_5)
    config.rope_parameters["rope_theta"] = 123_456.0
    config.save_pretrained(of_version_5)
    folders.append(tmp_path / "converted")
    tapestry("export", of_version_5, "--out", folders[-1])

    sources = [write_sentencepiece_tokenizer(tmp_path / "sentencepiece")]
    for repository in ("HuggingFaceTB/SmolLM2-135M-Instruct", "EleutherAI/pythia-14m"):
        sources.append(Path(snapshot_download(repository, allow_patterns=["*.json"])))
    for number, source in enumerate(sources):
        folders.append(save_as_a_build_does(source, tmp_path / f"real-{number}"))
        assert describe(folders[-1])["inputs"] == describe(source)["inputs"]

    uv_run = (sys.executable, "-m", "uv", "run", "--no-project", "--isolated", "--python", sys.executable)
    libraries = ("--with", f"transformers=={LAST_VERSION_4}", "--with", "jinja2")
    output = run_program(*uv_run, *libraries, "python", "-P", describe_tokenizers.__file__, *folders)

    in_version_4 = json.loads(output)
    for folder in folders:
        assert in_version_4[str(folder)] == describe(folder), folder
