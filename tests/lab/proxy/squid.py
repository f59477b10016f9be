"""Debian's squid as an institution's proxy: it wants a password, and allows CONNECT to port 443 only.

Its packages are unpacked once, below the virtual environment. Nothing is installed, so no service starts.
"""

import fcntl
import os
import shutil
import signal
import sys
from base64 import b64encode
from collections.abc import Sequence
from hashlib import md5
from pathlib import Path
from urllib.parse import quote

from peers.demo.text.debian import unpack
from tests.processes.commands import RunningCommand, wait_for

PORT = 3128
USER = "ada"
PASSWORD = "s3cret/@#word"
LOGIN = f"{USER}:{quote(PASSWORD, safe='')}"
_BESIDE = ("squid-common", "squid-langpack", "libecap3", "libltdl7", "libnetfilter-conntrack3", "libnfnetlink0")
_AS_A_USER = ("unshare", "--user", "--map-user=1", "--map-group=1")
"""As root, squid would change to a user that cannot read the test's folder."""
_SETTINGS = """
{port_line}
visible_hostname proxy.test
pid_filename none
cache deny all
cache_mem 0
pinger_enable off
shutdown_lifetime 0 seconds
max_filedescriptors 1024
dns_nameservers 127.0.0.1
hosts_file {folder}/hosts
cache_log {folder}/cache.log
access_log stdio:{folder}/access.log
coredump_dir {folder}
mime_table {root}/usr/share/squid/mime.conf
icon_directory {root}/usr/share/squid/icons
error_directory {root}/usr/share/squid/errors/templates
err_page_stylesheet {root}/etc/squid/errorpage.css
unlinkd_program {root}/usr/lib/squid/unlinkd
auth_param basic program {root}/usr/lib/squid/basic_ncsa_auth {folder}/passwords
acl staff proxy_auth REQUIRED
acl SSL_ports port 443
http_access deny !CONNECT
http_access deny !SSL_ports
http_access allow staff
http_access deny all
"""


class Squid:
    """One proxy, which can be started again with other settings."""

    def __init__(self, folder: Path, inside: Sequence[str], hosts: str) -> None:
        """`inside` runs a command on the proxy's machine. `hosts` has the only names that it knows, as /etc/hosts."""
        self.folder = folder
        self._inside = inside
        self._running: RunningCommand | None = None
        folder.mkdir()
        (folder / "hosts").write_text(hosts)
        (folder / "passwords").write_text(f"{USER}:{md5(PASSWORD.encode()).hexdigest()}\n")

    def start(self, *more: str, package: str = "squid", port_options: str = "") -> None:
        """Returns once it listens. `more` are further lines of its settings."""
        self.stop()
        root = _unpacked(package)
        settings = self.folder / "squid.conf"
        log = self.folder / "cache.log"
        text = _SETTINGS.format(root=root, folder=self.folder, port_line=f"http_port 0.0.0.0:{PORT} {port_options}")
        settings.write_text(text + "\n".join((*more, "")))
        log.write_text("")
        libraries = os.pathsep.join(map(str, root.glob("**/lib/*-linux-gnu")))
        command = (*self._inside, *_AS_A_USER, "env", f"LD_LIBRARY_PATH={libraries}", f"{root}/usr/sbin/{package}")
        # The name keeps its shared memory apart from that of other proxies on this machine.
        running = self._running = RunningCommand("-N", "-n", f"test{os.getpid()}", "-f", settings, command=command)
        wait_for("squid", lambda: not running.is_running or "Accepting " in log.read_text())
        assert running.is_running, running.stderr + log.read_text()

    def stop(self) -> None:
        if self._running is not None:
            self._running.end(signal.SIGTERM)
            self._running = None

    def asked(self, status: int) -> list[str]:
        """The targets of all requests that got this status. A tunnel is in the log once it has ended."""
        rows = (line.split() for line in (self.folder / "access.log").read_text().splitlines())
        return [row[6] for row in rows if row[3].endswith(f"/{status}")]


def has_password(data: bytes) -> bool:
    """Whether these bytes hold the password as it is typed, sent or meant."""
    return any(form in data for form in (LOGIN.encode(), b64encode(f"{USER}:{PASSWORD}".encode()), PASSWORD.encode()))


def _unpacked(package: str) -> Path:
    folder = Path(sys.prefix) / package
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests may run in several processes
        if not (folder / "whole").exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            unpack((package, *_BESIDE), folder, lambda _: None)
            program = folder / "unpacked/usr/sbin" / package
            if not program.exists():
                program.symlink_to("squid")
            (folder / "whole").touch()
    return folder / "unpacked"
