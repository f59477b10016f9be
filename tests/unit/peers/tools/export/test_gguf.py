"""Tests the export to GGUF, the file format of llama.cpp, which must then give the tokens and logits of transformers.

A model or tokenizer that llama.cpp would treat differently is refused. The tests make tiny models, and tokenizers that
imitate those of well-known families. The LONG ones run the real llama.cpp.
"""

import errno
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from gguf import GGUFReader
from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, pre_tokenizers, processors, trainers
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from peers.models.locate import resolve
from peers.tools.export.gguf_file import write_gguf
from peers.tools.export.gguf_model import read_config
from swarm.errors import ModelError
from tests import llama_cpp
from tests.command_line import tapestry
from tests.long import LONG
from tests.unit.peers.tools.export.full_disk import limit_file_size

# This text has what tokenizers split differently: digits, contractions, runs of white space, and several scripts.
TEXT = "Die Fähre fährt um 12345 Uhr,  I'LL say it's  7.\n\n\tdef f(x):\r\n    return x**2 \\n 議長 Привет!\n"
TEXT_WITH_SPECIAL_TOKENS = f"{TEXT}<s>Fährmann  sagt 2345 🙂</s><tool> ende "
TINY_CONFIG = {
    "vocab_size": 256,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
}
# These are two ways to stretch rotary position embeddings (RoPE) to a longer context.
FOURFOLD_CONTEXT = {"factor": 4.0, "original_max_position_embeddings": 64}
LLAMA3_ROPE = FOURFOLD_CONTEXT | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
YARN_ROPE = FOURFOLD_CONTEXT | {"rope_type": "yarn"}
# These patterns split a text into words. Qwen 2 differs in taking one digit at a time.
LLAMA3_SPLIT = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+"
    r"|\s+(?!\S)|\s+"
)
QWEN2_SPLIT = LLAMA3_SPLIT.replace("{1,3}", "")


def save_model(folder: Path, model_type: str = "llama", **settings: Any) -> Any:
    """Save a tiny model in several files, and return it in float32."""
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **(TINY_CONFIG | settings)))
    # Norms start as ones and biases as zeros. With noise, the logits show whether they were exported.
    for parameter in model.parameters():
        parameter.data += 0.15 * torch.randn_like(parameter)
    model.save_pretrained(folder, max_shard_size="100KB")
    return model.float().eval()


def save_model_with_tokenizer(folder: Path, tokenizer: Tokenizer, dtype: str = "float32") -> None:
    """Add special tokens to the tokenizer, and save it with a model whose vocabulary has a few unused rows."""
    tokenizer.add_special_tokens(["<s>", "</s>"])
    tokenizer.add_tokens([AddedToken("<tool>", normalized=False)])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')
    save_model(folder, vocab_size=tokenizer.get_vocab_size() + 5, dtype=dtype)


def convert_to_gguf(folder: Path) -> Path:
    write_gguf(folder, folder / "model.gguf", name="delphi-3")
    return folder / "model.gguf"


def list_substrings(text: str, length: int) -> list[str]:
    return [text[start : start + length] for start in range(len(text))]


def make_byte_level_tokenizer(*splitters: Any, ignore_merges: bool = False) -> Tokenizer:
    """Return a BPE tokenizer on bytes, which splits words as GPT-2 does unless `splitters` has another pattern."""
    # It is trained without any splitting. Its merges then cross all word borders, so a wrong split gives other tokens.
    tokenizer = Tokenizer(models.BPE(ignore_merges=ignore_merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    trainer = trainers.BpeTrainer(special_tokens=["<s>", "</s>"], initial_alphabet=pre_tokenizers.ByteLevel.alphabet())
    tokenizer.train_from_iterator(list_substrings(TEXT, length=5), trainer)

    has_own_pattern = any(isinstance(splitter, pre_tokenizers.Split) for splitter in splitters)
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=not has_own_pattern)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([*splitters, to_bytes])
    return tokenizer


def make_pattern_tokenizer(pattern: str, *, ignore_merges: bool = False) -> Tokenizer:
    return make_byte_level_tokenizer(pre_tokenizers.Split(Regex(pattern), "isolated"), ignore_merges=ignore_merges)


def make_sentencepiece_tokenizer(missing_merges: int = 0) -> Tokenizer:
    """Return a tokenizer as it is converted from SentencePiece, with a merge for every way to cut a token in two."""
    text = TEXT.replace(" ", "▁")
    substrings: list[str] = []
    for length in (1, 3, 2, 4):
        substrings += list_substrings(text, length)
    pieces = list(dict.fromkeys(substrings))
    merges: list[tuple[str, str]] = []
    for piece in pieces:
        merges += [(piece[:cut], piece[cut:]) for cut in range(1, len(piece))]

    byte_tokens = [f"<0x{value:02X}>" for value in range(256)]
    tokens = ["<s>", "</s>", *byte_tokens, *sorted(pieces)]
    vocabulary = {token: token_id for token_id, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.BPE(vocabulary, merges[missing_merges:], byte_fallback=True))
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    return tokenizer


def make_metaspace_tokenizer(prepend_scheme: str) -> Tokenizer:
    """Return a SentencePiece tokenizer that marks spaces in its pre-tokenizer instead of its normalizer."""
    tokenizer = with_normalizer(make_sentencepiece_tokenizer(), None)
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=prepend_scheme, split=False)
    return tokenizer


def with_normalizer(tokenizer: Tokenizer, normalizer: Any) -> Tokenizer:
    tokenizer.normalizer = normalizer
    return tokenizer


def with_bos(tokenizer: Tokenizer, template: str = "<s> $A") -> Tokenizer:
    tokenizer.post_processor = processors.TemplateProcessing(single=template, special_tokens=[("<s>", 0)])
    return tokenizer


TOKENIZER_FAMILIES: dict[str, Callable[[], Tokenizer]] = {
    "gpt-2": make_byte_level_tokenizer,
    "smollm": lambda: make_byte_level_tokenizer(pre_tokenizers.Digits(individual_digits=True)),
    "llama3": lambda: with_bos(make_pattern_tokenizer(LLAMA3_SPLIT, ignore_merges=True)),
    "llama3-with-all-merges": lambda: make_pattern_tokenizer(LLAMA3_SPLIT),
    "qwen2": lambda: make_pattern_tokenizer(QWEN2_SPLIT),
    "llama2": lambda: with_bos(make_sentencepiece_tokenizer()),
    "mistral": lambda: with_bos(make_metaspace_tokenizer(prepend_scheme="first")),
    "no-first-space": lambda: make_metaspace_tokenizer(prepend_scheme="never"),
}


@LONG
@pytest.mark.parametrize(
    ("model_type", "settings"),
    [
        ("llama", {"tie_word_embeddings": True, "rope_theta": 500.0, "rms_norm_eps": 0.01}),
        ("llama", {"attention_bias": True, "mlp_bias": True, "head_dim": 32}),
        ("llama", {"rope_scaling": LLAMA3_ROPE}),
        ("llama", {"rope_scaling": {"type": "linear", "factor": 4.0}}),
        ("llama", {"rope_scaling": YARN_ROPE}),
        ("llama", {"dtype": "bfloat16"}),
        ("mistral", {"head_dim": 32, "dtype": "float16"}),
        ("qwen2", {"rope_scaling": YARN_ROPE, "tie_word_embeddings": True}),
        ("qwen3", {"head_dim": 32, "vocab_size": 300}),
        ("gpt_neox", {}),
        ("gpt_neox", {"use_parallel_residual": False, "tie_word_embeddings": True, "rotary_pct": 0.5}),
    ],
)
def test_llama_cpp_computes_the_same_logits_from_bytes(
    tmp_path: Path, model_type: str, settings: dict[str, Any]
) -> None:
    model = save_model(tmp_path, model_type, **settings)
    token_ids = torch.tensor([list(TEXT.encode())])  # Without a tokenizer, every byte is a token.
    expected = model(token_ids).logits[0, -1].detach().numpy()

    logits = llama_cpp.next_token_logits(convert_to_gguf(tmp_path), TEXT)

    # llama.cpp rounds activations to the model's dtype.
    tolerance = 0.1 if settings.get("dtype") == "bfloat16" else 0.01
    np.testing.assert_allclose(logits, expected, atol=tolerance)


@LONG
@pytest.mark.parametrize("family", TOKENIZER_FAMILIES)
def test_llama_cpp_makes_the_same_tokens(family: str, tmp_path: Path) -> None:
    tokenizer = TOKENIZER_FAMILIES[family]()
    save_model_with_tokenizer(tmp_path, tokenizer)
    # Mistral's tokenizer marks only the start of the whole text, and is only compared without special tokens in it.
    prompt = TEXT if family == "mistral" else TEXT_WITH_SPECIAL_TOKENS

    token_ids = llama_cpp.tokenize(convert_to_gguf(tmp_path), prompt)

    assert token_ids == tokenizer.encode(prompt).ids


@LONG
@pytest.mark.parametrize("vocabulary_size", [pytest.param(257, id="no merges"), pytest.param(330, id="some merges")])
def test_llama_cpp_takes_the_tokenizer_of_corpus_pack(tmp_path: Path, vocabulary_size: int) -> None:
    (tmp_path / "a.txt").write_text(TEXT)
    packed = tmp_path / "packed"
    tapestry("corpus", "pack", tmp_path, "--out", packed, "--licence", "CC0-1.0", "--vocabulary", vocabulary_size)
    folder = packed / "tokenizer"
    save_model(folder, vocab_size=vocabulary_size)
    prompt = f"{TEXT_WITH_SPECIAL_TOKENS}<|endoftext|>a"

    token_ids = llama_cpp.tokenize(convert_to_gguf(folder), prompt)

    assert token_ids == AutoTokenizer.from_pretrained(folder).encode(prompt)


@LONG
def test_a_real_model_writes_the_same_text(tmp_path: Path) -> None:
    folder = resolve("EleutherAI/pythia-14m").folder
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    prompt = "Licensed under the Apache License,"
    new_tokens = 8
    (expected_ids,) = model.generate(
        **tokenizer(prompt, return_tensors="pt"), max_new_tokens=new_tokens, do_sample=False
    )

    gguf_file = tmp_path / "model.gguf"
    write_gguf(folder, gguf_file, name="pythia")

    assert llama_cpp.tokenize(gguf_file, TEXT_WITH_SPECIAL_TOKENS) == tokenizer.encode(TEXT_WITH_SPECIAL_TOKENS)
    assert prompt + llama_cpp.complete(gguf_file, prompt, new_tokens) == tokenizer.decode(expected_ids)


@pytest.mark.parametrize(("do_sample", "temperature"), [(False, 0), (True, 0.5)], ids=["greedy", "sampling"])
def test_gguf_includes_dtype_templates_settings_and_licence(
    tmp_path: Path, do_sample: bool, temperature: float
) -> None:
    save_model_with_tokenizer(tmp_path, with_bos(make_byte_level_tokenizer()), dtype="bfloat16")
    # Token 1 is the tokenizer's end of text, so the other stop token must be the end of a turn ("eot").
    settings = {"eos_token_id": [7, 1], "do_sample": do_sample, "temperature": 0.5, "top_k": 20}
    (tmp_path / "generation_config.json").write_text(json.dumps(settings))
    (tmp_path / "README.md").write_text("---\r\nlicense: mit\r\nbase_model:\r\n- maker/tiny\r\n---\r\n# Card")
    (tmp_path / "chat_template.jinja").write_text("{{ messages }}")
    (tmp_path / "additional_chat_templates").mkdir()
    (tmp_path / "additional_chat_templates/tool_use.jinja").write_text("{{ tools }}")

    gguf = GGUFReader(convert_to_gguf(tmp_path))

    expected_fields = {
        "general.license": "mit",
        "general.base_model.0.name": "tiny",
        "general.sampling.temp": temperature,
        "general.sampling.top_k": 20,
        "tokenizer.chat_template": "{{ messages }}",
        "tokenizer.chat_template.tool_use": "{{ tools }}",
        "tokenizer.ggml.add_bos_token": True,
        "tokenizer.ggml.bos_token_id": 0,
        "tokenizer.ggml.eos_token_id": 1,
        "tokenizer.ggml.eot_token_id": 7,
    }
    assert {key: gguf.fields[key].contents() for key in expected_fields} == expected_fields
    # Vectors are stored in float32, and matrices in the model's dtype.
    dimensions_and_types = {(len(tensor.shape), tensor.tensor_type.name) for tensor in gguf.tensors}
    assert dimensions_and_types == {(1, "F32"), (2, "BF16")}


def test_context_length_is_limited_to_the_sliding_window(tmp_path: Path) -> None:
    save_model(tmp_path, "mistral", sliding_window=32)

    gguf = GGUFReader(convert_to_gguf(tmp_path))

    assert gguf.fields["llama.context_length"].contents() == 32


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        ({}, "without a transformers config"),
        ({"model_type": "mamba2"}, "mamba2 models, only for llama"),
        ({"model_type": "llama", "hidden_act": "relu"}, "hidden_act relu"),
        ({"model_type": "llama", "rope_scaling": {"rope_type": "dynamic", "factor": 2.0}}, "rope_type dynamic"),
        ({"model_type": "llama", "rope_scaling": YARN_ROPE | {"beta_fast": 8.0}}, "beta_fast"),
        ({"model_type": "qwen2", "rope_scaling": LLAMA3_ROPE}, "rope_type llama3"),
        ({"model_type": "qwen3", "attention_bias": True}, "attention_bias"),
    ],
)
def test_other_models_are_refused(config: dict[str, Any], cause: str) -> None:
    with pytest.raises(ModelError, match=f"{cause}.*--format hf"):
        read_config(json.dumps(config))


@pytest.mark.parametrize(
    ("make_tokenizer", "cause"),
    [
        (lambda: Tokenizer(models.WordLevel({"a": 0}, "a")), "WordLevel"),
        (lambda: make_pattern_tokenizer(r"\w+"), "Split"),
        (lambda: with_normalizer(make_byte_level_tokenizer(), normalizers.Lowercase()), "Lowercase"),
        (lambda: make_sentencepiece_tokenizer(missing_merges=1), "SentencePiece has not made"),
        (lambda: with_bos(make_byte_level_tokenizer(), "<s> <s> $A"), "several tokens"),
    ],
)
def test_other_tokenizers_are_refused(tmp_path: Path, make_tokenizer: Callable[[], Tokenizer], cause: str) -> None:
    save_model_with_tokenizer(tmp_path, make_tokenizer())

    with pytest.raises(ModelError, match=cause):
        convert_to_gguf(tmp_path)

    assert not list(tmp_path.glob("*.gguf"))


def test_disk_write_error_is_reported_and_leaves_no_file(tmp_path: Path) -> None:
    save_model(tmp_path, intermediate_size=8192)  # This model has about 13 MB.

    with limit_file_size(10**7), pytest.raises(OSError) as caught:
        convert_to_gguf(tmp_path)

    assert caught.value.errno == errno.EFBIG
    assert not list(tmp_path.glob("*.gguf"))
