"""A peer keeps its machine awake while it works, and makes way for a suspend or a shutdown.

On Linux it does both over D-Bus, which is a mock here. It holds an *inhibitor* from the desktop (GNOME or KDE), which
prevents a suspend for idleness. From systemd's logind it holds a *delay lock*, which makes a suspend or a shutdown wait
briefly, so that the peer can stop its trainer and hand its vote over to other peers.
"""

import dataclasses
import os
import platform
import queue
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from wakepy.core.constants import IdentifiedPlatformType

from peers.running import pausing
from peers.running.pausing import parse_hours
from peers.running.power import advice, desktop, logind
from peers.running.power.manager import PowerManager
from peers.running.power.transition import SUSPEND
from peers.running.schedule import Schedule
from peers.running.status import is_run_resting, read_activity, track_rest
from swarm import events
from tests.mock_bus import GNOME, KDE, LOGIND, MUTTER, MockBus
from tests.no_buses import NO_BUSES
from tests.processes import commands
from tests.unit.peers.running.stand_in_peer import WAIT_LIMIT_S, StandInPeer, StopTimeouts

LOCK_FOR_SLEEP_AND_SHUTDOWN = ("sleep:shutdown", "delay")
TRAINER_LIMIT_S = 1.5
"""The time that a trainer gets to end before a suspend or a shutdown."""
WSL_KERNEL = "6.6.87.2-microsoft-standard-WSL2"
GNOME_INHIBIT_SUSPEND = 4
wait_for = partial(commands.wait_for, limit_s=WAIT_LIMIT_S)


class Machine:
    """A schedule with a power manager, in a thread. Its peers end only when the test lets them."""

    def __init__(self, state: Path) -> None:
        self.state = state
        self.warnings: list[str] = []
        self.idle_reasons: list[str] = []
        self.schedule = Schedule(
            state, hours=None, show_idle=self.idle_reasons.append, resume_command="tapestry resume"
        )
        self.schedule.power = PowerManager(warn=self.warnings.extend)
        self._all_peers: list[StandInPeer] = []
        self._new_peers: queue.Queue[StandInPeer] = queue.Queue()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> StandInPeer:
        """Start the schedule, and return its first peer."""
        self._thread.start()
        return self.wait_for_next_peer()

    def wait_for_next_peer(self) -> StandInPeer:
        peer = self._new_peers.get(timeout=WAIT_LIMIT_S)
        assert peer.has_begun.wait(WAIT_LIMIT_S)
        return peer

    def end(self) -> None:
        self.schedule.stop()
        for peer in self._all_peers:
            peer.may_end.set()
        if self._thread.is_alive():
            self._thread.join(WAIT_LIMIT_S)
        assert not self._thread.is_alive()

    def _run(self) -> None:
        with self.schedule.power.watching():
            self.schedule.run(first=None, new_peer=self._make_peer)

    def _make_peer(self) -> Any:
        peer = StandInPeer(ends_when_stopped=False)
        self._all_peers.append(peer)
        self._new_peers.put(peer)
        return peer


@pytest.fixture(autouse=True)
def ordinary_pc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the peer a user's service on plain Linux, whatever machine runs the tests, and shorten all polling."""
    monkeypatch.setattr(platform, "release", lambda: "6.1.0-amd64")
    monkeypatch.delenv("XDG_SESSION_DESKTOP", raising=False)
    (tmp_path / "cgroup").write_text("0::/user.slice/user-1000.slice/user@1000.service/app.slice/tapestry.service\n")
    monkeypatch.setattr(logind, "_CGROUP_FILE", tmp_path / "cgroup")
    monkeypatch.setattr("peers.running.schedule._POLL_INTERVAL_S", 0.01)
    for module in (desktop, logind):
        monkeypatch.setattr(module, "_POLL_S", 0.01)
        monkeypatch.setattr(module, "_RETRY_S", 0.01)


@pytest.fixture
def bus(short_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MockBus]:
    with MockBus(short_folder) as bus:
        for name, address in bus.environment.items():
            monkeypatch.setenv(name, address)
        yield bus


@pytest.fixture
def machine(bus: MockBus, tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    yield machine
    machine.end()


def start_service(bus: MockBus, name: str, *, connection: str = ":1.2") -> None:
    """Let a service appear on the bus. After a restart, a service has another `connection`."""
    bus.owners[name] = connection


def wait_for_more_polls(bus: MockBus, method: str) -> None:
    """Wait until the peer has polled several more times, so that it has acted on the bus's present state."""
    calls_before = bus.count(method)
    wait_for(f"more calls of {method}", lambda: bus.count(method) >= calls_before + 6)


def count_reads(bus: MockBus, logind_property: str) -> int:
    return bus.calls.count(("Get", (f"{LOGIND}.Manager", logind_property)))


def start_with_delay_lock(machine: Machine, bus: MockBus) -> StandInPeer:
    peer = machine.start()
    wait_for("the delay lock", lambda: bool(bus.locks))
    return peer


def wait_for_stop_with_timeouts(peer: StandInPeer) -> None:
    wait_for("the request to stop", lambda: bool(peer.stop_limits_s))
    wait_for("the stop's timeouts", lambda: bool(peer.stop_timeouts))


def test_other_tests_cannot_reach_the_real_buses() -> None:
    for environment in (os.environ, commands.ENVIRONMENT):
        assert {name: environment[name] for name in NO_BUSES} == NO_BUSES


def test_the_machine_stays_awake_only_while_the_peer_works(bus: MockBus, machine: Machine) -> None:
    bus.show_desktop()
    start_service(bus, KDE)
    first = machine.start()
    wait_for("the inhibitor", lambda: len(bus.inhibitors) == 1)

    pausing.pause(machine.state)
    wait_for("the request to stop", lambda: bool(first.stop_limits_s))
    first.may_end.set()
    wait_for("the inhibitor's release for the pause", lambda: not bus.inhibitors)

    pausing.resume(machine.state)
    machine.wait_for_next_peer()
    wait_for("a new inhibitor", lambda: len(bus.inhibitors) == 1)

    machine.end()
    wait_for("the release of everything", lambda: not bus.inhibitors and not bus.locks)
    assert machine.warnings == []


def test_gnome_is_not_inhibited_while_its_owner_is_there_to_suspend_it(bus: MockBus, machine: Machine) -> None:
    # Mutter tells how long the keyboard and the mouse have been idle. So far they are in use.
    start_service(bus, GNOME)
    start_service(bus, MUTTER, connection=":1.3")
    machine.start()
    wait_for_more_polls(bus, "GetIdletime")
    assert not bus.inhibitors

    # The owner leaves for a minute. Only the suspend is inhibited, so the screen still locks.
    bus.idle_ms = 60_000
    wait_for("the inhibitor", lambda: len(bus.inhibitors) == 1)
    (request,) = [arguments for method, arguments in bus.calls if method == "Inhibit" and arguments[0] == "wakepy"]
    _application, _window, _reason, flags = request
    assert flags == GNOME_INHIBIT_SUSPEND

    bus.idle_ms = 100
    wait_for("the inhibitor's release at the first input", lambda: not bus.inhibitors)


def test_a_service_finds_each_desktop_that_starts_after_it(bus: MockBus, machine: Machine) -> None:
    # The machine shows its login screen. Each "Hello" is a new connection to the bus.
    bus.show_desktop()
    machine.start()
    wait_for_more_polls(bus, "Hello")
    assert machine.warnings == [
        "this peer cannot keep the machine awake. If it falls asleep when idle, turn off automatic suspend in the "
        "power settings"
    ]

    start_service(bus, KDE)
    wait_for("an inhibitor after the login", lambda: len(bus.inhibitors) == 1)

    bus.inhibitors.clear()
    start_service(bus, KDE, connection=":1.3")
    wait_for("an inhibitor from the restarted desktop", lambda: len(bus.inhibitors) == 1)
    assert len(machine.warnings) == 1


@pytest.mark.parametrize("obstacle", ["Xfce", "refusal"])
def test_a_desktop_without_a_usable_inhibitor_gets_advice(obstacle: str, bus: MockBus, machine: Machine) -> None:
    bus.show_desktop()
    start_service(bus, KDE)
    if obstacle == "Xfce":  # its inhibitor would also disable the screen lock
        start_service(bus, "org.xfce.PowerManager")
    else:
        bus.refused.add("Inhibit")

    machine.start()

    wait_for("the advice", lambda: bool(machine.warnings))
    assert "turn off automatic suspend" in machine.warnings[0]
    assert not bus.inhibitors


def collect_all_advice() -> list[str]:
    hours = parse_hours("22-7")
    return [*advice.cannot_stay_awake(), *advice.for_hours(hours), *advice.for_service(hours)]


def test_servers_get_no_advice(bus: MockBus) -> None:
    assert collect_all_advice() == [], "logind has no session at the screen"

    bus.show_desktop()
    bus.properties["Type"] = ("s", "tty")
    assert collect_all_advice() == [], "somebody is logged in at the text console"

    del bus.owners[LOGIND]
    assert collect_all_advice() == [], "there is no logind"


@pytest.mark.usefixtures("bus")
@pytest.mark.parametrize(
    "address",
    [NO_BUSES["DBUS_SYSTEM_BUS_ADDRESS"], "tcp:host=localhost,port=1", "nonsense"],
    ids=["missing socket", "unsupported transport", "no address"],
)
def test_containers_without_a_system_bus_get_no_advice(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)

    assert collect_all_advice() == []


@pytest.mark.parametrize(
    ("system", "remedy"),
    [
        ("desktop", "turn off automatic suspend"),
        ("logind", "IdleAction=ignore"),
        ("WSL2", "standby-timeout-ac 0"),
        ("macOS", "`sudo pmset repeat wake MTWRFSU 22:30:00`"),
    ],
)
def test_hours_come_with_one_remedy_for_a_sleeping_machine(
    system: str, remedy: str, bus: MockBus, monkeypatch: pytest.MonkeyPatch
) -> None:
    match system:
        case "desktop":
            bus.show_desktop()
        case "logind":
            bus.properties["IdleAction"] = ("s", "suspend")
        case "WSL2":
            monkeypatch.setattr(platform, "release", lambda: WSL_KERNEL)
        case _:
            monkeypatch.setattr(sys, "platform", "darwin")
    warnings: list[str] = []
    power = PowerManager(warn=warnings.extend, hours=parse_hours("22:30-7"))

    # A second start must not repeat the warning.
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
    # The stand-in for `caffeinate` logs its process id and its arguments, and then runs those as a command.
    log = tmp_path / "log"
    caffeinate = tmp_path / "caffeinate"
    caffeinate.write_text(f'#!/bin/sh\necho $$ "$@" > {log}.new\nmv {log}.new {log}\nexec "$@"')
    caffeinate.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(sys, "platform", "darwin")
    for module in ("mode", "method"):
        monkeypatch.setattr(f"wakepy.core.{module}.CURRENT_PLATFORM", IdentifiedPlatformType.MACOS)
    peer: Any = StandInPeer(ends_when_stopped=False)

    with PowerManager().keeping_awake_for(peer):
        wait_for("caffeinate", log.exists)
        pid, *arguments = log.read_text().split()
        assert arguments == ["cat"], "without options it prevents only idle sleep"
        assert commands.is_alive(int(pid))

    wait_for("caffeinate's end", lambda: not commands.is_alive(int(pid)))


def test_machine_may_sleep_while_the_run_rests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_kept_awake = threading.Event()

    def stay_awake(_: PowerManager, done: threading.Event) -> None:
        is_kept_awake.set()
        done.wait()
        is_kept_awake.clear()

    monkeypatch.setattr(PowerManager, "_stay_awake", stay_awake)
    peer: Any = StandInPeer(ends_when_stopped=False)

    with PowerManager().keeping_awake_for(peer, may_sleep=lambda: is_run_resting(tmp_path)):
        wait_for("the inhibitor", is_kept_awake.is_set)
        track_rest(tmp_path, events.Stamped(at=0, event=events.RestBegan(round=3, tokens=100)))
        wait_for("its release", lambda: not is_kept_awake.is_set())
        assert "the run rests" in read_activity(tmp_path)

        track_rest(tmp_path, events.Stamped(at=0, event=events.RestEnded(round=4)))
        wait_for("a new inhibitor", is_kept_awake.is_set)


def test_every_suspend_waits_for_the_peer_which_returns_after_it(
    bus: MockBus, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The delay is so long that only the peer's end can release the lock.
    monkeypatch.setattr(logind, "SUSPEND", dataclasses.replace(SUSPEND, delay_s=10 * WAIT_LIMIT_S))
    peer = machine.start()

    for _suspend in range(2):
        # The suspend begins. The peer is asked to stop, and the lock is held meanwhile.
        wait_for("the delay lock", lambda: bus.locks == [LOCK_FOR_SLEEP_AND_SHUTDOWN])
        bus.prepare_for("Sleep", begins=True)
        wait_for_stop_with_timeouts(peer)
        assert peer.stop_timeouts == [StopTimeouts(trainer_s=TRAINER_LIMIT_S, node_s=None)]
        assert bus.locks == [LOCK_FOR_SLEEP_AND_SHUTDOWN]

        # The peer ends, which lets the machine sleep.
        machine.idle_reasons.clear()
        peer.may_end.set()
        wait_for("the lock's release", lambda: not bus.locks)
        wait_for("several reports of the pause", lambda: len(machine.idle_reasons) > 2)
        assert set(machine.idle_reasons) == {"resting while this machine sleeps"}

        # The machine wakes up.
        bus.prepare_for("Sleep", begins=False)
        peer = machine.wait_for_next_peer()


def test_a_slow_peer_does_not_hold_up_a_suspend(
    bus: MockBus, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logind, "SUSPEND", dataclasses.replace(SUSPEND, delay_s=0.05))
    slow_peer = start_with_delay_lock(machine, bus)

    bus.prepare_for("Sleep", begins=True)
    wait_for("the request to stop", lambda: bool(slow_peer.stop_limits_s))
    wait_for("the lock's release", lambda: not bus.locks)

    # It ends only after the machine has woken up, and its successor is left alone.
    bus.prepare_for("Sleep", begins=False)
    slow_peer.may_end.set()
    assert machine.wait_for_next_peer().stop_limits_s == []


def test_a_suspend_also_ends_the_trainer_of_a_peer_that_is_already_stopping(bus: MockBus, machine: Machine) -> None:
    peer = start_with_delay_lock(machine, bus)
    machine.schedule.stop()

    bus.prepare_for("Sleep", begins=True)

    wait_for("the stop's timeouts", lambda: bool(peer.stop_timeouts))
    assert peer.stop_limits_s == [None], "a second request to stop would cut the hand-over off"


@pytest.mark.parametrize("lost", ["signal", "bus"])
def test_the_peer_returns_although_the_resume_is_not_announced(lost: str, bus: MockBus, machine: Machine) -> None:
    peer = start_with_delay_lock(machine, bus)
    bus.prepare_for("Sleep", begins=True)
    wait_for("the request to stop", lambda: bool(peer.stop_limits_s))
    peer.may_end.set()
    wait_for("the lock's release", lambda: not bus.locks)

    if lost == "signal":
        bus.properties["PreparingForSleep"] = ("b", False)
    else:
        del bus.owners[LOGIND]
        bus.disconnect_all()

    assert machine.wait_for_next_peer() is not peer


def test_a_signal_that_logind_does_not_confirm_is_ignored(bus: MockBus, machine: Machine) -> None:
    # The peer reads logind's properties at its start and after each signal.
    peer = machine.start()
    wait_for("the first reading", lambda: count_reads(bus, "PreparingForShutdown") == 1)

    bus.emit("PrepareForSleep", value=True)
    wait_for("another reading", lambda: count_reads(bus, "PreparingForShutdown") == 2)

    assert peer.stop_limits_s == []
    assert peer.stop_timeouts == []
    assert bus.locks == [LOCK_FOR_SLEEP_AND_SHUTDOWN]


def test_a_shutdown_starts_a_limited_hand_over_that_its_sigterm_does_not_cut_off(
    bus: MockBus, machine: Machine
) -> None:
    peer = start_with_delay_lock(machine, bus)

    bus.prepare_for("Shutdown", begins=True)
    wait_for_stop_with_timeouts(peer)
    machine.schedule.stop()  # as on SIGTERM

    assert peer.stop_limits_s == [None], "a second request to stop would cut the hand-over off"
    assert peer.stop_timeouts == [StopTimeouts(trainer_s=TRAINER_LIMIT_S, node_s=30.0)]


def test_a_system_unit_keeps_its_full_hand_over_at_a_shutdown(bus: MockBus, machine: Machine, tmp_path: Path) -> None:
    """Systemd itself waits for such a unit, so the peer delays only a suspend."""
    (tmp_path / "cgroup").write_text("0::/system.slice/system-tapestry\\x2dpeer.slice/tapestry-peer@spring.service\n")
    bus.prepare_for("Shutdown", begins=True)

    peer = machine.start()
    wait_for("the first reading", lambda: count_reads(bus, "PreparingForSleep") > 0)
    assert bus.locks == [("sleep", "delay")]
    machine.end()

    assert peer.stop_limits_s == [None]
    assert peer.stop_timeouts == []


def test_the_service_of_a_mac_gives_its_trainer_only_ten_seconds(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XPC_SERVICE_NAME", "tapestry.peer")  # launchd sets this for its agents
    peer = machine.start()

    machine.schedule.stop()

    assert peer.stop_limits_s == [10.0]


@pytest.mark.parametrize("method", ["Hello", "Inhibit"])
def test_a_bus_that_does_not_answer_is_tried_again(
    method: str, bus: MockBus, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.running.power.bus.CALL_LIMIT_S", 0.1)
    start_service(bus, KDE)
    bus.unanswered.add(method)
    machine.start()
    wait_for("further attempts", lambda: bus.count(method) > 3)

    bus.unanswered.clear()

    wait_for(
        "the lock and the inhibitor", lambda: bus.locks == [LOCK_FOR_SLEEP_AND_SHUTDOWN] and len(bus.inhibitors) == 1
    )
