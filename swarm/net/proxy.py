"""The HTTP proxy that the environment names, and tunnels through it by CONNECT (RFC 9110, section 9.3.6).

The proxy resolves names, so this machine needs no DNS. No message here holds the proxy's user or password, or any text
of its answer.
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
    """There is no tunnel. The message names cause and remedy."""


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
    """An HTTP proxy."""

    at: Target
    credentials: str = field(default="", repr=False)
    """USER:PASSWORD, percent-encoded as in a URL."""

    def __str__(self) -> str:
        return f"the proxy {self.at}"

    @classmethod
    def from_environment(cls) -> "Proxy | None":
        """The environment's proxy, if it names one. Raises ProxyError for one that is no HTTP proxy."""
        named = getproxies_environment()
        text = (named.get("https") or named.get("all") or "").strip()
        if not text:
            return None
        scheme, _, rest = text.partition("://") if "://" in text else ("http", "", text)
        credentials, _, place = rest.rpartition("@")  # urlsplit would take a password's / or # for the host's end
        with suppress(ValueError):
            parts = urlsplit(f"//{place}")
            if scheme.lower() == "http" and _HOST.fullmatch(parts.hostname or "") and parts.port != 0:
                return cls(Target(parts.hostname or "", parts.port or 80), credentials)
        raise ProxyError(
            f"the proxy in {'HTTPS_PROXY' if named.get('https') else 'ALL_PROXY'} is not of the form http://HOST:PORT "
            f"or {_FORM}: set HTTPS_PROXY to an HTTP proxy, since SOCKS and https:// are not supported"
        )

    async def tunnel(self, target: Target) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """A connection to the target. Raises ProxyError."""
        if not _HOST.fullmatch(target.host):  # peers choose their names, and a line break would begin a header
            raise ForbiddenError(f"{target.host[:60]!r} is no name that a proxy can be asked for")
        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}", "User-Agent: tapestry"]
        if self.credentials:
            user, _, password = os.fsencode(self.credentials).partition(b":")
            pair = unquote_to_bytes(user) + b":" + unquote_to_bytes(password)
            lines.append(f"Proxy-Authorization: Basic {b64encode(pair).decode()}")
        try:
            async with asyncio.timeout(ANSWER_LIMIT_S):
                reader, writer = await self._connect()
                try:
                    writer.write("\r\n".join((*lines, "", "")).encode())
                    self._check(*await self._answer(reader), target)
                except BaseException:
                    writer.close()
                    raise
                return reader, writer
        except TimeoutError:
            raise self.silence(target) from None

    def silence(self, target: Target) -> ProxyError:
        """The error while there is no answer."""
        return ProxyError(
            f"{self} gives no answer for {target} in time: check HTTPS_PROXY, and that the node there is running"
        )

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            return await asyncio.open_connection(self.at.host, self.at.port)
        except (OSError, UnicodeError) as error:
            number = error.errno if isinstance(error, OSError) else -1
            cause = "no connection" if not number else os.strerror(number) if number > 0 else "its name is unknown"
            raise ProxyError(f"{self} is down ({cause}): check HTTPS_PROXY, or ask its administrator") from None

    async def _answer(self, reader: asyncio.StreamReader) -> tuple[int, bytes]:
        """Status and headers of the final answer. Later bytes belong to the tunnel, and stay in the reader."""
        status, headers, left = 0, list[bytes](), MAX_ANSWER_BYTES
        with suppress(ValueError):  # the reader's own limit for a line
            while True:
                try:
                    line = await reader.readline()
                except OSError:
                    line = b""
                if (left := left - len(line)) < 0:
                    break
                if not line.endswith(b"\n"):
                    raise ProxyError(f"{self} hangs up without an answer: check HTTPS_PROXY, or ask its administrator")
                line = line.rstrip(b"\r\n")
                if not status:
                    if (found := _STATUS.fullmatch(line)) is None:
                        raise ProxyError(f"{self} does not speak HTTP: check the host and port in HTTPS_PROXY")
                    status = int(found[1])
                elif line:
                    headers.append(line)
                elif status >= 200:
                    return status, b"\n".join(headers)
                else:
                    status, headers = 0, []
        raise ProxyError(f"{self} answers with more than {MAX_ANSWER_BYTES} bytes of headers: check HTTPS_PROXY")

    def _check(self, status: int, headers: bytes, target: Target) -> None:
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


def is_exempt(target: Target) -> bool:
    """Whether a target is never reached through a proxy: this machine, its link, and all that NO_PROXY names.

    NO_PROXY is a list of domains, IP addresses and networks, each with a port or without, or `*`.
    """
    host, ip = target.host.lower().rstrip("."), _ip_of(target.host)
    if ip is not None and (ip.is_loopback or ip.is_link_local or ip.is_unspecified):
        return True
    for entry in ("localhost", *getproxies_environment().get("no", "").lower().replace(",", " ").split()):
        name = entry.removesuffix(f":{target.port}") if entry.count(":") == 1 or "]:" in entry else entry
        name = name.strip("[]").lstrip("*.")
        if entry == "*" or (ip is None and name and f".{host}".endswith(f".{name}")):
            return True
        with suppress(ValueError):
            if ip is not None and ip in ip_network(name, strict=False):
                return True
    return False


def _ip_of(host: str) -> IPv4Address | IPv6Address | None:
    """The address as a proxy would read it, also in forms such as 127.1 and ::ffff:127.0.0.1."""
    with suppress(OSError, ValueError):
        return IPv4Address(socket.inet_aton(host))
    with suppress(ValueError):
        ip = ip_address(host)
        return (ip.ipv4_mapped or ip) if isinstance(ip, IPv6Address) else ip
    return None
