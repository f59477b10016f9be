"""Acceptance tests: faulty policy files, ledgers and privacy accounts are refused, each with its reason code.

A *head* is a hash of a ledger so far, which its owner signs. A *notary* is another peer that keeps such heads.
Misbehaviour of other peers during a round is tested in test_bad_peers.py.
"""

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner, Result

from peers.cli.app import app
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.permit import Decision, Denied
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.privacy import Receipt, Spent, budget_of
from swarm.vector.grid import Grid
from tests.simulated.acceptance.gated_peer import SAME_REGION_PEER, dataset_table, write_data_folder
from tests.unit.sovereignty.ledgers import ADA, BO, PeerWithLedger, forge_ledger

LEDGER_ENTRIES = 8
BUDGET_OF_EPSILON_2 = "[dp]\nepsilon = 2.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n"


def invoke_tapestry(*argv: object) -> Result:
    """Run a command, and return its exit code and both of its outputs."""
    return CliRunner().invoke(app, [str(argument) for argument in argv])


@pytest.mark.parametrize(
    ("spoil", "code"),
    [
        pytest.param(lambda text: text.replace("'open'", "'public'"), "unknown_label", id="unknown label"),
        pytest.param(lambda text: text.replace("label = 'open'\n", ""), "unlabelled", id="missing label"),
        pytest.param(lambda text: text.replace("residency = 'DE'\n", ""), "missing_field", id="missing field"),
        pytest.param(lambda text: text.replace("version = 2", "version = 3"), "unknown_version", id="newer version"),
        pytest.param(lambda text: text + "embargo = 2030\n", "unknown_key", id="key of a newer version"),
    ],
)
def test_faulty_policy_file_is_refused_with_its_code(
    spoil: Callable[[str], str], code: str, tmp_path: Path, unused_invite: str
) -> None:
    data = write_data_folder(tmp_path / "data", dataset_table())
    valid_policy = (data / "policy.toml").read_text()
    assert spoil(valid_policy) != valid_policy
    (data / "policy.toml").write_text(spoil(valid_policy))
    state = tmp_path / "state"

    result = invoke_tapestry("peer", "--join", unused_invite, "--data", data, "--state", state)

    assert result.exit_code == 1
    assert result.stdout == ""
    assert f"[{code}]" in result.stderr
    assert result.stderr.count("\n") == 1
    assert not state.exists(), "the policy is refused before anything starts, so nothing was sent"


def swap_third_and_fourth(lines: list[bytes]) -> list[bytes]:
    return [*lines[:2], lines[3], lines[2], *lines[4:]]


def edit_third_lines_size(lines: list[bytes]) -> list[bytes]:
    return [*lines[:2], lines[2].replace(b'"bytes":', b'"bytes":1'), *lines[3:]]


@pytest.mark.parametrize(
    ("tamper", "code"),
    [
        pytest.param(lambda lines: lines[:5], "truncated", id="end removed"),
        pytest.param(lambda lines: lines[3:], "missing", id="beginning removed"),
        pytest.param(lambda lines: lines[:4] + lines[5:], "missing", id="one line removed"),
        pytest.param(swap_third_and_fourth, "reordered", id="two lines swapped"),
        pytest.param(lambda lines: [*lines[:3], lines[1], *lines[3:]], "reordered", id="one line repeated"),
        pytest.param(edit_third_lines_size, "edited", id="one line edited"),
        pytest.param(lambda lines: [b"[]\n"], "not_a_ledger", id="no ledger"),
    ],
)
def test_tampered_ledger_is_refuted_with_its_code(
    tamper: Callable[[list[bytes]], list[bytes]], code: str, tmp_path: Path
) -> None:
    """The fault is found offline, from the file and the heads that its owner signed."""
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    ada.send(BO.peer_id, LEDGER_ENTRIES)
    ada.sign()
    assert invoke_tapestry("audit", "verify", ada.path).exit_code == 0

    ada.rewrite(tamper(ada.lines))
    result = invoke_tapestry("audit", "verify", ada.path, "--json")

    assert result.exit_code == 1
    report = json.loads(result.stdout)
    assert report["verdict"] == "refuted"
    assert code in report["codes"]
    _, _, codes_in_brackets = result.stderr.rpartition("[")
    assert code in codes_in_brackets


def test_rewritten_and_resigned_ledger_is_exposed_by_a_notary(tmp_path: Path) -> None:
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    notary = PeerWithLedger(tmp_path / "bo", BO)
    ada.send(BO.peer_id, LEDGER_ENTRIES)
    notary.notarise(ada.sign())

    # Ada writes her ledger anew with one entry changed, and signs that instead.
    (ada.folder / "heads.jsonl").unlink()
    forge_ledger(ada, LEDGER_ENTRIES, changed=2)
    ada.sign()

    alone = invoke_tapestry("audit", "verify", ada.path)
    assert alone.exit_code == 0
    assert alone.stdout.splitlines()[2].startswith("self-consistent, unwitnessed")

    with_notary = invoke_tapestry("audit", "verify", ada.path, "--notary", notary.folder, "--json")
    assert with_notary.exit_code == 1
    assert json.loads(with_notary.stdout)["codes"] == ["rewritten"]
    assert with_notary.stderr.endswith("[rewritten]\n")


@pytest.mark.parametrize(
    ("spent_epsilon", "steps_in_update", "code"),
    [
        pytest.param(1.9, 3, "allowed", id="within the budget"),
        pytest.param(1.9, 0, "privacy_budget_spent", id="no budget left for a step"),
        pytest.param(2.1, 3, "privacy_budget_exceeded", id="over the budget"),
    ],
)
def test_gate_denies_updates_once_the_privacy_budget_is_exhausted(
    spent_epsilon: float, steps_in_update: int, code: str, tmp_path: Path
) -> None:
    data = write_data_folder(tmp_path / "data", dataset_table(privacy="dp", label="sovereign"), BUDGET_OF_EPSILON_2)
    rules = read_policy(data / "policy.toml")
    assert rules.dp is not None
    delta = 1e-6
    decisions: list[Decision] = []
    gate = Gate(
        region="eu",
        label=Label.SOVEREIGN,
        min_contributors=3,
        policy=ActivePolicy(rules.digest, restrictions_of(rules.datasets[0], rules.isolation)),
        budget=budget_of(rules.dp, delta),
        on_decision=decisions.append,
    )
    spent = Spent("sequence", spent_epsilon, delta, noise_multiplier=1.0, max_grad_norm=1.0, steps=40, accountant="RDP")

    verdict = gate.check_update(
        round_number=7,
        update_N=np.full(4, 0.1, np.float32),
        grid=Grid(4, 4),
        max_rms=1.0,
        recipients={SAME_REGION_PEER: "eu"},
        regions=("eu",),
        receipt=Receipt(spent, steps_in_update),
    )

    assert isinstance(verdict, Denied) == (code != "allowed")
    (decision,) = decisions
    assert decision.subject == "update"
    assert decision.round == 7
    assert decision.code == code
    assert decision.policy == rules.digest
