"""Plays a short form of a consortium's life on loopback. `make lab NAME=life` plays all of it on separate hosts."""

from contextlib import ExitStack

import pytest

from tests.lab.life.machines import Machine
from tests.lab.life.members import COUNTRIES
from tests.lab.life.story import Life
from tests.processes.conftest import LOOPBACK
from tests.processes.slow_steps import SlowSteps

OTHER_LOOPBACK = "/ip4/127.0.0.2/tcp/0"
SIZES = "--sequence-length 64 --batch-size 2 --inner-steps 2 --inner-lr 0.01 --rounds 8000"
"""Smaller rounds than the lab's, whose model must learn secrets by heart."""


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("in_tmp_path")
def test_consortium_outlives_a_key_its_server_and_a_data_set(slow_steps: SlowSteps, cleanup: ExitStack) -> None:
    slow_steps.set_delay(0.6)
    machines = {name: Machine(name, cleanup, listen=LOOPBACK) for name in ("server", *COUNTRIES)}
    machines["new-server"] = Machine("new-server", cleanup, listen=OTHER_LOOPBACK)
    life = Life(machines)

    life.enrol(SIZES)
    life.add_documents()
    life.lose_a_key()
    life.move_the_server()
    life.withdraw_and_retrain()
    life.finish_with_a_machine_off()
    life.export()
    life.audit()

    # Madrid's peer has kept the base from before the letters, so the run did not have to begin anew.
    assert 0 < life.figures["retrained_from_round"] < life.figures["last_round"]
