"""Tests `tapestry lineage`, which signs a *statement* of a Shared Base's origin, shows it, and verifies it.

Verification follows the rounds' records back to the charter, and replays their *means* (averaged updates, stored under
`results`) from the initial weights (under `snapshots`). Its *coverage* says how much of that was possible. The fixture
`state` is a peer's folder after five rounds, and `sign_lineage` exports the model into its `shared-base` and signs it.
"""

import base64
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from blake3 import blake3
from msgspec.structs import replace

import swarm.version
from peers.privacy.account import ACCOUNT, Account, accountant_name, epsilon_of
from peers.provenance import dsse
from peers.provenance.statement import Parent, Stage, installed_code
from peers.tools.lineage.sign import WATERMARK_ACCOUNTANT
from swarm.errors import LineageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import pre_authentication
from swarm.node.training.spending import WATERMARK_FILE, SpentMark
from swarm.sovereignty.labels import Label
from swarm.storage.disk import replace_file
from swarm.storage.tensors import safetensors_parts
from swarm.version import running_version
from tests.command_line import tapestry
from tests.paths import ROOT
from tests.simulation import ELEMENTS, initial_weights
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, ROUNDS, SECRET_NAME, write_state_folder
from tests.unit.peers.tools.lineage.statements import (
    flip_bit,
    read_lineage,
    read_statement_text,
    resign_statement,
    sign_lineage,
)

WRONG_USAGE = 2
DP_DELTA = 1e-6


def verify_as_json(state: Path) -> dict[str, Any]:
    """Verify the statement in a state folder against the records of that same folder."""
    return json.loads(tapestry("lineage", "verify", state, "--state", state, "--json"))


def test_the_encoding_that_is_signed_is_that_of_the_dsse_protocol() -> None:
    # DSSE is the standard envelope for signed statements. This is the example in its protocol.md.
    encoded = pre_authentication("http://example.com/HelloWorld", b"hello world")

    assert encoded == b"DSSEv1 29 http://example.com/HelloWorld 11 hello world"


def test_an_envelope_is_what_any_dsse_reader_expects(state: Path, key: Path) -> None:
    envelope = json.loads(sign_lineage(state, key).read_text())

    assert envelope["payloadType"] == "application/vnd.in-toto+json"
    assert envelope["signatures"][0]["keyid"] == OWN_IDENTITY.peer_id
    statement = json.loads(base64.b64decode(envelope["payload"]))
    assert statement["_type"] == "https://in-toto.io/Statement/v1"
    assert statement["predicateType"].endswith(":v1")
    assert set(statement["subject"][0]["digest"]) == {"sha256", "blake3"}


def test_verify_follows_the_chain_to_the_charter_and_replays_every_mean(state: Path, key: Path) -> None:
    sign_lineage(state, key)

    verdict = verify_as_json(state)

    assert verdict["coverage"] == {"files": 1, "records": ROUNDS, "rounds": ROUNDS, "means": ROUNDS, "weights": True}
    assert verdict["signer"] == OWN_IDENTITY.peer_id
    assert "roster" in verdict["signer_is"]


def test_coverage_ends_at_the_first_missing_mean(state: Path, key: Path) -> None:
    sign_lineage(state, key)
    for round_number in (3, 4):
        (means_file,) = (state / "results").glob(f"{round_number:09d}-*")
        means_file.unlink()

    coverage = verify_as_json(state)["coverage"]

    assert coverage == {"files": 1, "records": ROUNDS, "rounds": ROUNDS, "means": 2, "weights": False}


def test_without_a_state_folder_no_round_is_covered(state: Path, key: Path) -> None:
    sign_lineage(state, key)

    output = tapestry("lineage", "verify", state)

    assert f"records 0 of {ROUNDS} rounds; means replayed 0 of {ROUNDS}; weights not compared" in output


def test_initial_weights_may_be_given_as_a_file(state: Path, key: Path, tmp_path: Path) -> None:
    sign_lineage(state, key)
    (state / "snapshots" / "000000000").unlink()
    verify = ("lineage", "verify", state, "--state", state)
    assert f"means replayed 0 of {ROUNDS}" in tapestry(*verify)

    weights_file = tmp_path / "charter.state0.safetensors"
    replace_file(weights_file, safetensors_parts({"base": initial_weights(ELEMENTS)}))
    output = tapestry(*verify, "--initial-weights", weights_file)
    assert f"means replayed {ROUNDS} of {ROUNDS}; the weights are" in output

    flip_bit(weights_file, offset=-1)
    error = tapestry(*verify, "--initial-weights", weights_file, code=1)
    assert "does not have the initial weights that the charter names" in error


@pytest.mark.parametrize(("tier", "shows_licences"), [("public", False), ("consortium", True)])
def test_names_and_digests_of_data_sets_appear_for_no_tier_of_readers(
    tier: str, shows_licences: bool, state: Path, key: Path
) -> None:
    statement = read_statement_text(sign_lineage(state, key, "--tier", tier))

    assert SECRET_NAME not in statement
    assert f"digest of {SECRET_NAME}" not in statement
    assert "salt" not in statement
    assert ("CC0-1.0" in statement) == shows_licences


def test_there_is_no_tier_that_shows_everything(state: Path) -> None:
    error = tapestry("lineage", "sign", "--state", state, "--tier", "private", code=WRONG_USAGE)

    assert "none of public, consortium" in error


def test_show_prints_the_graph(state: Path, key: Path) -> None:
    statement_file = sign_lineage(state, key)

    text = tapestry("lineage", "show", statement_file)

    assert "state 0 of run simulation" in text
    assert f"Shared Base of round {ROUNDS}" in text
    assert "m1 (eu)" in text, "a member and its region"
    assert tapestry("lineage", "show", statement_file, "--dot").startswith("digraph lineage {")


def test_a_statement_that_is_changed_or_cut_at_any_byte_is_refused(state: Path, key: Path) -> None:
    envelope = sign_lineage(state, key).read_bytes()
    signer, _ = dsse.unseal(envelope, "the statement")
    assert signer == OWN_IDENTITY.peer_id

    for offset in range(0, len(envelope), 3):
        changed = bytearray(envelope)
        changed[offset] ^= 1
        with pytest.raises(LineageError):
            dsse.unseal(bytes(changed), "the statement")
        with pytest.raises(LineageError):
            dsse.unseal(envelope[:offset], "the statement")


def rename_the_run(charter_file: Path) -> None:
    text = charter_file.read_text()
    assert 'name = "simulation"' in text
    charter_file.write_text(text.replace('name = "simulation"', 'name = "stimulation"'))


@pytest.mark.parametrize(
    ("name", "tamper", "cause"),
    [
        pytest.param(
            "shared-base/statement.dsse.json", partial(flip_bit, offset=200), "is not what", id="changed statement"
        ),
        pytest.param(
            "shared-base/base.safetensors",
            partial(flip_bit, offset=-1),
            "is not the file that was",
            id="changed weights",
        ),
        pytest.param(
            "shared-base/x.json", partial(Path.write_text, data="{}"), "is not in the statement", id="extra file"
        ),
        pytest.param("shared-base/model.bin", Path.touch, "safetensors only", id="pickle"),
        pytest.param("shared-base/base.safetensors", Path.unlink, "is empty", id="missing weights"),
        pytest.param("records/000000003", partial(flip_bit, offset=-40), "round 3", id="changed record"),
        pytest.param("records/000000002", Path.unlink, "round 2 is missing", id="missing record"),
        pytest.param("records/000000005", Path.unlink, "a missing parent", id="missing last record"),
        pytest.param("charter.toml", rename_the_run, "is the charter of run", id="changed charter"),
        pytest.param(
            "snapshots/000000000", partial(flip_bit, offset=-1), "is not the state its quorum", id="changed checkpoint"
        ),
    ],
)
def test_tampering_is_refused_with_its_cause(
    name: str, tamper: Callable[[Path], object], cause: str, state: Path, key: Path
) -> None:
    sign_lineage(state, key)

    tamper(state / name)

    assert cause in tapestry("lineage", "verify", state, "--state", state, code=1)


def test_no_pickle_is_signed(state: Path, key: Path) -> None:
    sign_lineage(state, key)

    for name in ("model.bin", "model.BIN", "onnx/model.Pt"):
        path = state / "shared-base" / name
        path.parent.mkdir(exist_ok=True)
        path.touch()
        assert f"{path} is a pickle file" in tapestry("lineage", "sign", "--state", state, "--identity", key, code=1)
        path.unlink()

    sign_lineage(state, key)  # Without those files, signing works again.


def test_false_statement_is_refused_despite_a_valid_signature(state: Path, key: Path) -> None:
    statement_file = sign_lineage(state, key)
    lineage = read_lineage(statement_file)
    # `lineage.rounds` holds spans of consecutive rounds, each with the peers that took part.
    first_span = lineage.rounds[0]
    overweighted_peer = replace(first_span.roster[0], weight=99)
    false_span = replace(first_span, roster=(overweighted_peer, *first_span.roster[1:]))
    false_lineages_by_error = {
        "rosters or weights": replace(lineage, rounds=(false_span, *lineage.rounds[1:])),
        "is not the state of round": replace(lineage, base=replace(lineage.base, state="00" * 32)),
        "names no parent": replace(lineage, parents=()),
        "a missing parent": replace(lineage, base=replace(lineage.base, round=ROUNDS + 1)),
    }

    for error, false_lineage in false_lineages_by_error.items():
        resign_statement(statement_file, false_lineage)
        assert error in tapestry("lineage", "verify", statement_file, "--state", state, code=1)


def test_a_private_parent_inside_a_shared_model_is_refused(state: Path, key: Path) -> None:
    statement_file = sign_lineage(state, key)
    lineage = read_lineage(statement_file)
    private_model = Parent(
        relation="fine-tune", domain="sovereign", name="a build of acme", digest={"sha256": "ab" * 32}
    )

    resign_statement(statement_file, replace(lineage, parents=(*lineage.parents, private_model)))

    error = tapestry("lineage", "verify", statement_file, code=1)
    assert "a private parent inside a shared model: a build of acme" in error


def test_a_stage_of_private_fine_tuning_inside_a_shared_model_is_refused(state: Path, key: Path) -> None:
    statement_file = sign_lineage(state, key)
    stage = Stage(
        name="cpt",
        method="full",
        parent="00",
        result="01",
        data=(),
        evaluation=(),
        isolation="none",
        started=0.0,
        finished=1.0,
    )

    resign_statement(statement_file, replace(read_lineage(statement_file), stages=(stage,)))

    assert "a private parent inside a shared model" in tapestry("lineage", "verify", statement_file, code=1)


@pytest.fixture
def private_state(tmp_path: Path) -> Path:
    """The folder of a peer that has trained on private data, with no sign of differential privacy yet."""
    folder = tmp_path / "private"
    write_state_folder(folder, label=Label.PRIVATE, rounds=1)
    return folder


def write_watermark(state: Path, steps: int, epsilon: float) -> None:
    """Write the *watermark*, the node's own note of the most privacy that its trainer has reported as spent."""
    (state / WATERMARK_FILE).write_bytes(msgspec.json.encode(SpentMark(steps, epsilon)))


def test_unprotected_private_data_cannot_be_signed_into_a_shared_model(private_state: Path, key: Path) -> None:
    error = tapestry("lineage", "sign", "--state", private_state, "--identity", key, code=1)

    assert "private data" in error
    assert SECRET_NAME not in error


def test_privacy_spent_is_at_least_the_nodes_watermark(private_state: Path, key: Path) -> None:
    write_watermark(private_state, steps=40, epsilon=2.5)

    privacy = read_lineage(sign_lineage(private_state, key)).privacy

    assert privacy is not None
    assert privacy.epsilon == 2.5
    assert privacy.steps == 40
    assert privacy.delta == DP_DELTA
    assert "epsilon 2.5" in tapestry("lineage", "show", private_state)


LOW_EPSILON = 0.001


@pytest.fixture
def account(private_state: Path) -> Account:
    """The trainer's own record of three private steps, beside a watermark that lags behind it."""
    (private_state / "trainer").mkdir()
    account = Account(private_state / "trainer" / ACCOUNT)
    sample_rate = 0.01
    for noise_multiplier in (1.1, 1.1, 0.8):
        account.charge(noise_multiplier, sample_rate)
    write_watermark(private_state, steps=2, epsilon=LOW_EPSILON)
    return account


def test_privacy_spent_comes_from_the_account_if_the_watermark_is_lower(
    account: Account, private_state: Path, key: Path
) -> None:
    privacy = read_lineage(sign_lineage(private_state, key)).privacy

    assert privacy is not None
    assert privacy.epsilon == epsilon_of(account.charges, DP_DELTA)
    assert privacy.epsilon > LOW_EPSILON
    assert privacy.steps == 3
    assert privacy.noise_multipliers == (0.8, 1.1)
    assert privacy.accountant == accountant_name()


@pytest.mark.usefixtures("account")
def test_epsilon_comes_from_the_watermark_if_the_accountants_library_is_missing(
    private_state: Path, key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_to_import_opacus(charges: object, delta: float) -> float:
        raise ModuleNotFoundError("opacus")

    monkeypatch.setattr("peers.tools.lineage.sign.epsilon_of", fail_to_import_opacus)

    privacy = read_lineage(sign_lineage(private_state, key)).privacy

    assert privacy is not None
    assert privacy.epsilon == LOW_EPSILON
    assert privacy.steps == 3
    assert privacy.accountant == WATERMARK_ACCOUNTANT


def test_a_statement_names_the_program_by_a_digest_over_its_sources(state: Path, key: Path) -> None:
    source_files = sorted((ROOT / "swarm").rglob("*.py")) + sorted((ROOT / "peers").rglob("*.py"))
    expected_digest = blake3()
    for path in source_files:
        content = path.read_bytes()
        expected_digest.update(f"{path.relative_to(ROOT)}\0{len(content)}\0".encode() + content)

    code = read_lineage(sign_lineage(state, key)).code

    assert code.digest == expected_digest.hexdigest()
    assert code.version == running_version()


def test_a_changed_moved_or_added_source_shows_in_the_digest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installations = {
        "original": {"swarm/a.py": "one", "peers/b.py": "two"},
        "changed letter": {"swarm/a.py": "onE", "peers/b.py": "two"},
        "renamed file": {"swarm/c.py": "one", "peers/b.py": "two"},
        "letter moved to another file": {"swarm/a.py": "onet", "peers/b.py": "wo"},
        "empty file added": {"swarm/a.py": "one", "peers/b.py": "two", "peers/c.py": ""},
    }
    digests: set[str] = set()

    for description, source_files in installations.items():
        root = tmp_path / description
        for name, text in source_files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        monkeypatch.setattr(swarm.version, "__file__", str(root / "swarm" / "version.py"))
        digests.add(installed_code().digest)

    assert len(digests) == len(installations)


def test_a_statement_about_another_run_is_refused(state: Path, key: Path) -> None:
    statement_file = sign_lineage(state, key)

    assert "is about run" in tapestry("lineage", "verify", statement_file, "--run-id", "00" * 32, code=1)


def test_a_signer_that_never_took_part_is_reported(state: Path, key: Path) -> None:
    statement_file = sign_lineage(state, key)
    outsider = Identity.from_seed(bytes(31) + b"m")
    resign_statement(statement_file, read_lineage(statement_file), signer=outsider)

    verdict = verify_as_json(state)

    assert verdict["signer"] == outsider.peer_id
    assert verdict["signer_is"] == "in no roster up to this round"


def test_a_missing_path_or_argument_is_wrong_usage(tmp_path: Path) -> None:
    tapestry("lineage", "verify", tmp_path / "nowhere", code=WRONG_USAGE)
    tapestry("lineage", "sign", code=WRONG_USAGE)
