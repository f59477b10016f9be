"""A peer keeps its machine awake while it works, and makes way for a suspend or a shutdown. The buses are mocks."""

import dataclasses
import os
import platform
import queue
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from wakepy.core.constants import IdentifiedPlatformType

from peers.running import pausing
from peers.running.pausing import parse_hours
from peers.running.power import advice, bus, desktop, logind
from peers.running.power.manager import PowerManager
from peers.running.power.transition import SUSPEND
from peers.running.schedule import Schedule
from tests.mock_bus import GNOME, KDE, LOGIND, MUTTER, MockBus
from tests.no_buses import NO_BUSES
from tests.processes import commands

LIMIT_S = 20.0
BOTH_LOCKS = [("sleep:shutdown", "delay")]
WSL_KERNEL = "6.6.87.2-microsoft-standard-WSL2"
wait_for = partial(commands.wait_for, limit_s=LIMIT_S)


class Peer:
    """Runs until the test lets it end, as a voter does that hands its vote over."""

    exported = None
    is_machine_free = False

    def __init__(self) -> None:
        self.stops: list[float | None] = []
        self.limits: list[tuple[float | None, float | None]] = []
        self.has_begun = threading.Event()
        self.may_end = threading.Event()

    def run(self) -> None:
        self.has_begun.set()
        self.may_end.wait()

    def stop(self, trainer_limit_s: float | None = None) -> None:
        self.stops.append(trainer_limit_s)

    def set_stop_timeouts(self, trainer_limit_s: float | None, node_limit_s: float | None = None) -> None:
        self.limits.append((trainer_limit_s, node_limit_s))


class Machine:
    """A schedule with a power manager, in a thread."""

    def __init__(self, state: Path) -> None:
        self.state = state
        self.warnings: list[str] = []
        self.shown: list[str] = []
        self.schedule = Schedule(state, None, self.shown.append, "tapestry resume")
        self.schedule.power = PowerManager(self.warnings.extend)
        self._peers: list[Peer] = []
        self._started: queue.Queue[Peer] = queue.Queue()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> Peer:
        self._thread.start()
        return self.next_peer()

    def next_peer(self) -> Peer:
        peer = self._started.get(timeout=LIMIT_S)
        assert peer.has_begun.wait(LIMIT_S)
        return peer

    def end(self) -> None:
        self.schedule.stop()
        for peer in self._peers:
            peer.may_end.set()
        if self._thread.ident is not None:
            self._thread.join(LIMIT_S)
        assert not self._thread.is_alive()

    def _run(self) -> None:
        with self.schedule.power.watching():
            self.schedule.run(None, self._another)

    def _another(self) -> Peer:
        peer = Peer()
        self._peers.append(peer)
        self._started.put(peer)
        return peer


@pytest.fixture(autouse=True)
def ordinary_pc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hides the machine that runs the tests, and shortens all polling."""
    monkeypatch.setattr(platform, "release", lambda: "6.1.0-amd64")
    monkeypatch.delenv("XDG_SESSION_DESKTOP", raising=False)
    (tmp_path / "cgroup").write_text("0::/user.slice/user-1000.slice/user@1000.service/app.slice/tapestry.service\n")
    monkeypatch.setattr(logind, "_CGROUP_FILE", tmp_path / "cgroup")
    monkeypatch.setattr("peers.running.schedule._POLL_INTERVAL_S", 0.01)
    for module in (desktop, logind):
        monkeypatch.setattr(module, "_POLL_S", 0.01)
        monkeypatch.setattr(module, "_RETRY_S", 0.01)


@pytest.fixture
def mock(short_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MockBus]:
    with MockBus(short_folder) as mock:
        for name, address in mock.environment.items():
            monkeypatch.setenv(name, address)
        yield mock


@pytest.fixture
def machine(mock: MockBus, tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    yield machine
    machine.end()


def wait_for_more(mock: MockBus, method: str) -> None:
    """Waits until the peer has polled several more times, so that it has acted on the bus's present state."""
    before = mock.count(method)
    wait_for(f"more calls of {method}", lambda: mock.count(method) >= before + 6)


def test_other_tests_cannot_reach_the_real_buses() -> None:
    for environment in (os.environ, commands.ENVIRONMENT):
        assert {name: environment[name] for name in NO_BUSES} == NO_BUSES


def test_the_machine_stays_awake_only_while_the_peer_works(mock: MockBus, machine: Machine) -> None:
    mock.show_desktop()
    mock.owners[KDE] = ":1.2"
    first = machine.start()
    wait_for("the inhibitor", lambda: len(mock.inhibitors) == 1)

    pausing.pause(machine.state)
    wait_for("the stop", lambda: bool(first.stops))
    first.may_end.set()
    wait_for("its release for the pause", lambda: not mock.inhibitors)

    pausing.resume(machine.state)
    machine.next_peer()
    wait_for("a new inhibitor", lambda: len(mock.inhibitors) == 1)

    machine.end()
    wait_for("the release of everything", lambda: not mock.inhibitors and not mock.locks)
    assert machine.warnings == []


def test_gnome_is_not_inhibited_while_its_owner_is_there_to_suspend_it(mock: MockBus, machine: Machine) -> None:
    mock.owners |= {GNOME: ":1.2", MUTTER: ":1.3"}
    machine.start()
    wait_for_more(mock, "GetIdletime")
    assert not mock.inhibitors

    mock.idle_ms = 60_000
    wait_for("the inhibitor", lambda: len(mock.inhibitors) == 1)
    flags = [arguments[3] for method, arguments in mock.calls if method == "Inhibit" and arguments[0] == "wakepy"]
    assert flags == [4], "only the suspend is inhibited, so the screen still locks"

    mock.idle_ms = 100
    wait_for("its release at the first input", lambda: not mock.inhibitors)


def test_a_service_finds_each_desktop_that_starts_after_it(mock: MockBus, machine: Machine) -> None:
    mock.show_desktop()
    machine.start()
    wait_for_more(mock, "Hello")
    assert machine.warnings == [
        "this peer cannot keep the machine awake. If it falls asleep when idle, turn off automatic suspend in the "
        "power settings"
    ]

    mock.owners[KDE] = ":1.2"
    wait_for("an inhibitor after the login", lambda: len(mock.inhibitors) == 1)

    mock.inhibitors.clear()
    mock.owners[KDE] = ":1.3"
    wait_for("an inhibitor from the restarted desktop", lambda: len(mock.inhibitors) == 1)
    assert len(machine.warnings) == 1


@pytest.mark.parametrize("obstacle", ["Xfce", "refusal"])
def test_a_desktop_without_a_usable_inhibitor_gets_advice(obstacle: str, mock: MockBus, machine: Machine) -> None:
    mock.show_desktop()
    mock.owners[KDE] = ":1.2"
    if obstacle == "Xfce":
        mock.owners["org.xfce.PowerManager"] = ":1.2"
    else:
        mock.refused.add("Inhibit")
    machine.start()
    wait_for("the advice", lambda: bool(machine.warnings))
    assert "turn off automatic suspend" in machine.warnings[0]
    assert not mock.inhibitors


def test_servers_and_containers_get_no_advice(mock: MockBus, monkeypatch: pytest.MonkeyPatch) -> None:
    hours = parse_hours("22-7")

    def all_advice() -> list[str]:
        return [*advice.cannot_stay_awake(), *advice.for_hours(hours), *advice.for_service(hours)]

    assert all_advice() == [], "logind has no session at the screen"
    mock.show_desktop()
    mock.properties["Type"] = ("s", "tty")
    assert all_advice() == [], "somebody is logged in at the console"
    del mock.owners[LOGIND]
    assert all_advice() == []
    for address in (*NO_BUSES.values(), "tcp:host=localhost,port=1", "nonsense"):
        monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
        assert all_advice() == []


@pytest.mark.parametrize(
    ("prepare", "remedy"),
    [
        (lambda mock, _: mock.show_desktop(), "turn off automatic suspend"),
        (lambda mock, _: mock.properties.update(IdleAction=("s", "suspend")), "IdleAction=ignore"),
        (lambda _, patch: patch.setattr(platform, "release", lambda: WSL_KERNEL), "standby-timeout-ac 0"),
        (lambda _, patch: patch.setattr(sys, "platform", "darwin"), "`sudo pmset repeat wake MTWRFSU 22:30:00`"),
    ],
    ids=["desktop", "logind", "WSL2", "macOS"],
)
def test_hours_come_with_one_remedy_for_a_sleeping_machine(
    prepare: Callable[[MockBus, pytest.MonkeyPatch], None], remedy: str, mock: MockBus, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(mock, monkeypatch)
    warnings: list[str] = []
    power = PowerManager(warnings.extend, parse_hours("22:30-7"))
    for _ in range(2):
        with power.watching():
            pass
    (warning,) = warnings
    assert "does not wake up for --hours" in warning
    assert remedy in warning


def test_wsl2_is_told_to_keep_windows_awake(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: WSL_KERNEL)
    machine.start()
    wait_for("the advice", lambda: bool(machine.warnings))
    assert "`powercfg /change standby-timeout-ac 0`" in machine.warnings[0]


def test_a_mac_runs_caffeinate_while_the_peer_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record = tmp_path / "record"
    (tmp_path / "caffeinate").write_text(f'#!/bin/sh\necho $$ "$@" > {record}.new\nmv {record}.new {record}\nexec "$@"')
    (tmp_path / "caffeinate").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(sys, "platform", "darwin")
    for module in ("mode", "method"):
        monkeypatch.setattr(f"wakepy.core.{module}.CURRENT_PLATFORM", IdentifiedPlatformType.MACOS)
    with PowerManager().keeping_awake_for(Peer()):
        wait_for("caffeinate", record.exists)
        pid, *arguments = record.read_text().split()
        assert arguments == ["cat"], "without options it prevents only idle sleep"
        assert commands.is_alive(int(pid))
    wait_for("its end", lambda: not commands.is_alive(int(pid)))


def test_every_suspend_waits_for_the_peer_which_returns_after_it(
    mock: MockBus, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logind, "SUSPEND", dataclasses.replace(SUSPEND, delay_s=10 * LIMIT_S))
    peer = machine.start()
    for _ in range(2):
        wait_for("the delay lock", lambda: mock.locks == BOTH_LOCKS)
        mock.prepare_for("Sleep", begins=True)
        wait_for("the stop", lambda peer=peer: bool(peer.stops and peer.limits))
        assert peer.limits == [(1.5, None)]
        assert mock.locks == BOTH_LOCKS

        machine.shown.clear()
        peer.may_end.set()
        wait_for("the lock's release", lambda: not mock.locks)
        wait_for("the rest", lambda: len(machine.shown) > 2)
        assert set(machine.shown) == {"resting while this machine sleeps"}

        mock.prepare_for("Sleep", begins=False)
        peer = machine.next_peer()


def test_a_slow_peer_does_not_hold_up_a_suspend(
    mock: MockBus, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logind, "SUSPEND", dataclasses.replace(SUSPEND, delay_s=0.05))
    slow = machine.start()
    wait_for("the delay lock", lambda: bool(mock.locks))
    mock.prepare_for("Sleep", begins=True)
    wait_for("the lock's release", lambda: bool(slow.stops) and not mock.locks)
    mock.prepare_for("Sleep", begins=False)
    slow.may_end.set()
    assert machine.next_peer().stops == []


def test_a_suspend_also_ends_the_trainer_of_a_peer_that_is_already_stopping(mock: MockBus, machine: Machine) -> None:
    peer = machine.start()
    wait_for("the delay lock", lambda: bool(mock.locks))
    machine.schedule.stop()
    mock.prepare_for("Sleep", begins=True)
    wait_for("the limit", lambda: bool(peer.limits))
    assert peer.stops == [None], "a second request would cut the hand-over off"


@pytest.mark.parametrize("loss", ["signal", "bus"])
def test_the_peer_returns_although_the_resume_is_not_announced(loss: str, mock: MockBus, machine: Machine) -> None:
    peer = machine.start()
    wait_for("the delay lock", lambda: bool(mock.locks))
    mock.prepare_for("Sleep", begins=True)
    wait_for("the stop", lambda: bool(peer.stops))
    peer.may_end.set()
    wait_for("the lock's release", lambda: not mock.locks)
    if loss == "signal":
        mock.properties["PreparingForSleep"] = ("b", False)
    else:
        del mock.owners[LOGIND]
        mock.disconnect_all()
    machine.next_peer()


def test_a_signal_that_logind_does_not_confirm_is_ignored(mock: MockBus, machine: Machine) -> None:
    peer = machine.start()
    wait_for("the first look", lambda: mock.calls.count(("Get", (f"{LOGIND}.Manager", "PreparingForShutdown"))) == 1)
    mock.emit("PrepareForSleep", True)
    wait_for("another look", lambda: mock.calls.count(("Get", (f"{LOGIND}.Manager", "PreparingForShutdown"))) == 2)
    assert (peer.stops, peer.limits, mock.locks) == ([], [], BOTH_LOCKS)


def test_a_shutdown_starts_a_limited_hand_over_that_its_sigterm_does_not_cut_off(
    mock: MockBus, machine: Machine
) -> None:
    peer = machine.start()
    wait_for("the delay lock", lambda: bool(mock.locks))
    mock.prepare_for("Shutdown", begins=True)
    wait_for("the stop", lambda: bool(peer.stops and peer.limits))
    machine.schedule.stop()
    assert (peer.stops, peer.limits) == ([None], [(1.5, 30.0)])


def test_a_system_unit_keeps_its_full_hand_over_at_a_shutdown(mock: MockBus, machine: Machine, tmp_path: Path) -> None:
    (tmp_path / "cgroup").write_text("0::/system.slice/system-tapestry\\x2dpeer.slice/tapestry-peer@spring.service\n")
    mock.prepare_for("Shutdown", begins=True)
    peer = machine.start()
    wait_for("the first look", lambda: ("Get", (f"{LOGIND}.Manager", "PreparingForSleep")) in mock.calls)
    assert mock.locks == [("sleep", "delay")]
    machine.end()
    assert (peer.stops, peer.limits) == ([None], [])


def test_the_service_of_a_mac_does_not_wait_for_a_long_step(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XPC_SERVICE_NAME", "tapestry.peer")
    peer = machine.start()
    machine.schedule.stop()
    assert peer.stops == [10.0]


@pytest.mark.parametrize("method", ["Hello", "Inhibit"])
def test_a_bus_that_does_not_answer_is_tried_again(
    method: str, mock: MockBus, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bus, "CALL_LIMIT_S", 0.1)
    mock.owners[KDE] = ":1.2"
    mock.unanswered.add(method)
    machine.start()
    wait_for("further attempts", lambda: mock.count(method) > 3)
    mock.unanswered.clear()
    wait_for("the lock and the inhibitor", lambda: mock.locks == BOTH_LOCKS and len(mock.inhibitors) == 1)
