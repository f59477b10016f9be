"""Acceptance tests: faulty policy files, ledgers and privacy accounts are refused, each with its reason code.

Misbehaviour of other peers during a round is tested in test_bad_peers.py.
"""

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.permit import Decision, Denied
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.privacy import Receipt, Spent, budget_of
from swarm.vector.grid import Grid
from tests.simulated.acceptance.gated_peer import NEAR, dataset_table, write_data_folder
from tests.unit.sovereignty.ledgers import ADA, BO, PeerWithLedger, forge_ledger

JOIN = f"/ip4/127.0.0.1/tcp/1/p2p/{NEAR}"
DP = "[dp]\nepsilon = 2.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n"


def tapestry(*words: object) -> tuple[int, str, str]:
    result = CliRunner().invoke(app, [str(word) for word in words])
    return result.exit_code, result.stdout, result.stderr


@pytest.mark.parametrize(
    ("name", "bend", "code"),
    [
        ("unknown label", lambda text: text.replace("'open'", "'public'"), "unknown_label"),
        ("missing label", lambda text: text.replace("label = 'open'\n", ""), "unlabelled"),
        ("missing field", lambda text: text.replace("residency = 'DE'\n", ""), "missing_field"),
        ("newer policy version", lambda text: text.replace("version = 2", "version = 3"), "unknown_version"),
        ("key of a newer version", lambda text: text + "embargo = 2030\n", "unknown_key"),
    ],
)
def test_faulty_policy_file_is_refused_with_its_code(
    name: str, bend: Callable[[str], str], code: str, tmp_path: Path
) -> None:
    """The policy is refused before anything starts: there is not even a state folder, so nothing was sent."""
    data = write_data_folder(tmp_path / "data", dataset_table())
    text = (data / "policy.toml").read_text()
    assert bend(text) != text
    (data / "policy.toml").write_text(bend(text))
    exit_code, out, cause = tapestry("peer", "--join", JOIN, "--data", data, "--state", tmp_path / "never")
    assert (exit_code, out) == (1, ""), name
    assert f"[{code}]" in cause, name
    assert cause.count("\n") == 1, name
    assert not (tmp_path / "never").exists()


LEDGERS: dict[str, tuple[Callable[[list[bytes]], list[bytes]], str]] = {
    "truncated": (lambda lines: lines[:5], "truncated"),
    "truncated at its beginning": (lambda lines: lines[3:], "missing"),
    "gap": (lambda lines: [*lines[:4], *lines[5:]], "missing"),
    "reordered": (lambda lines: [*lines[:2], lines[3], lines[2], *lines[4:]], "reordered"),
    "repeated": (lambda lines: [*lines[:3], lines[1], *lines[3:]], "reordered"),
    "edited": (lambda lines: [*lines[:2], lines[2].replace(b'"bytes":', b'"bytes":1'), *lines[3:]], "edited"),
    "no ledger": (lambda lines: [b"[]\n"], "not_a_ledger"),
}


@pytest.mark.parametrize("name", LEDGERS)
def test_tampered_ledger_is_refuted_with_its_code(name: str, tmp_path: Path) -> None:
    """The fault is found offline, from the file and the heads that its owner signed."""
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    ada.send(BO.peer_id, 8)
    ada.sign()
    assert tapestry("audit", "verify", ada.path)[0] == 0
    bend, code = LEDGERS[name]
    ada.rewrite(bend(ada.lines))
    exit_code, out, cause = tapestry("audit", "verify", ada.path, "--json")
    found = json.loads(out)
    assert (exit_code, found["verdict"]) == (1, "refuted")
    assert code in found["codes"]
    assert code in cause.rsplit("[", 1)[-1]


def test_rewritten_and_resigned_ledger_is_exposed_by_a_notary(tmp_path: Path) -> None:
    """The new ledger is consistent, but it contradicts the head that an honest peer was shown."""
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    bo = PeerWithLedger(tmp_path / "bo", BO)
    ada.send(BO.peer_id, 8)
    bo.notarise(ada.sign())
    (ada.folder / "heads.jsonl").unlink()
    forge_ledger(ada, 8, changed=2)
    ada.sign()
    exit_code, out, _ = tapestry("audit", "verify", ada.path)
    assert exit_code == 0
    assert out.splitlines()[2].startswith("self-consistent, unwitnessed")
    exit_code, out, cause = tapestry("audit", "verify", ada.path, "--notary", bo.folder, "--json")
    assert (exit_code, json.loads(out)["codes"]) == (1, ["rewritten"])
    assert cause.endswith("[rewritten]\n")


@pytest.mark.parametrize(
    ("epsilon", "update_steps", "code"),
    [(1.9, 3, "allowed"), (1.9, 0, "privacy_budget_spent"), (2.1, 3, "privacy_budget_exceeded")],
)
def test_gate_denies_updates_once_the_privacy_budget_is_exhausted(
    epsilon: float, update_steps: int, code: str, tmp_path: Path
) -> None:
    """The gate gives no permit, so nothing can be sent. The denial is on record before anybody is told."""
    data = write_data_folder(tmp_path / "data", dataset_table(privacy="dp", label="sovereign"))
    (data / "policy.toml").write_text((data / "policy.toml").read_text() + DP)
    rules = read_policy(data / "policy.toml")
    assert rules.dp is not None
    decided: list[Decision] = []
    gate = Gate(
        region="eu",
        label=Label.SOVEREIGN,
        min_contributors=3,
        policy=ActivePolicy(rules.digest, restrictions_of(rules.datasets[0], rules.isolation)),
        budget=budget_of(rules.dp, 1e-6),
        on_decision=decided.append,
    )
    spent = Spent("sequence", epsilon, 1e-6, 1.0, 1.0, 40, "RDP")
    verdict = gate.check_update(
        round_number=7,
        update_N=np.full(4, 0.1, np.float32),
        grid=Grid(4, 4),
        max_rms=1.0,
        recipients={NEAR: "eu"},
        regions=("eu",),
        receipt=Receipt(spent, update_steps),
    )
    assert isinstance(verdict, Denied) == (code != "allowed")
    assert [(one.subject, one.round, one.code, one.policy) for one in decided] == [("update", 7, code, rules.digest)]
