"""Withdraws data after a consortium's run has finished and all of its processes have exited."""

import re
from contextlib import ExitStack

import pytest

from tests.lab.life.machines import Machine, fill_in, from_manual
from tests.lab.life.members import COUNTRIES
from tests.lab.life.story import Life
from tests.long import LAB
from tests.processes.conftest import LOOPBACK


@LAB
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("in_tmp_path")
def test_finished_consortium_retrains_and_replaces_its_final_model(cleanup: ExitStack) -> None:
    machines = {name: Machine(name, cleanup, listen=LOOPBACK) for name in ("server", *COUNTRIES)}
    life = Life(machines)
    life.enrol()
    berlin, paris, madrid = members = life.members.values()

    sign_line = r"(tapestry run sign [^`\n]*)"
    finish = berlin.machine.run(f"tapestry run finish {berlin.invite} --identity {berlin.key} --now")
    for member in (paris, madrid):
        member.machine.run(fill_in(finish.read(sign_line), member.placeholders))
    for member in members:
        assert member.screen.wait() == 0, member.screen.text
    last_round = berlin.screen.read(r"the final model, of round (\d+), is verified")
    earlier_weights = (berlin.state / "final-model/model.safetensors").read_bytes()
    berlin.machine.run(f"tapestry export {berlin.state} --out for-customers")
    server = machines["server"].screens[-1]
    server.interrupt()

    # Nothing runs, so the command says what to start.
    values = madrid.placeholders | {"parliament debates": "manuals"}
    withdraw_line = from_manual("guides/audit.md", "tapestry run withdraw", values)
    refusal = madrid.machine.run(withdraw_line, exit_code=1)
    machines["server"].start(server.line.partition(" --listen")[0]).read(r"has finished with round")
    staying = madrid.machine.start(refusal.read(r"keeps the clean base: (.*)"))
    staying.read(r"gives its model until Ctrl\+C")
    proposed = madrid.machine.run(withdraw_line)
    assert proposed.read(r"trains again up to round (\d+)") == last_round

    # Berlin starts its peer before the last signature, and the others after it.
    berlin.start_peer().read(r"waits for the founders' signatures")
    for member in (berlin, paris):
        member.machine.run(fill_in(proposed.read(sign_line), member.placeholders))
    staying.read(r"stop this peer, and start it with your usual `join` line")
    paris.start_peer()
    staying.interrupt()
    madrid.start_peer()

    weights: set[bytes] = set()
    for member in members:
        assert member.screen.wait() == 0, member.screen.text
        assert member.screen.read(r"the final model, of round (\d+), is verified") == last_round
        member.screen.read(r"it replaces the earlier final model, which had seen withdrawn data")
        assert not list(member.state.glob("final-model.*"))
        member.screen.read(r"was retrained without it")
        weights.add((member.state / "final-model/model.safetensors").read_bytes())
    assert re.search(r"is yours to delete: \S*for-customers", (berlin.state / "events.jsonl").read_text())
    assert not list(berlin.state.glob("snapshots/*.damaged"))
    assert len(weights) == 1
    assert weights != {earlier_weights}
