"""`found --adopt` as a person types it: shares, warnings, and refusals that leave nothing behind."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from peers.data.chat import ChatTemplate
from peers.data.chat.source import read_source
from peers.data.locations import find_location
from peers.data.shards.layout import Shard
from peers.data.shards.text import shard_documents
from peers.data.tokenizer import tokenizer_digest_of
from peers.founding.turn_end import prepare_tokenizer
from peers.models.files import files_of, licence_in
from swarm.charter import files
from swarm.corpora import model_files
from swarm.identity.key import Identity
from tests.command_line import tapestry
from tests.unit.peers.models.architectures import BOS, EOS, TINY_CONFIGS, write_tiny_checkpoint
from tests.unit.peers.models.chat_tokenizers import CHATML, add_chat_template

FOUND = ("found", "run", "--name", "x", "--open")
ADOPT = ("--adopt", "model")


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("found")
    model = write_tiny_checkpoint("gpt2", folder / "model")
    for name, rows, tokenizer in (("de", 400, model), ("en", 100, model), ("other", 100, None)):
        (text := folder / "texts" / name).mkdir(parents=True)
        (text / "a.jsonl").write_text(f'{{"text": "{name} words"}}\n' * rows)
        given = ("--tokenizer", tokenizer) if tokenizer else ()
        tapestry("corpus", "pack", text, "--out", folder / name, "--licence", "CC0-1.0", *given)
    return folder


@pytest.fixture(autouse=True)
def _in_a_copy(made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(made, tmp_path / "here"))


def found(*words: object) -> dict[str, Any]:
    return json.loads(tapestry(*FOUND, *words, "--json"))


def test_packed_documents_begin_with_bos_and_decode_without_it() -> None:
    rows = Shard(Path("en/shard-0-000000")).tokens_T.reshape(100, 10)
    assert set(rows[:, 0]) == {BOS}
    assert set(rows[:, -1]) == {EOS}
    assert set(shard_documents(Path("en/shard-0-000000.tokens.bin"))) == {"en words"}


@pytest.mark.parametrize(
    ("words", "shares"),
    [
        ("--corpus de --corpus en", [0.8, 0.2]),
        ("--corpus de --replay en", [0.75, 0.25]),
        ("--corpus de --replay en=5%", [0.95, 0.05]),
        ("--corpus de/=0,7 --corpus en=30", [0.7, 0.3]),
    ],
)
def test_each_corpus_has_a_share(words: str, shares: list[float]) -> None:
    assert len(found(*ADOPT, *words.split())["warnings"]) == ("--replay" not in words)
    assert [each.share for each in files.read(Path("run/charter.toml")).charter.data.corpora] == pytest.approx(shares)


def test_the_new_text_decides_the_length_of_the_run() -> None:
    corpora = found(*ADOPT, "--corpus", "de", "--replay", "en=60%")["recipe"]["corpora"]
    assert [each["epochs"] for each in corpora] == pytest.approx([2, 12])


def test_hyperparameters_are_printed_with_their_warnings() -> None:
    output = tapestry(*FOUND, *ADOPT, "--corpus", "de", "--tokens", "20k", "--inner-lr", 0.002, "--batch-size", 3)
    for words in ("continue model (licence apache-2.0)", "3 x 64 = 192 tokens", "last 4,000 tokens"):
        assert words in output
    assert "will forget" in output
    assert "repeated for 5.0 epochs" in output
    assert "can wreck" in output


@pytest.mark.parametrize(
    ("words", "code", "remedy"),
    [
        ("--adopt model --corpus other", 2, "pack their text with `tapestry corpus pack --tokenizer model`"),
        ("--adopt model --corpus de=80% --replay en=30%", 2, "add up to 110%"),
        ("--adopt model --corpus de=half", 2, "write DIR=25%"),
        ("--adopt model --replay en", 2, "give that with --corpus"),
        ("--adopt model --sequence-length 65", 1, "give --sequence-length 64 or less"),
        ("--adopt model --inner-lr 0", 1, "--inner-lr"),
        ("--adopt model/model.safetensors", 2, "give the model's whole folder"),
        ("--adopt modle", 2, "give a folder, or a Hugging Face id"),
        ("--adopt model --config model/config.json", 2, "either --config or --adopt"),
        ("--config mpt.json --sequence-length 65", 1, "give --sequence-length 64 or less"),
        ("--config bert.json", 1, "no causal language model"),
        ("--config heads.json", 1, "forward pass fails"),
    ],
)
def test_impossible_options_are_refused_with_a_remedy(words: str, code: int, remedy: str) -> None:
    Path("bert.json").write_text(json.dumps(TINY_CONFIGS["gpt_neox"] | {"model_type": "bert"}))
    Path("heads.json").write_text(json.dumps(TINY_CONFIGS["qwen3"] | {"model_type": "qwen3", "num_key_value_heads": 3}))
    mpt = {"model_type": "mpt", "vocab_size": 256, "d_model": 16, "n_heads": 2, "n_layers": 1, "max_seq_len": 64}
    Path("mpt.json").write_text(json.dumps(mpt))
    before = set(Path().iterdir())
    assert remedy in tapestry(*FOUND, *words.split(), code=code)
    assert set(Path().iterdir()) == before


def test_a_config_takes_the_tokens_of_the_corpus() -> None:
    config = TINY_CONFIGS["llama"] | {"model_type": "llama", "vocab_size": 100_352, "pad_token_id": 100_277}
    Path("model.json").write_text(json.dumps(config))
    (warning,) = found("--config", "model.json", "--corpus", "de", "--tokens", 8000)["warnings"]
    assert "a new model of this size needs" in warning
    fields = json.loads(files.read(Path("run/charter.toml")).charter.model.config_json)
    assert (fields["vocab_size"], fields["pad_token_id"], fields["bos_token_id"]) == (258, None, BOS)


@pytest.mark.parametrize("moved", [("run",), ("run", "de")])
def test_the_corpus_is_found_after_the_run_has_moved(moved: tuple[str, ...], tmp_path: Path) -> None:
    found(*ADOPT, "--corpus", "de")
    for name in moved:
        shutil.move(name, tmp_path)
    charter = tmp_path / "run/charter.toml"
    place = find_location(charter, files.read(charter).charter.data.corpora[0].digest)
    assert place == (tmp_path if "de" in moved else Path.cwd()) / "de"


@pytest.mark.parametrize(("typed", "rate"), [((), 3e-5), (("--inner-lr", 0.002), 0.002)])
def test_charter_new_takes_the_safe_rate_unless_one_is_typed(typed: tuple[object, ...], rate: float) -> None:
    key = Identity.generate().peer_id
    people = ("--open", "--name", "x", "--region", "eu=DE", "--founder", key, "--genesis", key)
    tapestry("charter", "new", "run.toml", *ADOPT, *people, "--sequence-length", 32, *typed)
    charter = files.read(Path("run.toml")).charter
    assert (charter.training.inner_lr, charter.outer.lr, charter.needs) == (rate, 1.0, "0.10")


@pytest.mark.parametrize(
    ("card", "licence"),
    [
        (b"\xef\xbb\xbf---\r\nlicense: mit\r\n---\r\n", "mit"),
        (b"---\nlicense: other\nlicense_name: 'qwen'\n---\n", "qwen"),
        (b"---\nlicense:\n- mit\n- gemma\n---\n", "mit AND gemma"),
        (b"---\nlicense: [\n---\n", ""),
        (b"# A card\nlicense: mit\n", ""),
    ],
)
def test_the_licence_is_read_from_the_card(card: bytes, licence: str) -> None:
    assert licence_in(card) == licence


def test_a_given_chat_template_becomes_a_model_file() -> None:
    template = (add_chat_template(Path("texts")) / "chat_template.jinja").read_text()
    found(*ADOPT, "--lora", 2, "--chat-template", "texts/chat_template.jinja")
    model = files.read(Path("run/charter.toml")).charter.model
    Path("state").mkdir()
    model_files.unpack(Path("run/charter.state0.safetensors"), model.files_digest, Path("state"))
    folder = files_of(Path("state"), model)
    assert folder is not None
    assert tokenizer_digest_of(folder) == model.tokenizer_digest
    assert read_source(folder).template == template != read_source(Path("model")).template
    stops = json.loads((folder / "generation_config.json").read_bytes())["eos_token_id"]
    assert ChatTemplate(folder).end_of_turn() in stops
    assert EOS in stops
    with prepare_tokenizer(Path("model"), folder) as copy:
        assert tokenizer_digest_of(copy) == model.tokenizer_digest


@pytest.mark.parametrize(
    ("template", "words", "cause"),
    [
        (CHATML, ADOPT, "could never stop"),
        ("{% for %}", ADOPT, "no valid Jinja in its line 1"),
        (" ", ADOPT, "has no chat template"),
        (CHATML, ("--corpus", "de"), "folder or id in --adopt"),
    ],
)
def test_unusable_chat_template_is_refused(template: str, words: tuple[str, ...], cause: str) -> None:
    Path("t.jinja").write_text(template)
    assert cause in " ".join(tapestry(*FOUND, *words, "--chat-template", "t.jinja", code=2).split())
    assert not Path("run").exists()
