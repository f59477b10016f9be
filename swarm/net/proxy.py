"""Opens TCP tunnels through the HTTP proxy that the environment names, using CONNECT (RFC 9110, section 9.3.6).

The proxy resolves host names, so this machine needs no DNS. Error messages end up in logs and terminals, so they never
contain the proxy's user name, its password, or any text from its answer.
"""

import asyncio
import os
import re
import socket
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import getproxies_environment

HTTPS_PORT = 443
MAX_ANSWER_BYTES = 32 * 1024
ANSWER_LIMIT_S = 10.0
ASK_FOR_443 = (
    "ask the run's founder for an invite to an auxiliary peer on port 443 "
    "(`tapestry bootstrap --listen /ip4/0.0.0.0/tcp/443`)"
)
_HOST = re.compile(r"[A-Za-z0-9._:-]{1,253}")
_STATUS = re.compile(rb"HTTP/1\.[01] ([1-5][0-9][0-9])(?: .*)?")
_BASIC = re.compile(rb"^proxy-authenticate:.*\bbasic\b", re.IGNORECASE | re.MULTILINE)
_FORM = "http://USER:PASSWORD@HOST:PORT"


class ProxyError(OSError):
    """A tunnel could not be opened. The message gives the cause and the remedy."""


class ForbiddenError(ProxyError):
    """The proxy's rules forbid this target, so asking again soon is useless."""


@dataclass(frozen=True)
class Target:
    """A host, by name or IP address, and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy at the address `at`."""

    at: Target
    credentials: str = field(default="", repr=False)
    """USER:PASSWORD, percent-encoded as in a URL, or an empty string if the proxy needs no login."""

    def __str__(self) -> str:
        return f"the proxy {self.at}"

    @classmethod
    def from_environment(cls) -> Proxy | None:
        """Return the proxy in HTTPS_PROXY or ALL_PROXY, if any. Raises ProxyError unless it is an HTTP proxy."""
        proxies = getproxies_environment()
        url = (proxies.get("https") or proxies.get("all") or "").strip()
        if not url:
            return None
        if "://" not in url:
            url = f"http://{url}"

        scheme, _, authority = url.partition("://")
        # Split the credentials off by hand, because urlsplit would take a / or # in a password for the host's end.
        credentials, _, host_and_port = authority.rpartition("@")
        with suppress(ValueError):
            parts = urlsplit(f"//{host_and_port}")
            host = parts.hostname or ""
            if scheme.lower() == "http" and _HOST.fullmatch(host) and parts.port != 0:
                return cls(Target(host, parts.port or 80), credentials)

        variable = "HTTPS_PROXY" if proxies.get("https") else "ALL_PROXY"
        raise ProxyError(
            f"the proxy in {variable} is not of the form http://HOST:PORT "
            f"or {_FORM}: set HTTPS_PROXY to an HTTP proxy, since SOCKS and https:// are not supported"
        )

    async def tunnel(self, target: Target) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a connection to the target through the proxy. Raises ProxyError."""
        request = self._format_request(target)
        try:
            async with asyncio.timeout(ANSWER_LIMIT_S):
                reader, writer = await self._connect()
                try:
                    writer.write(request)
                    status, headers = await self._read_answer(reader)
                    self._check_status(status, headers, target)
                except BaseException:
                    writer.close()
                    raise
                return reader, writer
        except TimeoutError:
            raise self.silence(target) from None

    def silence(self, target: Target) -> ProxyError:
        """Return the error that describes a request to which the proxy has not answered."""
        return ProxyError(
            f"{self} gives no answer for {target} in time: check HTTPS_PROXY, and that the node there is running"
        )

    def _format_request(self, target: Target) -> bytes:
        # Other peers choose their own host names, and a line break in one would inject a header.
        if not _HOST.fullmatch(target.host):
            raise ForbiddenError(f"{target.host[:60]!r} is no name that a proxy can be asked for")

        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}", "User-Agent: tapestry"]
        if self.credentials:
            user, _, password = os.fsencode(self.credentials).partition(b":")
            login = unquote_to_bytes(user) + b":" + unquote_to_bytes(password)
            lines.append(f"Proxy-Authorization: Basic {b64encode(login).decode()}")
        return ("\r\n".join(lines) + "\r\n\r\n").encode()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            return await asyncio.open_connection(self.at.host, self.at.port)
        except (OSError, UnicodeError) as error:
            cause = _describe_failure(error)
            raise ProxyError(f"{self} is down ({cause}): check HTTPS_PROXY, or ask its administrator") from None

    async def _read_answer(self, reader: asyncio.StreamReader) -> tuple[int, bytes]:
        """Return the status and headers of the final answer. Later bytes belong to the tunnel, and stay unread."""
        status = 0
        headers: list[bytes] = []
        left_bytes = MAX_ANSWER_BYTES
        with suppress(ValueError):  # The reader raises this for a line that exceeds its own limit.
            while True:
                try:
                    line = await reader.readline()
                except OSError:
                    line = b""
                left_bytes -= len(line)
                if left_bytes < 0:
                    break
                if not line.endswith(b"\n"):
                    raise ProxyError(f"{self} hangs up without an answer: check HTTPS_PROXY, or ask its administrator")

                line = line.rstrip(b"\r\n")
                if not status:
                    status_line = _STATUS.fullmatch(line)
                    if status_line is None:
                        raise ProxyError(f"{self} does not speak HTTP: check the host and port in HTTPS_PROXY")
                    status = int(status_line[1])
                elif line:
                    headers.append(line)
                elif status >= 200:
                    return status, b"\n".join(headers)
                else:  # That was an interim answer (1xx), and the final one follows.
                    status = 0
                    headers = []
        raise ProxyError(f"{self} answers with more than {MAX_ANSWER_BYTES} bytes of headers: check HTTPS_PROXY")

    def _check_status(self, status: int, headers: bytes, target: Target) -> None:
        """Raise a ProxyError with advice for the user, unless the status means that the tunnel is open."""
        if status < 300:
            return
        if status == 407:
            if b"proxy-authenticate:" in headers.lower() and not _BASIC.search(headers):
                raise ProxyError(
                    f"{self} wants a login other than Basic, such as NTLM or Kerberos (407): run a local proxy that "
                    "logs in for you, such as cntlm, and name that in HTTPS_PROXY"
                )
            if self.credentials:
                raise ProxyError(
                    f"{self} refuses the user or password (407): check them in HTTPS_PROXY, and write a % as %25"
                )
            raise ProxyError(f"{self} wants a user and a password (407): set HTTPS_PROXY to {_FORM}")
        if status >= 500:
            raise ProxyError(f"{self} cannot reach {target} ({status}): ask the run's founder whether that node runs")
        if target.port != HTTPS_PORT:
            raise ForbiddenError(f"{self} refuses port {target.port} of {target.host} ({status}): {ASK_FOR_443}")
        raise ForbiddenError(f"{self} refuses {target} ({status}): ask its administrator to allow CONNECT to that host")


def _describe_failure(error: OSError | UnicodeError) -> str:
    """Return a few words on why the proxy itself could not be reached."""
    if isinstance(error, OSError):
        if not error.errno:
            return "no connection"
        if error.errno > 0:  # Negative numbers come from the name look-up.
            return os.strerror(error.errno)
    return "its name is unknown"


def is_exempt(target: Target) -> bool:
    """Return whether a target bypasses the proxy, because it is on this machine or link, or is listed in NO_PROXY.

    NO_PROXY is either `*` or a list of domains, IP addresses and networks, each with or without a port.
    """
    ip = _parse_ip(target.host)
    if ip is not None and (ip.is_loopback or ip.is_link_local or ip.is_unspecified):
        return True

    no_proxy = getproxies_environment().get("no", "")
    entries = ["localhost", *no_proxy.lower().replace(",", " ").split()]
    return any(_matches_entry(target, ip, entry) for entry in entries)


def _matches_entry(target: Target, ip: IPv4Address | IPv6Address | None, entry: str) -> bool:
    """Return whether one entry of NO_PROXY covers a target, whose `ip` is None if its host is a name."""
    if entry == "*":
        return True

    has_port = entry.count(":") == 1 or "]:" in entry
    name = entry.removesuffix(f":{target.port}") if has_port else entry
    name = name.strip("[]").lstrip("*.")
    if ip is None:
        host = target.host.lower().rstrip(".")
        return bool(name) and f".{host}".endswith(f".{name}")
    try:
        return ip in ip_network(name, strict=False)
    except ValueError:
        return False


def _parse_ip(host: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address as a proxy would, including forms such as 127.1 and ::ffff:127.0.0.1. A name gives None."""
    with suppress(OSError, ValueError):
        return IPv4Address(socket.inet_aton(host))
    with suppress(ValueError):
        ip = ip_address(host)
        if isinstance(ip, IPv6Address) and ip.ipv4_mapped:
            return ip.ipv4_mapped
        return ip
    return None
