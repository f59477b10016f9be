"""The document commands as a person types them: their output, refusals and exit codes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from typer.main import get_command
from typer.testing import CliRunner

from peers.cli import arguments
from peers.cli.app import app
from peers.founding.charter import OPTION_BY_KEY
from swarm.charter import files
from swarm.charter.manifest import RateDecay, Recipe
from swarm.charter.signing import SignedCharter, run_id
from swarm.clock import unix_s
from swarm.errors import ModelError
from swarm.identity.key import Identity
from tests.unit.charter import samples

EXPIRED = samples.charter()
NEW_RECIPE = Recipe(beta2=0.95, decays_vectors=False, max_grad_norm=1.0, warmup_steps=10)
TINY_MODEL = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
}


def _tapestry(*words: object, code: int = 0) -> tuple[str, str]:
    """Runs a command; its stdout and stderr. A failure must be one line on stderr and nothing on stdout."""
    result = CliRunner().invoke(app, [str(word) for word in words])
    assert result.exit_code == code, result.output
    if code:
        assert result.stderr.startswith("tapestry: ")
        assert result.stderr.count("\n") == 1
        assert result.stdout == ""
    return result.stdout, result.stderr


def _json(*words: object) -> dict[str, object]:
    return json.loads(_tapestry(*words, "--json")[0])


@pytest.fixture
def place(tmp_path: Path) -> Path:
    """A folder with an unsigned charter valid from now on, and the key files of its people."""
    from msgspec.structs import replace

    created = int(unix_s())
    run = replace(EXPIRED.run, created=created, expires=created + 86_400)
    files.write(tmp_path / "charter.toml", SignedCharter(charter=replace(EXPIRED, run=run)))
    files.write(tmp_path / "expired.toml", samples.signed_charter(EXPIRED, *samples.FOUNDERS))
    people = {"ada": samples.ADA, "peer": samples.PEERS[0], "stranger": samples.STRANGER}
    for name, person in {**people, "f1": samples.FOUNDERS[0], "f2": samples.FOUNDERS[1]}.items():
        person.save(tmp_path / f"{name}.key")
    return tmp_path


@pytest.fixture
def signed(place: Path) -> Path:
    """The same folder with the charter signed by two founders."""
    for founder in ("f1", "f2"):
        _tapestry("charter", "sign", place / "charter.toml", "--identity", place / f"{founder}.key")
    return place


def test_a_new_key_prints_its_peer_id(tmp_path: Path) -> None:
    printed = _tapestry("keys", "new", tmp_path / "key")[0].strip()
    assert printed == Identity.load(tmp_path / "key").peer_id
    assert _json("keys", "show", tmp_path / "key") == {"peer_id": printed, "file": str(tmp_path / "key")}


def test_key_commands_refuse_bad_paths_and_permissions(tmp_path: Path) -> None:
    _tapestry("keys", "new", tmp_path / "key")
    assert "exists already" in _tapestry("keys", "new", tmp_path / "key", code=1)[1]
    assert "does not exist" in _tapestry("keys", "new", tmp_path / "nowhere" / "key", code=2)[1]
    assert "does not exist" in _tapestry("keys", "show", tmp_path / "other", code=2)[1]
    (tmp_path / "key").chmod(0o644)
    assert "chmod 600" in _tapestry("keys", "show", tmp_path / "key", code=1)[1]


@pytest.mark.parametrize(
    "words",
    [
        (),
        ("weave",),
        ("keys",),
        ("keys", "new"),
        ("keys", "new", "a", "b"),
        ("--weave",),
        ("keys", "new", "a", "--weave"),
    ],
)
def test_wrong_syntax_is_one_line_and_exit_2(words: tuple[str, ...]) -> None:
    assert "--help" in _tapestry(*words, code=2)[1]


def test_charter_is_valid_once_enough_founders_have_signed(place: Path) -> None:
    charter = place / "charter.toml"
    assert "has 0" in _tapestry("charter", "verify", charter, code=1)[1]
    assert _json("charter", "sign", charter, "--identity", place / "f1.key")["signatures"] == 1
    assert "has 1" in _tapestry("charter", "verify", charter, code=1)[1]
    assert "not one of" in _tapestry("charter", "sign", charter, "--identity", place / "stranger.key", code=1)[1]
    _tapestry("charter", "sign", charter, "--identity", place / "f2.key")
    assert _tapestry("charter", "verify", charter)[0].strip() == run_id(files.read(charter).charter)
    document = _json("charter", "verify", charter)
    assert (document["valid"], document["signatures"], document["threshold"]) == (True, 2, 2)


def test_a_tampered_or_expired_charter_exits_1(signed: Path) -> None:
    text = (signed / "charter.toml").read_text()
    (signed / "tampered.toml").write_text(text.replace("inner_steps = 10", "inner_steps = 11"))
    assert "has 0" in _tapestry("charter", "verify", signed / "tampered.toml", code=1)[1]
    assert "expired" in _tapestry("charter", "verify", signed / "expired.toml", code=1)[1]
    assert "does not exist" in _tapestry("charter", "verify", signed / "no.toml", code=2)[1]


def test_a_strangers_control_characters_never_reach_the_terminal(place: Path) -> None:
    (place / "rude.toml").write_text('"\\u001b[31mred" = 1\n' + (place / "charter.toml").read_text())
    assert "\x1b" not in _tapestry("charter", "verify", place / "rude.toml", code=1)[1]


def test_charter_show_warns_about_surprising_settings(signed: Path) -> None:
    text = _tapestry("charter", "show", signed / "charter.toml")[0]
    assert "single updates may cross borders" in text
    assert "Note: single_update_may_cross is set" in text
    for expected in ("spring", "DE (Germany), FR (France)", samples.ADA.peer_id, "2 valid, 2 needed"):
        assert expected in text
    document = _json("charter", "show", signed / "expired.toml")
    assert (document["valid"], document["cause"]) == (False, "the charter of run spring has expired")
    assert document["warnings"]


def _issue(place: Path, *more: object, code: int = 0, **changes: object) -> tuple[str, str]:
    options = {"charter": "charter.toml", "identity": "ada.key"}
    options |= {key: str(value) for key, value in changes.items() if key in options}
    jurisdiction = changes.get("jurisdiction", "DE")
    peer = changes.get("peer", samples.PEERS[0].peer_id)
    return _tapestry(
        *("passport", "issue", place / "peer.passport", "--charter", place / options["charter"]),
        *("--identity", place / options["identity"], "--peer", peer, "--jurisdiction", jurisdiction),
        *more,
        code=code,
    )


def test_a_member_admits_a_peer(signed: Path) -> None:
    issued = json.loads(_issue(signed, "--json")[0])
    verified = _json("passport", "verify", signed / "peer.passport", "--charter", signed / "charter.toml")
    assert verified["digest"] == issued["digest"]
    assert (verified["member"], verified["region"], verified["valid"]) == ("Ada", "eu", True)
    assert (
        "valid: " in _tapestry("passport", "verify", signed / "peer.passport", "--charter", signed / "charter.toml")[0]
    )


def test_passport_issue_refuses_invalid_input(signed: Path) -> None:
    assert "not the key of a member" in _issue(signed, code=1, identity="stranger.key")[1]
    assert "no region" in _issue(signed, code=1, jurisdiction="US")[1]
    assert "did you mean DE (Germany)" in _issue(signed, code=2, jurisdiction="Germny")[1]
    assert "--peer" in _issue(signed, code=2, peer="QmNobody")[1]
    assert "expired" in _issue(signed, code=1, charter="expired.toml")[1]
    assert not (signed / "peer.passport").exists()
    _issue(signed)
    assert "exists already" in _issue(signed, code=2)[1]


def test_a_tampered_passport_exits_1(signed: Path) -> None:
    _issue(signed)
    path = signed / "peer.passport"
    path.write_bytes(path.read_bytes().replace(b'"DE"', b'"FR"'))
    message = _tapestry("passport", "verify", path, "--charter", signed / "charter.toml", code=1)[1]
    assert "bad_signature" in message
    path.write_bytes(b"{}")
    _tapestry("passport", "verify", path, "--charter", signed / "charter.toml", code=1)


def test_help_loads_nothing_slow() -> None:
    script = (
        "import sys; sys.argv = ['tapestry', '--help']\n"
        "from peers.cli import main\n"
        "try: main()\n"
        "except SystemExit as end: assert not end.code, end.code\n"
        "slow = {'torch', 'numpy', 'hivemind', 'transformers', 'matplotlib'} & set(sys.modules)\n"
        "assert not slow, slow\n"
    )
    environment = {**os.environ, "COLUMNS": "100"}
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stderr
    assert "charter" in done.stdout


def _new_words(place: Path) -> list[str]:
    (place / "model.json").write_text('{"model_type": "llama"}')
    argv = [
        "charter",
        "new",
        str(place / "run.toml"),
        "--name",
        "spring",
        "--config",
        str(place / "model.json"),
    ]
    argv += ["--region", "eu=DE,FR", "--member", f"Ada={samples.ADA.peer_id}"]
    return [*argv, "--founder", samples.FOUNDERS[0].peer_id, "--genesis", samples.PEERS[0].peer_id]


@pytest.mark.parametrize(
    ("more", "code", "cause"),
    [
        (["--member", "Bo"], 2, "--member"),
        (["--member", "Bo=QmBo"], 2, "--member"),
        (["--witness", "nobody"], 2, "--witness"),
        (["--adopt", "base.safetensors"], 2, "either --config or --adopt"),
        (["--mode", "federated"], 2, "federated"),
        (["--inner-steps", "ten"], 2, "--inner-steps"),
        (["--inner-steps", "0"], 2, "--inner-steps"),
        (["--region", "asia=DE"], 1, "jurisdiction DE"),
        (["--cap-percent", "50"], 1, "below 100 %"),
        (["--threshold", "2"], 1, "founders.threshold"),
        (["--outer-lr", "nan"], 1, "outer.lr"),
        (["--genesis", samples.ADA.peer_id], 1, "runs no peer"),
        (["--chunk-elements", "1000"], 1, "chunk_elements"),
    ],
)
def test_invalid_charter_is_not_written(tmp_path: Path, more: list[str], code: int, cause: str) -> None:
    assert cause in _tapestry(*_new_words(tmp_path), *more, code=code)[1]
    assert sorted(os.listdir(tmp_path)) == ["model.json"]


@pytest.mark.parametrize(
    ("more", "recipe", "decay"),
    [
        ([], NEW_RECIPE, RateDecay()),
        (["--rounds", "20"], NEW_RECIPE, RateDecay(from_round=17, rounds=4)),
        (
            ["--rounds", "100"],
            msgspec.structs.replace(NEW_RECIPE, warmup_steps=50),
            RateDecay(from_round=81, rounds=20),
        ),
        (["--rounds", "3"], NEW_RECIPE, RateDecay(from_round=3, rounds=1)),
        (["--inner-optimizer", "muon"], msgspec.structs.replace(NEW_RECIPE, optimizer="muon"), RateDecay()),
        (["--mode", "gradient"], Recipe(), RateDecay()),
    ],
)
def test_new_charter_has_hyperparameters_for_its_inner_steps(
    tmp_path: Path, more: list[str], recipe: Recipe, decay: RateDecay
) -> None:
    argv = _new_words(tmp_path)
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL))
    _tapestry(*argv, "--min-contributors", "1", "--inner-steps", "50", *more)
    charter = files.read(tmp_path / "run.toml").charter
    assert (charter.training.recipe, charter.lr_decay) == (recipe, decay)
    assert charter.needs == "0.10"
    shown = _tapestry("charter", "show", tmp_path / "run.toml")[0]
    assert ("gradients clipped to 1;" in shown) == (recipe != Recipe())


@pytest.mark.parametrize(
    ("more", "named"),
    [
        (["--mode", "gradient", "--rounds", "9"], ["--mode", "--inner-optimizer", "--rounds"]),
        (["--min-contributors", "1"], ["--min-contributors", "--single-update-may-cross"]),
        (["--levels", "1"], ["--levels", "--single-update-may-cross"]),
        (["--outer-momentum", "1"], ["--outer-momentum"]),
        (["--initial-rms", "0", "--aggregation", "secure_sum"], ["--initial-rms"]),
        (["--cap-percent", "50"], ["--cap-percent"]),
        (["--privacy-delta", "0.5"], ["--privacy-delta"]),
        (["--quorum", "available"], ["--quorum"]),
        (["--threshold", "9"], ["--threshold"]),
        (["--data-licence", " "], ["--data-licence"]),
    ],
)
def test_a_refused_charter_names_the_options_that_were_typed(tmp_path: Path, more: list[str], named: list[str]) -> None:
    cause = _tapestry(*_new_words(tmp_path), "--region", "asia=JP", *more, code=1)[1]
    assert [option for option in named if f"({option})" in cause] == named, cause


def test_members_become_founders_and_are_warned_of_too_small_regions(tmp_path: Path) -> None:
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL))
    words = ["--name", "x", "--config", tmp_path / "model.json", "--genesis", samples.PEERS[0].peer_id]
    words += ["--region", "de=DE"]
    assert "--member or --founder" in _tapestry("charter", "new", tmp_path / "none.toml", *words, code=2)[1]
    keys = tuple(each.peer_id for each in samples.FOUNDERS)
    words += [f"--member=m{number}={key}" for number, key in enumerate(keys)]
    remedy = "--aggregation secure_sum --mask-across-regions"
    cases = {"one": "", "two": "--region fr=FR", "masked": f"--region fr=FR {remedy}"}
    for name, more in cases.items():
        output = _tapestry("charter", "new", tmp_path / f"{name}.toml", *words, *more.split())[0]
        assert (remedy in output) == (name == "two")
    assert files.read(tmp_path / "one.toml").charter.founders.keys == keys


def test_option_table_matches_the_charter_keys_and_the_commands_options() -> None:
    charter = msgspec.to_builtins(samples.charter())
    more = {"outer": "momentum", "aggregation": "initial_rms across_regions", "quality": "tolerance_percent silence"}
    more |= {"model.adapter": "rank targets"}
    known = {f"{table}.{key}" for table, keys in more.items() for key in ("kind", *keys.split())} | {*charter}
    known |= {f"{table}.{key}" for table, values in charter.items() if isinstance(values, dict) for key in values}
    assert {*OPTION_BY_KEY} <= known
    options = get_command(app).commands["charter"].commands["new"].params  # pyright: ignore
    typed = {option.opts[0] for option in options if not option.hidden}  # pyright: ignore
    no_single_key = {"out", "--adopt", "--corpus", "--open", "--mixed", "--seed", "--json"}
    no_single_key |= {"--link-mbit", "--phase-seconds", "--chat-template"}
    only_of_found = {"--description", "--contact", "--install-from"}
    assert {*OPTION_BY_KEY.values()} - only_of_found == typed - no_single_key


def test_charter_new_help_lists_the_essential_options_first(tmp_path: Path) -> None:
    lines = _tapestry("charter", "new", "--help")[0].splitlines()
    first = next(number for number, line in enumerate(lines) if "Who takes part" in line)
    assert len(lines) < 160
    for option in ("--name", "--region", "--founder", "--genesis", "--member", "--config"):
        assert any(option in line for line in lines[:first]), option


def test_missing_or_malformed_config_is_refused(tmp_path: Path) -> None:
    argv = _new_words(tmp_path)
    (tmp_path / "model.json").write_text("{")
    assert "not JSON" in _tapestry(*argv, code=1)[1]
    (tmp_path / "model.json").unlink()
    assert "does not exist" in _tapestry(*argv, code=2)[1]


def test_config_accepts_crlf_and_unicode_encodings(tmp_path: Path) -> None:
    text = '{\r\n  "model_type": "llama",\r\n  "name": "Führung"\r\n}\r\n'
    path = tmp_path / "model.json"
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        path.write_bytes(text.encode(encoding))
        assert arguments.read_compact_json(path, "--config") == '{"model_type":"llama","name":"Führung"}'
    path.write_bytes(text.encode("cp1252"))
    with pytest.raises(ModelError, match=r"model\.json, line 3: not UTF-8 text.*save it as UTF-8"):
        arguments.read_compact_json(path, "--config")
    path.write_text('{\n  "model_type": "llama",\n}\n')
    with pytest.raises(ModelError, match=r"model\.json, line [23], is not JSON"):
        arguments.read_compact_json(path, "--config")


def test_nothing_is_overwritten_by_a_new_charter(tmp_path: Path) -> None:
    argv = _new_words(tmp_path)
    (tmp_path / "run.state0.safetensors").write_text("precious")
    assert "exists already" in _tapestry(*argv, code=2)[1]
    assert (tmp_path / "run.state0.safetensors").read_text() == "precious"


def test_ctrl_c_exits_130_with_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt() -> Identity:
        raise KeyboardInterrupt

    monkeypatch.setattr(Identity, "generate", interrupt)
    assert _tapestry("keys", "new", tmp_path / "key", code=1)[1] == "tapestry: interrupted\n"
