"""Tells the owner what to do about sleep where the peer cannot prevent it. Servers and containers get no advice."""

import platform
import sys

from peers.running.pausing import Hours
from swarm.platform import desktop
from swarm.text.escaping import shell_word


def is_wsl() -> bool:
    return "microsoft" in platform.release().lower()


def cannot_stay_awake() -> list[str]:
    """Return the advice for a peer that could not inhibit idle sleep."""
    remedy = _how_to_disable_sleep()
    if remedy is None:
        return []
    return [f"this peer cannot keep the machine awake. If it falls asleep when idle, {remedy}"]


def for_hours(hours: Hours | None) -> list[str]:
    """Return the advice for a peer with `--hours`, which lets the machine sleep outside them."""
    if hours is None:
        return []
    remedy = _how_to_disable_sleep()
    if remedy is None:
        return []
    if sys.platform == "darwin":
        wake_time = f"{hours.begin:%H:%M:%S}"
        remedy = f"wake it with `sudo pmset repeat wake MTWRFSU {shell_word(wake_time)}`, or {remedy}"
    return [f"a sleeping machine does not wake up for --hours. To train from {hours.begin:%H:%M}, {remedy}"]


def for_service(hours: Hours | None) -> list[str]:
    """Return what `service install` has to say in advance, because few people read a service's log."""
    lines = for_hours(hours)
    if is_wsl():
        return lines or cannot_stay_awake()
    if sys.platform == "linux" and _how_to_disable_sleep() is not None:
        lines.append(
            "the peer can keep this machine awake only while you are logged in to GNOME, KDE or a similar desktop, "
            "so lock the screen instead of logging out"
        )
    return lines


def _how_to_disable_sleep() -> str | None:
    """Return the remedy, or None if nothing suggests that this machine sleeps when idle."""
    if desktop.IS_WINDOWS or is_wsl():
        return "turn off sleep in Windows: type `powercfg /change standby-timeout-ac 0` in PowerShell"
    if sys.platform == "darwin":
        return "turn off sleep with `sudo pmset -c sleep 0`"
    from peers.running.power import logind  # jeepney is installed on Linux only

    if logind.acts_when_idle():
        return "set IdleAction=ignore in /etc/systemd/logind.conf"
    if logind.has_desktop():
        return "turn off automatic suspend in the power settings"
    return None
