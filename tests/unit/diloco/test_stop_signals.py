"""How a user's own loop takes stop signals, beside the script's own handlers and its forked workers."""

import os
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import swarm
from swarm.charter.manifest import Training
from swarm.diloco import handle
from swarm.diloco.inner_steps import InnerSteps
from swarm.node.lifecycle.spawn import disconnect
from swarm.node.training.messages import Base, Stop
from swarm.platform.processes import STOP_SIGNALS
from tests.unit.diloco.fake_node import FakeNode, flatten_weights

TERMINATED_EXIT_CODE = 143


@pytest.fixture(autouse=True)
def default_handlers() -> Iterator[None]:
    """Give the test the handlers of a new script, whatever has started pytest."""
    earlier = {number: signal.signal(number, signal.SIG_DFL) for number in STOP_SIGNALS}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    for number, handler in earlier.items():
        signal.signal(number, handler)


@pytest.fixture
def run(model: nn.Module, node: FakeNode, tmp_path: Path) -> swarm.Swarm:
    node.send_base(1, flatten_weights(model))
    return node.join(Training(inner_steps=100), tmp_path)


def wrap(run: swarm.Swarm, model: nn.Module) -> swarm.SwarmOptimizer:
    return run.wrap(model, torch.optim.SGD(model.parameters()))


@pytest.mark.parametrize(
    ("number", "exception"),
    [(signal.SIGINT, KeyboardInterrupt), (signal.SIGTERM, SystemExit), (signal.SIGHUP, SystemExit)],
)
def test_a_signal_ends_the_loop_after_its_step_even_if_it_ignores_is_finished(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, number: int, exception: type[BaseException]
) -> None:
    handler = signal.getsignal(number)

    with run:
        optimizer = wrap(run, model)
        signal.raise_signal(number)
        node.send(Stop(0, "asked to stop"))
        optimizer.step()
        assert optimizer.is_finished
        with pytest.raises(exception):
            optimizer.step()

    assert signal.getsignal(number) is handler


def test_a_second_sigterm_ends_the_script_unless_it_is_a_duplicate(
    model: nn.Module, run: swarm.Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0.0
    monkeypatch.setattr(handle, "process_s", lambda: now_s)

    with run:
        wrap(run, model)
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        now_s = 5.0
        with pytest.raises(SystemExit) as ended:
            signal.raise_signal(signal.SIGTERM)

    assert ended.value.code == TERMINATED_EXIT_CODE


def test_sigterm_before_wrap_ends_the_script_through_its_with_block(run: swarm.Swarm) -> None:
    with pytest.raises(SystemExit) as ended, run:
        signal.raise_signal(signal.SIGTERM)

    assert ended.value.code == TERMINATED_EXIT_CODE


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("is_installed_first", [True, False])
def test_a_scripts_own_handler_stays(model: nn.Module, run: swarm.Swarm, number: int, is_installed_first: bool) -> None:
    caught: list[int] = []

    def install() -> None:
        signal.signal(number, lambda number, frame: caught.append(number))

    if is_installed_first:
        install()
    with run:
        optimizer = wrap(run, model)
        if not is_installed_first:
            install()
        signal.raise_signal(number)
    signal.raise_signal(number)

    assert caught == [number, number]
    assert not optimizer.is_interrupted


def test_an_exit_while_a_base_is_loaded_sends_no_update(
    model: nn.Module,
    node: FakeNode,
    run: swarm.Swarm,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A script's handler may call `sys.exit` at any moment, which would leave a part of the model on the old base."""
    monkeypatch.setattr(InnerSteps, "follow", lambda *_: sys.exit(0))

    with pytest.raises(SystemExit), run:
        optimizer = wrap(run, model)
        node.store_base(0.5)
        node.send(Base(2, keeps_steps=True))
        optimizer.step()

    assert b"UpdateMade" not in node._reader.read()
    assert "interrupted while Tapestry was changing its weights" in caplog.text
    np.testing.assert_array_equal(flatten_weights(model), 0.5)


def test_a_loop_is_told_that_somebody_else_has_stopped_its_node(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, caplog: pytest.LogCaptureFixture
) -> None:
    with run:
        optimizer = wrap(run, model)
        node.send(Stop(0, "asked to stop"))
        optimizer.step()

    assert "node was told to stop" in caplog.text


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_sigterm_ends_a_forked_worker_at_once(model: nn.Module, run: swarm.Swarm) -> None:
    with run:
        optimizer = wrap(run, model)
        worker = os.fork()
        if worker == 0:
            try:
                signal.raise_signal(signal.SIGTERM)
            finally:
                os._exit(0)
        _, status = os.waitpid(worker, 0)

        assert os.waitstatus_to_exitcode(status) == -signal.SIGTERM
        signal.raise_signal(signal.SIGTERM)
        assert optimizer.is_interrupted, "the parent still catches it"


def test_a_node_sees_its_trainer_leave_although_a_worker_has_the_socket() -> None:
    trainer_end, node_end = socket.socketpair()
    with node_end, trainer_end.dup():
        disconnect(trainer_end)

        assert node_end.recv(1, socket.MSG_DONTWAIT) == b""
