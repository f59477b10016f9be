"""Tests what `tapestry run sign` prints around its question. `tests/simulated/features` tests the signing itself."""

from unittest.mock import Mock

import pytest

from peers.cli.run import sign
from peers.cli.run.visit import Outcome
from tests.unit.peers.cli.invoking import run_command

EFFECT = "the run lasts 5 days longer"
RESULT = "signed, and not in force yet"


@pytest.mark.parametrize("options", [(), ("--yes", "--proposal", "ab12")], ids=["asked", "not asked"])
def test_proposal_is_printed_once(options: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    found = ([Mock()], Outcome({}, [EFFECT]))
    signed = Outcome({}, [EFFECT, RESULT])
    monkeypatch.setattr(sign, "visit_run", Mock(side_effect=[found, signed]))
    monkeypatch.setattr(sign, "should_ask", lambda yes: not yes)

    result = run_command("run", "sign", "INVITE", "--identity", "member.key", *options, stdin="y\n")

    assert (result.stderr + result.stdout).count(EFFECT) == 1
    assert RESULT in result.stdout
