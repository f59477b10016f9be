"""Keeps a command running for one user, without root: as a systemd user unit, or as a launchd agent on macOS.

The manager's file is the only record of the service. Its working directory is the peer's state folder.
"""

import os
import plistlib
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from xml.parsers.expat import ExpatError

from platformdirs.unix import Unix

from peers.running.power.advice import is_wsl
from swarm.clock import pause_s, process_s
from swarm.errors import StateError
from swarm.text.escaping import shell_word

RESTART_S = 10
START_AGAIN = os.EX_TEMPFAIL
"""The exit code of a peer that a signal has stopped. Unless the manager has sent that signal, it starts the peer."""
_STOP_S = 900
"""A voter needs its libp2p daemon, and up to a round, to hand its vote over. A shutdown allows less: see `power`."""
_WSL = """Windows ends WSL2 when its last terminal closes. To keep it running, put this into %UserProfile%\\.wslconfig:
  [general]
  instanceIdleTimeout=-1
To start it whenever you sign in to Windows, type this in PowerShell:
  Set-ItemProperty HKCU:\\Software\\Microsoft\\Windows\\CurrentVersion\\Run Tapestry 'wsl.exe -d {name} -e true'"""


class Systemd:
    log = "`journalctl --user-unit tapestry`"

    def __init__(self) -> None:
        self.file = Unix().user_config_path / "systemd/user/tapestry.service"
        self._is_wsl = is_wsl()

    def check(self) -> None:
        if failure := _failure("systemctl", "--user", "show", "--property=Version"):
            remedy = "If the machine has systemd, log in as this user, without su or sudo"
            if self._is_wsl:
                remedy = "Write systemd=true below [boot] in /etc/wsl.conf, and type `wsl --shutdown` in PowerShell"
            raise StateError(
                f"no systemd runs for this user ({failure}). {remedy}. Without systemd, "
                "`nohup tapestry join INVITE --yes &` runs until the next reboot"
            )

    def definition(self, command: Sequence[str], environment: Mapping[str, str], state: Path) -> bytes:
        # No Protect* options: in a user unit they would take the namespaces that the trainer's sandbox needs.
        # A nice value counts only within a control group, so the unit itself gets a tenth of a game's weight.
        return f"""[Unit]
Description=Tapestry peer
StartLimitIntervalSec=0

[Service]
WorkingDirectory={str(state).replace("%", "%%")}/
Environment={" ".join(_quoted(f"{name}={value}") for name, value in environment.items())}
ExecStart={_quoted(command[0])} {" ".join(map(_quoted, command[1:])).replace("$", "$$")}
KillMode=mixed
TimeoutStopSec={_STOP_S}
Restart=on-failure
RestartSec={RESTART_S}
SuccessExitStatus={START_AGAIN}
RestartForceExitStatus={START_AGAIN} SIGTERM SIGINT SIGHUP
LimitCORE=0
CPUWeight=10

[Install]
WantedBy=default.target
""".encode()

    def state(self) -> Path | None:
        with suppress(FileNotFoundError):
            if found := re.search(rb"^WorkingDirectory=(/.*)", self.file.read_bytes(), re.MULTILINE):
                return Path(os.fsdecode(found[1]).replace("%%", "%"))
        return None

    def is_active(self) -> bool:
        return not _failure("systemctl", "--user", "is-active", self.file.name)

    def enable(self) -> None:
        _call("systemctl", "--user", "enable", "--now", str(self.file))

    def stop(self) -> None:
        _call("systemctl", "--user", "stop", self.file.name)

    def disable(self) -> None:
        _call("systemctl", "--user", "disable", "--now", self.file.name)

    def outlast_logout(self) -> str:
        """Returns what the user should know, or still has to do."""
        text = "It goes on when you log out, and starts when the machine boots."
        if _failure("loginctl", "--no-ask-password", "enable-linger", str(os.getuid())):
            text = f"It runs only while you are logged in, until you type `sudo loginctl enable-linger {os.getuid()}`."
        return f"{text}\n{_WSL.format(name=os.environ.get('WSL_DISTRO_NAME', 'Ubuntu'))}" if self._is_wsl else text


class Launchd:
    label = "tapestry.peer"
    log = "service.log in its state folder"

    def __init__(self) -> None:
        self.file = Path.home() / f"Library/LaunchAgents/{self.label}.plist"
        self._domain = f"gui/{os.getuid()}"

    def check(self) -> None:
        if failure := _failure("launchctl", "print", self._domain):
            raise StateError(f"launchd has no session for this user ({failure}): log in at the Mac's own screen")

    def definition(self, command: Sequence[str], environment: Mapping[str, str], state: Path) -> bytes:
        agent = {
            "Label": self.label,
            "ProgramArguments": list(command),
            "EnvironmentVariables": dict(environment),
            "WorkingDirectory": str(state),
            "KeepAlive": {"SuccessfulExit": False},  # this also starts it at login
            "ThrottleInterval": RESTART_S,
            # launchd throttles the CPU and disk of every other type. The trainer lowers its own priority instead.
            "ProcessType": "Interactive",
            "ExitTimeOut": _STOP_S,
            **dict.fromkeys(("StandardOutPath", "StandardErrorPath"), str(state / "service.log")),
        }
        return plistlib.dumps(agent)

    def state(self) -> Path | None:
        with suppress(FileNotFoundError, ValueError, KeyError, ExpatError):
            return Path(plistlib.loads(self.file.read_bytes())["WorkingDirectory"])
        return None

    def is_active(self) -> bool:
        return not _failure("launchctl", "print", f"{self._domain}/{self.label}")

    def enable(self) -> None:
        _call("launchctl", "bootstrap", self._domain, str(self.file))

    def stop(self) -> None:
        _failure("launchctl", "bootout", f"{self._domain}/{self.label}")  # may return before the peer has ended
        until_s = process_s() + _STOP_S
        while self.is_active() and process_s() < until_s:
            pause_s(0.5)

    disable = stop

    def outlast_logout(self) -> str:
        return "It starts whenever you log in. macOS ends it when you log out, so lock the screen instead."


def local_service_manager() -> Systemd | Launchd:
    return Launchd() if sys.platform == "darwin" else Systemd()


def _quoted(word: str) -> str:
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def _failure(*command: str) -> str:
    """Runs a command. Returns why it failed; empty if it did not."""
    try:
        done = subprocess.run(command, capture_output=True, errors="replace", check=False)
    except OSError as error:
        return f"{command[0]}: {error.strerror}"
    return (done.stderr.strip() or f"exit code {done.returncode}") if done.returncode else ""


def _call(*command: str) -> None:
    if failure := _failure(*command):
        raise StateError(f"`{' '.join(map(shell_word, command))}` has failed: {failure}")
