"""System-specific calls stay in `swarm/platform` and the Linux sandbox, and text files name their encoding."""

import ast
import re
from collections.abc import Iterator

import pytest

from tests.source_files import SHIPPED, name_of, syntax_nodes

SYSTEM_SPECIFIC = (
    "swarm/platform/",
    "swarm/sandbox/",
    "swarm/clock.py",  # the only module that may read the system's clocks
    "benchmarks/",  # they measure Linux, with its namespaces and /proc
    "peers/cluster/",  # users copy it to their Linux clusters, so it cannot import `swarm`
    "peers/documents/process.py",  # it recognises the signal of a parser's timer
)
SPECIFIC_NAMES = re.compile(
    r"""
    (fcntl|resource|pwd|grp|pty|termios|tty|uvloop|msvcrt|winreg|_winapi|win32\w+|pywintypes)
    | swarm\.platform\.(posix|windows|libc)(\..+)?
    | ctypes\.(CDLL|WinDLL|cdll|windll)
    | os\.(p(read|write)v?|readv|writev|fdatasync|sendfile|posix_\w+|memfd_create|mkfifo|f?statvfs|fchmod|f?chown)
    | os\.(fork|kill|killpg|wait\w*|nice|sched_\w+|sysconf|uname|getloadavg|[gs]et(e?uid|e?gid|ppid|pgid|sid)|EX_\w+)
    | os\.O_(?!RDONLY|WRONLY|RDWR|CREAT|EXCL|TRUNC|APPEND)\w+
    | signal\.(SIG(?!INT|TERM|_)\w+|alarm|setitimer|pthread_\w+)
    | select\.(e?poll|kqueue|POLL\w+)
    | socket\.(AF_UNIX|send_fds|recv_fds|SO_REUSEPORT|TCP_(?!NODELAY)\w+)
    | mmap\.(MAP|MADV|PROT)_\w+
    | \w*\.(madvise|st_blocks|st_uid)
    | (pass_fds|preexec_fn|start_new_session|creationflags)=
    # These exist on Windows, but behave differently or give up on a file that a virus scanner holds.
    | os\.(ftruncate|rename|replace|remove) | shutil\.(rmtree|move) | \w*\.unlink
    """,
    re.VERBOSE,
)
NAMING_NODES = (ast.Call, ast.Attribute, ast.keyword, ast.Import, ast.ImportFrom)
NOT_PATHS = ("self", "self.passport", "msgspec.structs", "dataclasses")
"""Objects whose method `replace` takes one argument, like that of a path."""


def names_in(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Import(names):
            yield from (alias.name for alias in names)
        case ast.ImportFrom(str(module), names):
            yield module
            yield from (f"{module}.{alias.name}" for alias in names)
        case ast.Attribute(owner, name):
            yield f"{getattr(owner, 'id', '')}.{name}"
        case ast.keyword(name):
            yield f"{name}="


def is_system_specific(node: ast.AST) -> bool:
    if not isinstance(node, NAMING_NODES):  # most nodes, for which this is much quicker than the patterns
        return False
    match node:
        case ast.Call(ast.Attribute(ast.Name("os"), "open"), [path, *_]):
            return ast.unparse(path) != "os.devnull"
        case ast.Call(ast.Attribute(owner, "rename" | "replace"), [_], []):
            return ast.unparse(owner) not in NOT_PATHS
        case ast.Call(ast.Attribute(ast.Name("subprocess")), _, keywords):  # torch has a keyword of this name too
            return any(keyword.arg == "process_group" for keyword in keywords)
    return any(map(SPECIFIC_NAMES.fullmatch, names_in(node)))


def lacks_encoding(node: ast.AST) -> bool:
    """ruff has such a rule, but it misses every path whose type it cannot infer."""
    if not isinstance(node, ast.Call):
        return False
    keywords = {keyword.arg: keyword.value for keyword in node.keywords}
    if "encoding" in keywords:
        return False

    default_mode = "r"
    match node.func, node.args:
        case (ast.Attribute(attr="read_text"), []) | (ast.Attribute(attr="write_text" | "TextIOWrapper"), [_]):
            return True
        case ast.Name("open") | ast.Attribute(attr="fdopen"), _:
            from_mode_on = node.args[1:]
        case ast.Attribute(attr="open"), _:
            from_mode_on = node.args
        case ast.Attribute(attr="TemporaryFile" | "NamedTemporaryFile"), _:
            from_mode_on = node.args
            default_mode = "w+b"
        case _:
            return False
    mode = from_mode_on[0] if from_mode_on else keywords.get("mode", ast.Constant(default_mode))
    return isinstance(mode, ast.Constant) and re.fullmatch(r"[rwaxt+]+", str(mode.value)) is not None


def test_shipped_code_is_portable() -> None:
    faults = []
    for path in SHIPPED:
        name = name_of(path)
        must_be_portable = not name.startswith(SYSTEM_SPECIFIC)
        for node in syntax_nodes(path):
            if lacks_encoding(node):
                faults.append(f"{name}:{node.lineno}: name the encoding")
            if must_be_portable and is_system_specific(node):
                faults.append(f"{name}:{node.lineno}: use swarm.platform")

    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    "code",
    ["import fcntl", "from os import pread", "os.open(p, 0)", "a.replace(b)", "f((a / b).unlink)", "f(pass_fds=[])"],
)
def test_a_system_specific_call_is_found(code: str) -> None:
    assert any(map(is_system_specific, ast.walk(ast.parse(code))))


@pytest.mark.parametrize("code", ["open(p)", "p.open('a')", "p.open(mode='w')", "p.read_text()", "p.write_text(t)"])
def test_a_missing_encoding_is_found(code: str) -> None:
    assert any(map(lacks_encoding, ast.walk(ast.parse(code))))
