"""The proxy in the environment, and its answers to CONNECT, from a server on loopback."""

import asyncio
from collections.abc import Callable

import pytest

from swarm.net import proxy
from swarm.net.proxy import MAX_ANSWER_BYTES, ForbiddenError, Proxy, ProxyError, Target, is_exempt

AT = Target("proxy.example", 3128)
RUN = Target("run.example", 443)
LOGIN = "ada:s3cret%2F"


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, None),
        ({"HTTP_PROXY": "http://proxy.example:3128", "HTTPS_PROXY": ""}, None),
        ({"HTTPS_PROXY": "http://proxy.example:3128/"}, Proxy(AT)),
        ({"https_proxy": " proxy.example:3128", "HTTPS_PROXY": "other", "ALL_PROXY": "other"}, Proxy(AT)),
        ({"ALL_PROXY": "HTTP://proxy.example"}, Proxy(Target("proxy.example", 80))),
        ({"all_proxy": "ada:12/#@?@[2001:db8::1]:8080"}, Proxy(Target("2001:db8::1", 8080), "ada:12/#@?")),
    ],
)
def test_which_proxy(variables: dict[str, str], expected: Proxy | None, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert Proxy.from_environment() == expected
    assert "ada" not in f"{expected} {expected!r}"


@pytest.mark.parametrize("form", ["socks5://{}@a:1080", "https://{}@a", "{}@a:0", "{}@a:99999", "{}@", "{}", "{}@[a"])
def test_malformed_proxy_is_refused_without_showing_its_password(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", form.format(LOGIN))
    with pytest.raises(ProxyError, match="HTTPS_PROXY is not of the form") as error:
        Proxy.from_environment()
    assert "s3cret" not in str(error.value)


@pytest.mark.parametrize(
    ("no_proxy", "exempt", "others"),
    [
        ("", "127.0.0.2 ::1 localhost a.localhost. 127.1 2130706433 ::ffff:127.0.0.1 0.0.0.0 fe80::1", "10.0.0.1 a.b"),
        ("*", "run.example 10.0.0.1", ""),
        ("a, .uni.example *.lab.example", "a uni.example X.Uni.Example x.lab.example", "muni.example aa"),
        ("10.0.0.0/8,2001:db8::/32,192.0.2.1", "10.9.8.7 2001:db8::7 192.0.2.1", "11.0.0.1 x.192.0.2.2 2001:db9::7"),
        ("a:443,b:80,[2001:db8::7]:443,192.0.2.1:80,,.", "a 2001:db8::7", "b 192.0.2.1"),
    ],
)
def test_no_proxy_variable_exempts_matching_hosts(
    no_proxy: str, exempt: str, others: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NO_PROXY", no_proxy)
    assert [host for host in f"{exempt} {others}".split() if is_exempt(Target(host, 443))] == exempt.split()


def asked(answer: bytes | None, target: Target = RUN, login: str = "", hear: Callable = len) -> bytes:
    """The bytes in the tunnel of a proxy that gives this answer and hangs up. With None it says nothing."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            hear(await reader.readuntil(b"\r\n\r\n"))
            writer.write(await reader.read() if answer is None else answer)
        finally:
            writer.close()

    async def scenario() -> bytes:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            reader, writer = await Proxy(Target(*server.sockets[0].getsockname()), login).tunnel(target)
            try:
                return await reader.read()
            finally:
                writer.close()

    return asyncio.run(scenario())


@pytest.mark.parametrize(
    "head",
    [
        b"HTTP/1.1 200 Connection established\r\n\r\n",
        b"HTTP/1.0 200\nContent-Length: 2\n\n",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 Fine\r\nVia: x\r\n\r\n",
    ],
)
def test_the_tunnel_begins_after_the_answers_last_header(head: bytes) -> None:
    heard: list[bytes] = []
    assert asked(head + b"\r\nfirst", Target("2001:db8::7", 443), LOGIN, heard.append) == b"\r\nfirst"
    assert heard[0].startswith(b"CONNECT [2001:db8::7]:443 HTTP/1.1\r\nHost: [2001:db8::7]:443\r\n")
    assert b"\r\nProxy-Authorization: Basic YWRhOnMzY3JldC8=\r\n" in heard[0]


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
    with pytest.raises(ProxyError, match=message) as error:
        asked(answer, Target(RUN.host, port), login)
    assert "s3cret" not in str(error.value)
    assert str(error.value).isprintable()


def test_silent_proxy_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "ANSWER_LIMIT_S", 0.05)
    with pytest.raises(ProxyError, match="gives no answer"):
        asked(None)


def test_host_name_cannot_inject_a_header() -> None:
    heard: list[bytes] = []
    with pytest.raises(ForbiddenError, match="no name"):
        asked(b"", Target("a:443 HTTP/1.1\r\nX: y", 443), hear=heard.append)
    assert not heard
