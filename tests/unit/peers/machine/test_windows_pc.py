"""What a peer and `doctor` decide on native Windows, whose answers are imitated here.

`tests/lab/windows/windows_desktop.py` makes the real calls.
"""

from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import msgspec
import pytest
from multiaddr import Multiaddr

from peers import cli
from peers.machine import contention, nvidia, windows_errors
from peers.machine.accelerator import Device, devices_to_use
from peers.machine.contention import PAUSE_AFTER_GAME_S, Contention
from peers.machine.discovery import find
from peers.machine.drivers import AcceleratorError
from peers.machine.full_screen import full_screen_program
from peers.machine.nvml import Card, Nvml
from peers.running import pausing, status
from peers.tools.doctor import machine, windows
from peers.tools.doctor.finding import Verdict
from swarm.errors import DeviceError
from swarm.platform import desktop
from swarm.platform.display import NVIDIA_VENDOR, DisplayAdapter, Foreground
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml
from tests.unit.peers.cli.invoking import run_command
from tests.unit.peers.machine.fake_machine import CUDA_BUILD, failed_probe

GEFORCE = DisplayAdapter("NVIDIA GeForce RTX 3060", NVIDIA_VENDOR)
INTEGRATED = DisplayAdapter("AMD Radeon(TM) Graphics", 0x1002)
CARD = Device("cuda", GEFORCE.name, 12 * 2**30, ("fp32", "bf16"))
STARTED = replace(failed_probe(), code=0, output=msgspec.json.encode(CARD).decode())
GAME = Foreground(program="game.exe", fills_monitor=True)
BLOCKED = 'OSError: [WinError 4551] Diese Datei wurde blockiert. Error loading "c10.dll" or one of its dependencies.'


@dataclass
class WindowsPc:
    adapters: list[DisplayAdapter] = field(default_factory=lambda: [INTEGRATED, GEFORCE])
    has_driver: bool = True
    window: Foreground | None = None
    registry: dict[tuple[str, str], int] = field(default_factory=dict)


@pytest.fixture(autouse=True)
def pc(monkeypatch: pytest.MonkeyPatch, nvml: SimulatedNvml) -> WindowsPc:
    pc = WindowsPc()
    monkeypatch.setattr(desktop, "IS_WINDOWS", True)
    monkeypatch.setattr(desktop, "display_adapters", lambda: pc.adapters)
    monkeypatch.setattr(desktop, "has_system_library", lambda _: pc.has_driver)
    monkeypatch.setattr(desktop, "foreground", lambda: pc.window)
    monkeypatch.setattr(desktop, "registry_number", lambda *setting: pc.registry.get(setting))
    monkeypatch.setattr("platform.machine", lambda: "AMD64")
    return pc


@pytest.mark.parametrize("adapters", [[INTEGRATED, GEFORCE], []], ids=["listed", "only its driver shows"])
def test_an_nvidia_card_trains(adapters: list[DisplayAdapter], pc: WindowsPc, tmp_path: Path) -> None:
    pc.adapters = adapters
    assert find(root=tmp_path, built_for=CUDA_BUILD, attempt=lambda _: STARTED) == CARD


@pytest.mark.parametrize(("capability", "build"), [(86, "cu132"), (61, "cu126")])
def test_a_card_with_pypis_torch_is_refused_with_the_right_build(
    capability: int, build: str, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(NvmlCard(capability=capability), version="581.29")
    with pytest.raises(AcceleratorError, match=rf"\+{build} "):
        find(root=tmp_path, built_for=set(), attempt=lambda _: failed_probe())


def test_remedies_name_no_linux_commands(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())
    with pytest.raises(AcceleratorError, match=r"driver from nvidia\.com"):
        find(root=tmp_path, built_for=CUDA_BUILD, attempt=lambda _: failed_probe())

    driver = nvidia.Driver(580, (Card("RTX 5090", 120, "GPU-a"), Card("GTX 1080", 61, "GPU-b")))
    assert "`$env:CUDA_VISIBLE_DEVICES='GPU-a'`" in nvidia.remedy(driver, "13.0")


@pytest.mark.parametrize(
    ("adapter", "has_driver", "remedy"),
    [
        (DisplayAdapter("Microsoft Basic Display Adapter", NVIDIA_VENDOR), False, "install NVIDIA's driver"),
        (DisplayAdapter("AMD Radeon RX 7800 XT", 0x1002), True, "WSL2"),  # NVIDIA's driver is left over.
        (DisplayAdapter("Intel(R) Arc(TM) B580 Graphics", 0x8086), False, "WSL2"),
    ],
)
def test_the_cpu_trains_beside_a_card_only_with_a_warning(
    adapter: DisplayAdapter, has_driver: bool, remedy: str, pc: WindowsPc, tmp_path: Path
) -> None:
    pc.adapters = [INTEGRATED, adapter]
    pc.has_driver = has_driver

    assert remedy in find(root=tmp_path).warning
    assert remedy in machine.check_accelerator(root=tmp_path).remedy


def test_integrated_graphics_need_no_warning(pc: WindowsPc, tmp_path: Path) -> None:
    pc.adapters = [INTEGRATED]
    assert find(root=tmp_path).warning == ""


def test_several_cards_point_to_wsl2(pc: WindowsPc, tmp_path: Path) -> None:
    pc.adapters = [GEFORCE, GEFORCE]
    device = find(root=tmp_path, built_for=CUDA_BUILD, attempt=lambda _: STARTED)

    assert "WSL2" in device.warning
    with pytest.raises(DeviceError, match="WSL2"):
        devices_to_use(device, 2)


@pytest.mark.parametrize(
    ("window", "name"),
    [
        (GAME, "game.exe"),
        (Foreground(is_exclusive=True), "a program"),
        (replace(GAME, fills_monitor=False), ""),
        (replace(GAME, program="Explorer.EXE"), ""),
        (replace(GAME, program="NVIDIA Overlay.exe"), ""),
        (replace(GAME, program="Bubbles.scr"), ""),
        (None, ""),
    ],
)
def test_only_a_users_program_counts_as_full_screen(window: Foreground | None, name: str, pc: WindowsPc) -> None:
    pc.window = window
    assert full_screen_program() == name


@pytest.mark.parametrize("card_bytes", [0, CARD.memory_bytes], ids=["CPU", "GPU"])
def test_peer_rests_from_a_games_second_poll_until_a_minute_after_it(
    card_bytes: int, pc: WindowsPc, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(NvmlCard())
    watcher = Contention(card_bytes, root=tmp_path)
    full_screen_seconds = {3, *range(10, 20)}  # The first is a flicker.
    reasons: list[str] = []

    def pass_one_second(_: float) -> None:
        reasons.append(watcher.reason)
        pc.window = GAME if len(reasons) in full_screen_seconds else None
        if len(reasons) == 90:
            raise StopIteration

    clock = patch.multiple(contention, pause_s=pass_one_second, process_s=lambda: len(reasons))
    with clock, pytest.raises(StopIteration):
        watcher.watch(tmp_path, tmp_path / "paused")

    assert [second for second, reason in enumerate(reasons) if reason] == list(range(11, 19 + int(PAUSE_AFTER_GAME_S)))
    assert set(reasons) == {"", "resting because game.exe was in full screen"}


def test_status_names_the_game_while_the_node_still_hands_its_vote_over(tmp_path: Path) -> None:
    pausing.save_idle_cause(tmp_path, pausing.IdleCause("resting because game.exe was in full screen"))
    pausing.save_idle(tmp_path, idle=True)

    assert "game.exe" in status.read_activity(tmp_path)


def test_a_trainer_that_the_driver_lists_as_drawing_is_no_game(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard(game_percent=90))
    drawing_process = SimpleNamespace(pid=2000)  # the simulated driver's game
    driver = Nvml(tmp_path)
    with patch("psutil.Process.children", side_effect=[[], [drawing_process]]):
        percents = [driver.loads((), has_trainer=True).loads[0].busy_percent for _ in range(2)]
    driver.close()

    assert percents == [90, 0]


@pytest.mark.parametrize(
    ("cause", "remedy"),
    [
        (BLOCKED, "Smart App Control"),
        ("OSError: [WinError 126] not found", "VCRedist"),
        ("ImportError: DLL load failed while importing _C: unknown", "VCRedist"),
        ("OSError: [WinError 225] a virus", "virus scanner"),
        ("OSError: [WinError 1455] too small", "paging file"),
        ("OSError: [WinError 206] too long", "LongPathsEnabled"),
    ],
)
def test_a_blocked_file_gets_its_remedy_once(cause: str, remedy: str) -> None:
    assert windows_errors.with_remedy(windows_errors.with_remedy(cause)).count(remedy) == 1


def test_doctor_and_join_give_the_same_remedy_for_a_blocked_torch(tmp_path: Path) -> None:
    result = failed_probe(f"Traceback (most recent call last):\n{BLOCKED}\n")
    with patch.object(windows, "run_inside", return_value=result):
        finding = windows.check_loading(["torch"])
    with pytest.raises(AcceleratorError) as on_gpu:
        find(root=tmp_path, built_for=CUDA_BUILD, attempt=lambda _: result)
    with patch("peers.cli.peer.take_part", side_effect=DeviceError(f"the trainer has failed: {BLOCKED}")):
        on_cpu = run_command("join", code=1)

    assert finding.verdict is Verdict.WRONG
    assert "WSL2" in finding.remedy
    assert on_gpu.value.remedy == finding.remedy
    assert finding.remedy in on_cpu.stderr


@pytest.mark.parametrize(("message", "outcome"), [("DLL load failed: x", SystemExit), ("a bug", ImportError)])
def test_only_a_failed_dll_loses_its_traceback(message: str, outcome: type[BaseException]) -> None:
    with (
        patch.multiple(cli, _run_command=Mock(side_effect=ImportError(message)), atexit=Mock()),
        pytest.raises(outcome),
    ):
        cli.main()


@pytest.mark.parametrize(("setting", "verdict"), [(0, Verdict.GOOD), (1, Verdict.NOTE), (2, Verdict.NOTE)])
def test_doctor_warns_of_smart_app_control(setting: int, verdict: Verdict, pc: WindowsPc) -> None:
    pc.registry[windows.SMART_APP_CONTROL] = setting
    assert windows.check_smart_app_control().verdict is verdict


def test_doctor_warns_of_a_long_path_unless_windows_allows_it(pc: WindowsPc) -> None:
    state = Path("a" * 150)
    assert windows.check_path_length(state).verdict is Verdict.NOTE
    pc.registry[windows.LONG_PATHS] = 1
    assert windows.check_path_length(state).verdict is Verdict.GOOD


def test_doctor_names_controlled_folder_access(pc: WindowsPc, tmp_path: Path) -> None:
    pc.registry[windows.FOLDER_ACCESS] = 1
    with patch.object(Path, "touch", side_effect=PermissionError):
        assert "controlled folder access" in machine.check_disk(tmp_path).remedy


@pytest.mark.parametrize(("error", "checks"), [(PermissionError, ["firewall"]), (ConnectionRefusedError, [])])
def test_doctor_tells_the_firewall_from_a_stopped_server(error: type[OSError], checks: list[str]) -> None:
    with patch("socket.create_connection", side_effect=error):
        findings = list(windows.check_firewall([Multiaddr("/ip4/127.0.0.1/tcp/9")]))
    assert [finding.check for finding in findings] == checks
