"""Keeps a command running for one user, without root: as a systemd user unit, a launchd agent or a Windows task.

The manager's file is the only place where the service is recorded. Its working directory is the peer's state folder.
`Systemd`, `Launchd` and `TaskScheduler` have the same methods, which are documented in the first.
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

import msgspec
from platformdirs.unix import Unix

from peers.running import service_loop
from peers.running.power.advice import is_wsl
from swarm.clock import pause_s, process_s
from swarm.errors import StateError
from swarm.platform import desktop
from swarm.platform.files import remove_file, user_id
from swarm.platform.locks import is_locked
from swarm.storage.disk import replace_file
from swarm.text.escaping import shell_word

RESTART_S = 10
START_AGAIN = 75  # EX_TEMPFAIL in sysexits.h
"""The exit code of a peer that a signal has stopped. The manager restarts the peer unless it sent the signal itself."""
_STOP_S = 900
"""A voter needs its libp2p daemon, and up to a round, to hand its vote over. A shutdown allows less: see `power`."""
_TASK_START_S = 60
_TASK_POLL_S = 0.1
_CONSOLE_ENCODING = "oem" if sys.platform == "win32" else None
_WSL_ADVICE = """\
Windows ends WSL2 when its last terminal closes. To keep it running, put this into %UserProfile%\\.wslconfig:
  [general]
  instanceIdleTimeout=-1
To start it whenever you sign in to Windows, type this in PowerShell:
  Set-ItemProperty HKCU:\\Software\\Microsoft\\Windows\\CurrentVersion\\Run Tapestry 'wsl.exe -d {name} -e true'"""


class Systemd:
    """The peer's service as a user unit of systemd."""

    log = "`journalctl --user-unit tapestry`"
    """Where the user finds the service's output."""

    def __init__(self) -> None:
        self.file = Unix().user_config_path / "systemd/user/tapestry.service"
        self._is_wsl = is_wsl()

    def check(self) -> None:
        """Raise a `StateError` with a remedy if the manager is not running for this user."""
        failure = _try_command("systemctl", "--user", "show", "--property=Version")
        if failure:
            remedy = "If the machine has systemd, log in as this user, without su or sudo"
            if self._is_wsl:
                remedy = "Write systemd=true below [boot] in /etc/wsl.conf, and type `wsl --shutdown` in PowerShell"
            raise StateError(
                f"no systemd runs for this user ({failure}). {remedy}. Without systemd, "
                "`nohup tapestry join INVITE --yes &` runs until the next reboot"
            )

    def definition(self, command: Sequence[str], environment: Mapping[str, str], state: Path) -> bytes:
        """Return the content of the manager's file for a service that runs `command`."""
        variables = " ".join(_quote_for_systemd(f"{name}={value}") for name, value in environment.items())
        arguments = " ".join(map(_quote_for_systemd, command[1:])).replace("$", "$$")
        # No Protect* options: in a user unit they would take the namespaces that the trainer's sandbox needs.
        # A nice value counts only within a control group, so the unit itself gets a tenth of a game's weight.
        return f"""[Unit]
Description=Tapestry peer
StartLimitIntervalSec=0

[Service]
WorkingDirectory={str(state).replace("%", "%%")}/
Environment={variables}
ExecStart={_quote_for_systemd(command[0])} {arguments}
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
        """Return the state folder of the installed service, or None if there is no service."""
        with suppress(FileNotFoundError):
            match = re.search(rb"^WorkingDirectory=(/.*)", self.file.read_bytes(), re.MULTILINE)
            if match:
                return Path(os.fsdecode(match[1]).replace("%%", "%"))
        return None

    def is_active(self) -> bool:
        return not _try_command("systemctl", "--user", "is-active", self.file.name)

    def enable(self) -> None:
        """Start the service now and in future."""
        _run_command("systemctl", "--user", "enable", "--now", str(self.file))

    def stop(self) -> None:
        """Stop the service, and wait until it has ended."""
        _run_command("systemctl", "--user", "stop", self.file.name)

    def disable(self) -> None:
        """Stop the service before its file is removed."""
        _run_command("systemctl", "--user", "disable", "--now", self.file.name)

    def outlast_logout(self) -> str:
        """Try to keep the service running after a logout. Return what the user should know, or still has to do."""
        text = "It keeps running when you log out, and starts when the machine boots."
        if _try_command("loginctl", "--no-ask-password", "enable-linger", str(user_id())):
            text = f"It runs only while you are logged in, until you type `sudo loginctl enable-linger {user_id()}`."
        if self._is_wsl:
            text += "\n" + _WSL_ADVICE.format(name=os.environ.get("WSL_DISTRO_NAME", "Ubuntu"))
        return text


class Launchd:
    """The peer's service as an agent of launchd."""

    label = "tapestry.peer"
    log = "service.log in its state folder"

    def __init__(self) -> None:
        self.file = Path.home() / f"Library/LaunchAgents/{self.label}.plist"
        self._domain = f"gui/{user_id()}"

    def check(self) -> None:
        failure = _try_command("launchctl", "print", self._domain)
        if failure:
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
            "StandardOutPath": str(state / "service.log"),
            "StandardErrorPath": str(state / "service.log"),
        }
        return plistlib.dumps(agent)

    def state(self) -> Path | None:
        with suppress(FileNotFoundError, ValueError, KeyError, ExpatError):
            return Path(plistlib.loads(self.file.read_bytes())["WorkingDirectory"])
        return None

    def is_active(self) -> bool:
        return not _try_command("launchctl", "print", f"{self._domain}/{self.label}")

    def enable(self) -> None:
        _run_command("launchctl", "bootstrap", self._domain, str(self.file))

    def stop(self) -> None:
        _try_command("launchctl", "bootout", f"{self._domain}/{self.label}")  # may return before the peer has ended
        deadline_s = process_s() + _STOP_S
        while self.is_active() and process_s() < deadline_s:
            pause_s(0.5)

    disable = stop

    def outlast_logout(self) -> str:
        return "It starts whenever you log in. macOS ends it when you log out, so lock the screen instead."


class TaskScheduler:
    """The peer's service as a task that Windows starts at sign-in. The task runs `service_loop.py`."""

    log = f"{service_loop.LOG_NAME} in its state folder"

    def __init__(self) -> None:
        self.file = Unix("tapestry").user_config_path / "service.json"
        self._script = self.file.with_suffix(".pyw")
        self._task_file = self.file.with_suffix(".xml")
        self._lock_file = self.file.with_suffix(service_loop.LOCK_SUFFIX)
        self._stop_file = self.file.with_suffix(service_loop.STOP_SUFFIX)
        self._name = f"Tapestry-{user_id()}"  # All users' tasks share one list.

    def check(self) -> None:
        failure = _try_command("schtasks", "/Query")
        if failure:
            raise StateError(f"Task Scheduler does not answer ({failure}): run `tapestry join INVITE` in a terminal")

    def definition(self, command: Sequence[str], environment: Mapping[str, str], state: Path) -> bytes:
        service = service_loop.ServiceDefinition(
            command=list(command), environment=dict(environment), state=str(state), restart_s=RESTART_S, stop_s=_STOP_S
        )
        return msgspec.json.encode(service)

    def state(self) -> Path | None:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            return Path(service_loop.read_definition(self.file).state)
        return None

    def is_active(self) -> bool:
        return is_locked(self._lock_file)  # schtasks would answer in the user's language

    def enable(self) -> None:
        from peers.running.scheduled_task import task_script, task_xml  # xml.sax loads slowly

        log = Path(service_loop.read_definition(self.file).state, service_loop.LOG_NAME)
        replace_file(self._script, [task_script(self.file, log)], mode=0o600)
        replace_file(self._task_file, [task_xml(str(user_id()), self._script)])
        failure = _try_command("schtasks", "/Create", "/TN", self._name, "/XML", str(self._task_file), "/F")
        if failure:
            raise StateError(
                f"Task Scheduler refuses the task ({failure}). If you have installed it as an administrator before, "
                "remove it as one. Otherwise, run `tapestry join INVITE` in a terminal"
            )

        _run_command("schtasks", "/Run", "/TN", self._name)  # This succeeds even if the program does not start.
        deadline_s = process_s() + _TASK_START_S
        while not self.is_active():
            if process_s() > deadline_s:
                raise StateError(f"the task is installed, but has not started: sign in at the PC itself, or see {log}")
            pause_s(_TASK_POLL_S)

    def stop(self) -> None:
        deadline_s = process_s() + _STOP_S + RESTART_S  # The loop kills its peer before this.
        while self.is_active():
            if process_s() > deadline_s:
                raise StateError(f"the service does not stop: end the task {self._name} in Task Scheduler")
            self._stop_file.touch()
            pause_s(_TASK_POLL_S)

    def disable(self) -> None:
        self.stop()
        is_registered = not _try_command("schtasks", "/Query", "/TN", self._name)
        if is_registered:
            _run_command("schtasks", "/Delete", "/TN", self._name, "/F")
        for file in (self._script, self._task_file, self._lock_file, self._stop_file):
            remove_file(file, missing_ok=True)

    def outlast_logout(self) -> str:
        return "It starts whenever you sign in. Windows ends it when you sign out, so lock the screen instead."


ServiceManager = Systemd | Launchd | TaskScheduler


def local_service_manager() -> ServiceManager:
    """Return the service manager of this operating system."""
    if desktop.IS_WINDOWS:
        return TaskScheduler()
    return Launchd() if sys.platform == "darwin" else Systemd()


def _quote_for_systemd(argument: str) -> str:
    escaped = argument.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


def _try_command(*command: str) -> str:
    """Run a command, and return why it failed, or an empty string if it succeeded."""
    try:
        result = subprocess.run(command, capture_output=True, encoding=_CONSOLE_ENCODING, errors="replace", check=False)
    except OSError as error:
        return f"{command[0]}: {error.strerror}"
    if result.returncode == 0:
        return ""
    return result.stderr.strip() or f"exit code {result.returncode}"


def _run_command(*command: str) -> None:
    """Run a command, and raise a `StateError` if it fails."""
    failure = _try_command(*command)
    if failure:
        raise StateError(f"`{' '.join(map(shell_word, command))}` has failed: {failure}")
