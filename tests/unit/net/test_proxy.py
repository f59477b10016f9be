"""Finding the HTTP proxy in the environment, and opening a tunnel through it with a CONNECT request."""

import asyncio
from dataclasses import dataclass, field

import pytest

from swarm.net import proxy as proxy_module
from swarm.net.proxy import MAX_ANSWER_BYTES, ForbiddenError, Proxy, ProxyError, Target, is_exempt

PROXY_ADDRESS = Target("proxy.example", 3128)
RUN_SERVER = Target("run.example", 443)
LOGIN = "ada:s3cret%2F"
LOGIN_IN_BASE_64 = b"YWRhOnMzY3JldC8="


@dataclass
class StandInProxy:
    """A proxy on loopback that reads one request, sends `answer` and hangs up. With None, it stays silent."""

    answer: bytes | None
    requests: list[bytes] = field(default_factory=list)

    def read_through_tunnel(self, target: Target = RUN_SERVER, login: str = "") -> bytes:
        """Ask this proxy for a tunnel to `target`, and return all bytes that come out of it."""
        return asyncio.run(self._open_tunnel_and_read(target, login))

    async def _open_tunnel_and_read(self, target: Target, login: str) -> bytes:
        async with await asyncio.start_server(self._serve, "127.0.0.1", 0) as server:
            host, port = server.sockets[0].getsockname()
            reader, writer = await Proxy(Target(host, port), login).tunnel(target)
            try:
                return await reader.read()
            finally:
                writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            self.requests.append(await reader.readuntil(b"\r\n\r\n"))
            if self.answer is None:
                await reader.read()
            else:
                writer.write(self.answer)
        finally:
            writer.close()


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, None),
        ({"HTTP_PROXY": "http://proxy.example:3128", "HTTPS_PROXY": ""}, None),
        ({"HTTPS_PROXY": "http://proxy.example:3128/"}, Proxy(PROXY_ADDRESS)),
        ({"https_proxy": " proxy.example:3128", "HTTPS_PROXY": "other", "ALL_PROXY": "other"}, Proxy(PROXY_ADDRESS)),
        ({"ALL_PROXY": "HTTP://proxy.example"}, Proxy(Target("proxy.example", 80))),
        ({"all_proxy": "ada:12/#@?@[2001:db8::1]:8080"}, Proxy(Target("2001:db8::1", 8080), "ada:12/#@?")),
    ],
    ids=["none", "HTTP_PROXY is ignored", "HTTPS_PROXY", "lower case wins", "default port", "odd password and IPv6"],
)
def test_proxy_is_read_from_the_environment(
    variables: dict[str, str], expected: Proxy | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    proxy = Proxy.from_environment()

    assert proxy == expected
    assert "ada" not in f"{proxy} {proxy!r}", "the login must never be printed"


@pytest.mark.parametrize(
    "value",
    [
        f"socks5://{LOGIN}@a:1080",
        f"https://{LOGIN}@a",
        f"{LOGIN}@a:0",
        f"{LOGIN}@a:99999",
        f"{LOGIN}@",
        LOGIN,
        f"{LOGIN}@[a",
    ],
)
def test_malformed_proxy_is_refused_without_showing_its_password(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", value)

    with pytest.raises(ProxyError, match="HTTPS_PROXY is not of the form") as raised:
        Proxy.from_environment()

    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("no_proxy", "exempt_hosts", "proxied_hosts"),
    [
        ("", "127.0.0.2 ::1 localhost a.localhost. 127.1 2130706433 ::ffff:127.0.0.1 0.0.0.0 fe80::1", "10.0.0.1 a.b"),
        ("*", "run.example 10.0.0.1", ""),
        ("a, .uni.example *.lab.example", "a uni.example X.Uni.Example x.lab.example", "muni.example aa"),
        ("10.0.0.0/8,2001:db8::/32,192.0.2.1", "10.9.8.7 2001:db8::7 192.0.2.1", "11.0.0.1 x.192.0.2.2 2001:db9::7"),
        ("a:443,b:80,[2001:db8::7]:443,192.0.2.1:80,,.", "a 2001:db8::7", "b 192.0.2.1"),
    ],
    ids=["local hosts are always exempt", "everything", "domains", "networks", "ports"],
)
def test_no_proxy_variable_exempts_matching_hosts(
    no_proxy: str, exempt_hosts: str, proxied_hosts: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NO_PROXY", no_proxy)

    for host in exempt_hosts.split():
        assert is_exempt(Target(host, 443)), host
    for host in proxied_hosts.split():
        assert not is_exempt(Target(host, 443)), host


@pytest.mark.parametrize(
    "headers",
    [
        b"HTTP/1.1 200 Connection established\r\n\r\n",
        b"HTTP/1.0 200\nContent-Length: 2\n\n",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 Fine\r\nVia: x\r\n\r\n",
    ],
    ids=["usual", "bare line feeds", "interim answer"],
)
def test_the_tunnel_begins_after_the_answers_last_header(headers: bytes) -> None:
    payload = b"\r\nfirst"
    proxy = StandInProxy(answer=headers + payload)

    received = proxy.read_through_tunnel(Target("2001:db8::7", 443), LOGIN)

    assert received == payload
    (request,) = proxy.requests
    assert request.startswith(b"CONNECT [2001:db8::7]:443 HTTP/1.1\r\nHost: [2001:db8::7]:443\r\n")
    assert b"\r\nProxy-Authorization: Basic " + LOGIN_IN_BASE_64 + b"\r\n" in request


@pytest.mark.parametrize(
    ("answer", "port", "login", "message"),
    [
        (b"HTTP/1.1 407 x\r\nProxy-Authenticate: Basic realm=x\r\n\r\n", 443, "", "wants a user and a password"),
        (b"HTTP/1.1 407 s3cret\r\n\r\n", 443, LOGIN, "refuses the user or password"),
        (b"HTTP/1.1 407 x\r\nproxy-authenticate: NTLM\r\n\r\n", 443, LOGIN, "login other than Basic.*cntlm"),
        (b"HTTP/1.1 403 \x1b[2J\r\n\r\n", 31337, LOGIN, "refuses port 31337 .*founder.*port 443"),
        (b"HTTP/1.1 302 Found\r\n\r\n", 443, "", r"refuses run.example:443 \(302\): ask its administrator"),
        (b"HTTP/1.1 503 x\r\n\r\n", 443, "", "cannot reach run.example:443"),
        (b"SSH-2.0-s3cret\r\n", 443, "", "does not speak HTTP"),
        (b"HTTP/1.1 200 OK\r\nVia: cut", 443, "", "hangs up"),
        (b"HTTP/1.1 200 OK\r\n" + b"a: b\r\n" * MAX_ANSWER_BYTES, 443, "", "more than 32768 bytes"),
        (b"HTTP/1.1 100 Go\r\n\r\n" * MAX_ANSWER_BYTES, 443, "", "more than 32768 bytes"),
        (b"H" * 10 * MAX_ANSWER_BYTES, 443, "", "more than 32768 bytes"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_refusal_names_cause_and_remedy(answer: bytes, port: int, login: str, message: str) -> None:
    with pytest.raises(ProxyError, match=message) as raised:
        StandInProxy(answer).read_through_tunnel(Target(RUN_SERVER.host, port), login)

    # The error must not repeat the proxy's own text, which may hold the password or terminal escapes.
    assert "s3cret" not in str(raised.value)
    assert str(raised.value).isprintable()


def test_silent_proxy_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy_module, "ANSWER_LIMIT_S", 0.05)

    with pytest.raises(ProxyError, match="gives no answer"):
        StandInProxy(answer=None).read_through_tunnel()


def test_host_name_cannot_inject_a_header() -> None:
    proxy = StandInProxy(answer=b"")

    with pytest.raises(ForbiddenError, match="no name"):
        proxy.read_through_tunnel(Target("a:443 HTTP/1.1\r\nX: y", 443))

    assert not proxy.requests
