"""A GGUF file gives llama.cpp the tokens and logits of transformers, or it is not written."""

import errno
import json
import resource
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from gguf import GGUFReader
from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, processors, trainers
from tokenizers import pre_tokenizers as splits
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer
from typer.testing import CliRunner

from peers.cli.app import app
from peers.models.locate import resolve
from peers.tools.export.gguf_file import write_gguf
from peers.tools.export.gguf_model import read_config
from swarm.errors import ModelError
from tests import llama_cpp
from tests.long import LONG

TEXT = "Die Fähre fährt um 12345 Uhr,  I'LL say it's  7.\n\n\tdef f(x):\r\n    return x**2 \\n 議長 Привет!\n"
PROMPT = f"{TEXT}<s>Fährmann  sagt 2345 🙂</s><tool> ende "
TINY = {"vocab_size": 256, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 2, "num_attention_heads": 4}
SCALED = {"factor": 4.0, "original_max_position_embeddings": 64}
LLAMA3 = SCALED | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
YARN = SCALED | {"rope_type": "yarn"}
LLAMA3_SPLIT = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+"
    r"|\s+(?!\S)|\s+"
)


def save_model(folder: Path, kind: str = "llama", settings: dict[str, Any] | None = None) -> Any:
    """A tiny model in several files, in which every norm and bias matters."""
    torch.manual_seed(0)
    fields = TINY | {"num_key_value_heads": 2, "max_position_embeddings": 256} | (settings or {})
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **fields))
    for parameter in model.parameters():
        parameter.data += 0.15 * torch.randn_like(parameter)
    model.save_pretrained(folder, max_shard_size="100KB")
    return model.float().eval()


def save_with(folder: Path, tokenizer: Tokenizer, dtype: str = "float32") -> None:
    tokenizer.add_special_tokens(["<s>", "</s>"])
    tokenizer.add_tokens([AddedToken("<tool>", normalized=False)])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')
    save_model(folder, "llama", {"vocab_size": tokenizer.get_vocab_size() + 5, "dtype": dtype})


def converted(folder: Path) -> Path:
    write_gguf(folder, folder / "model.gguf", name="delphi-3")
    return folder / "model.gguf"


def byte_level(*steps: Any, ignore_merges: bool = False) -> Tokenizer:
    """Its merges cross all borders of words, so that any other split gives other tokens."""
    tokenizer = Tokenizer(models.BPE(ignore_merges=ignore_merges))
    tokenizer.pre_tokenizer = splits.ByteLevel(add_prefix_space=False, use_regex=False)
    trainer = trainers.BpeTrainer(special_tokens=["<s>", "</s>"], initial_alphabet=splits.ByteLevel.alphabet())
    tokenizer.train_from_iterator([TEXT[start : start + 5] for start in range(len(TEXT))], trainer)
    has_pattern = any(isinstance(step, splits.Split) for step in steps)
    last = splits.ByteLevel(add_prefix_space=False, use_regex=not has_pattern)
    tokenizer.pre_tokenizer = splits.Sequence([*steps, last])
    return tokenizer


def by_pattern(pattern: str, *, ignore_merges: bool = False) -> Tokenizer:
    return byte_level(splits.Split(Regex(pattern), "isolated"), ignore_merges=ignore_merges)


def sentence_piece(dropped_merges: int = 0) -> Tokenizer:
    text = TEXT.replace(" ", "▁")
    pieces = dict.fromkeys(text[start : start + size] for size in (1, 3, 2, 4) for start in range(len(text)))
    tokens = ["<s>", "</s>", *(f"<0x{value:02X}>" for value in range(256)), *sorted(pieces)]
    merges = [(piece[:cut], piece[cut:]) for piece in pieces for cut in range(1, len(piece))]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.BPE(vocabulary, merges[dropped_merges:], byte_fallback=True))
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    return tokenizer


def metaspace(scheme: str) -> Tokenizer:
    tokenizer = normalized(sentence_piece(), None)
    tokenizer.pre_tokenizer = splits.Metaspace(prepend_scheme=scheme, split=False)
    return tokenizer


def normalized(tokenizer: Tokenizer, normalizer: Any) -> Tokenizer:
    tokenizer.normalizer = normalizer
    return tokenizer


def with_bos(tokenizer: Tokenizer, template: str = "<s> $A") -> Tokenizer:
    tokenizer.post_processor = processors.TemplateProcessing(single=template, special_tokens=[("<s>", 0)])
    return tokenizer


@LONG
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("llama", {"tie_word_embeddings": True, "rope_theta": 500.0, "rms_norm_eps": 0.01}),
        ("llama", {"attention_bias": True, "mlp_bias": True, "head_dim": 32}),
        ("llama", {"rope_scaling": LLAMA3}),
        ("llama", {"rope_scaling": {"type": "linear", "factor": 4.0}}),
        ("llama", {"rope_scaling": YARN}),
        ("llama", {"dtype": "bfloat16"}),
        ("mistral", {"head_dim": 32, "dtype": "float16"}),
        ("qwen2", {"rope_scaling": YARN, "tie_word_embeddings": True}),
        ("qwen3", {"head_dim": 32, "vocab_size": 300}),
        ("gpt_neox", {}),
        ("gpt_neox", {"use_parallel_residual": False, "tie_word_embeddings": True, "rotary_pct": 0.5}),
    ],
)
def test_llama_cpp_computes_the_same_logits_from_bytes(tmp_path: Path, kind: str, settings: dict[str, Any]) -> None:
    model = save_model(tmp_path, kind, settings)
    expected = model(torch.tensor([list(TEXT.encode())])).logits[0, -1].detach().numpy()
    tolerance = 0.1 if settings.get("dtype") == "bfloat16" else 0.01  # llama.cpp rounds activations to the dtype
    np.testing.assert_allclose(llama_cpp.next_token_logits(converted(tmp_path), TEXT), expected, atol=tolerance)


@LONG
@pytest.mark.parametrize(
    ("make", "prompt"),
    [
        pytest.param(byte_level, PROMPT, id="gpt-2"),
        pytest.param(lambda: byte_level(splits.Digits(individual_digits=True)), PROMPT, id="smollm"),
        pytest.param(lambda: with_bos(by_pattern(LLAMA3_SPLIT, ignore_merges=True)), PROMPT, id="llama3"),
        pytest.param(lambda: by_pattern(LLAMA3_SPLIT), PROMPT, id="llama3-with-all-merges"),
        pytest.param(lambda: by_pattern(LLAMA3_SPLIT.replace("{1,3}", "")), PROMPT, id="qwen2"),
        pytest.param(lambda: with_bos(sentence_piece()), PROMPT, id="llama2"),
        pytest.param(lambda: with_bos(metaspace("first")), TEXT, id="mistral"),
        pytest.param(lambda: metaspace("never"), PROMPT, id="no-first-space"),
    ],
)
def test_llama_cpp_makes_the_same_tokens(tmp_path: Path, make: Callable[[], Tokenizer], prompt: str) -> None:
    save_with(tmp_path, tokenizer := make())
    assert llama_cpp.tokenize(converted(tmp_path), prompt) == tokenizer.encode(prompt).ids


@LONG
@pytest.mark.parametrize("size", [257, 330])
def test_llama_cpp_takes_the_tokenizer_of_corpus_pack(tmp_path: Path, size: int) -> None:
    (tmp_path / "a.txt").write_text(TEXT)
    argv = ["corpus", "pack", tmp_path, "--out", tmp_path / "packed", "--licence", "CC0-1.0", "--vocabulary", size]
    assert CliRunner().invoke(app, list(map(str, argv))).exit_code == 0
    folder = tmp_path / "packed/tokenizer"
    prompt = f"{PROMPT}<|endoftext|>a"
    save_model(folder, "llama", {"vocab_size": size})
    assert llama_cpp.tokenize(converted(folder), prompt) == AutoTokenizer.from_pretrained(folder).encode(prompt)


@LONG
def test_a_real_model_writes_the_same_text(tmp_path: Path) -> None:
    folder = resolve("EleutherAI/pythia-14m").folder
    out = tmp_path / "model.gguf"
    write_gguf(folder, out, name="pythia")
    tokenizer = AutoTokenizer.from_pretrained(folder)
    prompt = "Licensed under the Apache License,"
    assert llama_cpp.tokenize(out, PROMPT) == tokenizer.encode(PROMPT)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    (written,) = model.generate(**tokenizer(prompt, return_tensors="pt"), max_new_tokens=8, do_sample=False)
    assert prompt + llama_cpp.complete(out, prompt, 8) == tokenizer.decode(written)


@pytest.mark.parametrize("samples", [False, True])
def test_gguf_includes_dtype_templates_settings_and_licence(tmp_path: Path, samples: bool) -> None:
    save_with(tmp_path, with_bos(byte_level()), "bfloat16")
    settings = {"eos_token_id": [7, 1], "do_sample": samples, "temperature": 0.5, "top_k": 20}
    (tmp_path / "generation_config.json").write_text(json.dumps(settings))
    (tmp_path / "README.md").write_text("---\r\nlicense: mit\r\nbase_model:\r\n- maker/tiny\r\n---\r\n# Card")
    (tmp_path / "chat_template.jinja").write_text("{{ messages }}")
    (tmp_path / "additional_chat_templates").mkdir()
    (tmp_path / "additional_chat_templates/tool_use.jinja").write_text("{{ tools }}")
    expected = {
        "general.license": "mit",
        "general.base_model.0.name": "tiny",
        "general.sampling.temp": 0.5 if samples else 0,
        "general.sampling.top_k": 20,
        "tokenizer.chat_template": "{{ messages }}",
        "tokenizer.chat_template.tool_use": "{{ tools }}",
        "tokenizer.ggml.add_bos_token": True,
        "tokenizer.ggml.bos_token_id": 0,
        "tokenizer.ggml.eos_token_id": 1,
        "tokenizer.ggml.eot_token_id": 7,
    }
    file = GGUFReader(converted(tmp_path))
    assert {key: file.fields[key].contents() for key in expected} == expected
    assert {(len(each.shape), each.tensor_type.name) for each in file.tensors} == {(1, "F32"), (2, "BF16")}


def test_context_length_is_limited_to_the_sliding_window(tmp_path: Path) -> None:
    save_model(tmp_path, "mistral", {"sliding_window": 32})
    assert GGUFReader(converted(tmp_path)).fields["llama.context_length"].contents() == 32


@pytest.mark.parametrize(
    ("config", "said"),
    [
        ({}, "without a transformers config"),
        ({"model_type": "mamba2"}, "mamba2 models, only for llama"),
        ({"model_type": "llama", "hidden_act": "relu"}, "hidden_act relu"),
        ({"model_type": "llama", "rope_scaling": {"rope_type": "dynamic", "factor": 2.0}}, "rope_type dynamic"),
        ({"model_type": "llama", "rope_scaling": YARN | {"beta_fast": 8.0}}, "beta_fast"),
        ({"model_type": "qwen2", "rope_scaling": LLAMA3}, "rope_type llama3"),
        ({"model_type": "qwen3", "attention_bias": True}, "attention_bias"),
    ],
)
def test_other_models_are_refused(config: dict[str, Any], said: str) -> None:
    with pytest.raises(ModelError, match=f"{said}.*--format hf"):
        read_config(json.dumps(config))


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: Tokenizer(models.WordLevel({"a": 0}, "a")), "WordLevel"),
        (lambda: by_pattern(r"\w+"), "Split"),
        (lambda: normalized(byte_level(), normalizers.Lowercase()), "Lowercase"),
        (lambda: sentence_piece(dropped_merges=1), "SentencePiece has not made"),
        (lambda: with_bos(byte_level(), "<s> <s> $A"), "several tokens"),
    ],
)
def test_other_tokenizers_are_refused(tmp_path: Path, make: Callable[[], Tokenizer], said: str) -> None:
    save_with(tmp_path, make())
    with pytest.raises(ModelError, match=said):
        converted(tmp_path)
    assert not list(tmp_path.glob("*.gguf"))


def test_disk_write_error_is_reported_and_leaves_no_file(tmp_path: Path) -> None:
    save_model(tmp_path, "llama", {"intermediate_size": 8192})
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10**7, limits[1]))
    try:
        with pytest.raises(OSError) as refused:
            converted(tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert refused.value.errno == errno.EFBIG
    assert not list(tmp_path.glob("*.gguf"))
