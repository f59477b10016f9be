"""Words the two files with which Windows' Task Scheduler starts `service_loop.py`: the task, and its script."""

import site
import subprocess
import sys
from pathlib import Path
from xml.sax.saxutils import escape

_PACKAGE_ROOT = Path(__file__).parents[2]


def task_xml(user: str, script: Path) -> bytes:
    """Return the task that runs a script without a window whenever the user with this security identifier signs in."""
    # The pythonw.exe in an environment that uv has made may open a console (astral-sh/uv#19226).
    base_python = Path(getattr(sys, "_base_executable", sys.executable))
    pythonw = base_python.with_name("pythonw.exe")
    arguments = subprocess.list2cmdline(["-I", "-S", str(script)])

    # Only an administrator may register a trigger without a UserId, or another LogonType.
    # By default, a task ends after 72 hours or on battery, and has a low priority for memory and disk too. The peer
    # rests on battery and lowers its trainer's priority by itself.
    # The loop's lock keeps out a second instance. "IgnoreNew" would drop a start while the old one is still exiting.
    return f"""<?xml version="1.0" encoding="UTF-16"?>
<Task version="1.2" xmlns="http://schemas.microsoft.com/windows/2004/02/mit/task">
  <RegistrationInfo>
    <Description>Tapestry peer. To end it, type: tapestry service remove</Description>
  </RegistrationInfo>
  <Triggers>
    <LogonTrigger>
      <UserId>{escape(user)}</UserId>
    </LogonTrigger>
  </Triggers>
  <Principals>
    <Principal id="Author">
      <UserId>{escape(user)}</UserId>
      <LogonType>InteractiveToken</LogonType>
      <RunLevel>LeastPrivilege</RunLevel>
    </Principal>
  </Principals>
  <Settings>
    <MultipleInstancesPolicy>Parallel</MultipleInstancesPolicy>
    <DisallowStartIfOnBatteries>false</DisallowStartIfOnBatteries>
    <StopIfGoingOnBatteries>false</StopIfGoingOnBatteries>
    <ExecutionTimeLimit>PT0S</ExecutionTimeLimit>
    <Priority>4</Priority>
  </Settings>
  <Actions Context="Author">
    <Exec>
      <Command>"{escape(str(pythonw))}"</Command>
      <Arguments>{escape(arguments)}</Arguments>
    </Exec>
  </Actions>
</Task>
""".encode("utf-16")


def task_script(definition: Path, log: Path) -> bytes:
    """Return the script that runs the loop with this environment's packages. pythonw would lose its errors."""
    folders = [str(_PACKAGE_ROOT), *site.getsitepackages()]
    return f"""# Task Scheduler runs this file, which `tapestry service install` has written.
import site
import traceback
from pathlib import Path

try:
    for folder in {folders!a}:
        site.addsitedir(folder)
    from peers.running.service_loop import keep_running

    keep_running(Path({str(definition)!a}))
except Exception:
    with open({str(log)!a}, "a", encoding="utf-8") as log:
        traceback.print_exc(file=log)
    raise
""".encode()
