"""Looks at the screens of a real secure run of three members: while one is gone, with a proposal, and in an audit.

    python -m tests.lab.screens.consortium --folder out/plainwords

The folder keeps the run, the text of each screen, and pictures of the pages. The audit's page is also printed as a PDF.
"""

import argparse
import signal
import sys
from contextlib import ExitStack, chdir
from pathlib import Path

from swarm.clock import unix_s
from swarm.governance.awaited import read_awaited
from tests.lab.screens import chromium
from tests.lab.screens.page import PHONE, WIDE, look
from tests.processes.charters import write_model_config
from tests.processes.commands import Peer, RunningCommand, run_as_process, run_json, wait_for, wait_for_bootstrap
from tests.processes.member_texts import COUNTRIES, write_member_text
from tests.processes.starting import start_bootstrap, start_join

WAITING = "Waiting for madrid: secure aggregation needs three members"
PROPOSAL = "the run finishes after 2 more rounds"
DATA_NAME = "<script>document.title='x'</script>"
"""Berlin's name for its data set, which must stay text."""
_ROUNDS = 4
_BODY = "document.body.innerText"
_RECIPIENTS = """[...document.querySelectorAll('#recipients tbody tr')].map((row) =>
  [row.cells[1].textContent, row.cells[2].textContent])"""
_CUT_OFF = "[...document.querySelectorAll('td, th, dd')].filter((cell) => cell.scrollWidth > cell.clientWidth).length"


class Consortium:
    """A server and three members with built-in trainers, in the current folder. `stack` ends all processes."""

    def __init__(self, stack: ExitStack) -> None:
        members = [f"--member={name}={country}" for name, country in COUNTRIES.items()]
        training = ("--config", write_model_config(Path()), "--sequence-length=32", "--inner-steps=8")
        run_json("found", "run", "--name=manuals", "--secure", "--no-votes", *members, *training)
        self.server = start_bootstrap(stack, Path("server").absolute(), "run/charter.toml", "--json")
        invitations = wait_for_bootstrap(self.server)["invitations"]

        self.peers: dict[str, Peer] = {}
        for name in COUNTRIES:
            data = write_member_text(name)
            if name == "berlin":
                policy, _, _ = (data / "policy.toml").read_text().partition('privacy = "dp"')
                (data / "policy.toml").write_text(policy.replace("reference", DATA_NAME))
            self.peers[name] = start_join(stack, Path(name).absolute(), invitations[name], "--data", data, "--yes")

        berlin = self.peers["berlin"]
        wait_for("some rounds", lambda: berlin.round >= _ROUNDS or not berlin.is_running)
        assert berlin.is_running, berlin.output
        self.invite = Path("server/invite").read_text()


def read_screen(name: str, *arguments: object) -> str:
    """Run a command, and keep and return what it prints."""
    result = run_as_process(*arguments)
    Path(f"{name}.txt").write_text(result.stdout + result.stderr)
    return result.stdout + result.stderr


def check_waiting(run: Consortium, browser: chromium.Browser, stack: ExitStack) -> None:
    """Madrid's machine dies and Berlin proposes the end, which every screen must say in the same words."""
    run.peers["madrid"].kill()
    run_json("run", "finish", run.invite, "--identity=berlin-member.key", "--rounds=2")
    as_paris = (run.invite, "--identity=paris-member.key")
    assert PROPOSAL in read_screen("sign", "run", "sign", *as_paris)

    logs = {"paris": run.peers["paris"], "server": run.server}
    wait_for("the missing peer", lambda: read_awaited(Path("paris"), unix_s()).absent == ("madrid",))
    for name, process in logs.items():
        wait_for(f"the log of {name}", lambda process=process: WAITING in process.output and PROPOSAL in process.output)
        Path(f"{name}.txt").write_text(process.output)

    dashboard = RunningCommand("dashboard", *as_paris, "--port=0", "--json")
    stack.callback(dashboard.kill)
    screens = {name: process.output for name, process in logs.items()}
    screens["status"] = read_screen("status", "status", "--state=paris")
    screens["watch"] = read_screen("watch", "watch", *as_paris, "--once")
    screens["watch-events"] = read_screen("watch-events", "watch", "--events=paris", "--once")
    for name, source in {"page-of-folder": ("paris",), "page-of-invite": as_paris}.items():
        run_json("page", *source, "--out", name, "--state", f"{name}-state")
        look(browser, Path(name, "index.html").absolute().as_uri(), WIDE, dark=False)
        Path(f"{name}.png").write_bytes(browser.picture(whole=True))
        screens[name] = browser.read(_BODY)

    browser.open(wait_for_bootstrap(dashboard)["url"], WIDE, 800)
    wait_for("the dashboard", lambda: PROPOSAL in browser.read(_BODY))
    Path("dashboard.png").write_bytes(browser.picture())
    screens["dashboard"] = browser.read(_BODY)

    for name, text in screens.items():
        assert WAITING in text, name
        assert PROPOSAL in text, name
        assert "dial tcp" not in text, name
    assert "--identity" not in screens["watch"]


def check_audit(browser: chromium.Browser) -> None:
    """Berlin's report must name the other members and its withdrawal, and must not guess where the server is."""
    Path("audit.html").unlink(missing_ok=True)
    text = read_screen("audit", "audit", "verify", "berlin", "--notary=paris", "--html=audit.html")
    assert "link test filler" in text
    assert f'withdrew the data set "{DATA_NAME}"' in text

    for width in (WIDE, PHONE):
        look(browser, Path("audit.html").absolute().as_uri(), width, dark=False)
        recipients = browser.read(_RECIPIENTS)
        assert sorted(recipients[:2]) == [["madrid", "Spain"], ["paris", "France"]], recipients
        assert ["unknown", "unknown"] in recipients
        assert DATA_NAME in browser.read(_BODY)
        assert not browser.read(_CUT_OFF)
        Path(f"audit-{width}.png").write_bytes(browser.picture(whole=True))
    Path("audit.pdf").write_bytes(browser.pdf())


def check(executable: str, folder: Path) -> None:
    folder.mkdir(parents=True)
    with chdir(folder), ExitStack() as stack, chromium.Browser(executable) as browser:
        run = Consortium(stack)
        check_waiting(run, browser, stack)
        as_berlin = (run.invite, "--identity=berlin-member.key", "--state=berlin")
        read_screen("withdraw", "run", "withdraw", *as_berlin, DATA_NAME, "--yes")
        run.peers["berlin"].end(signal.SIGINT)
        check_audit(browser)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.screens.consortium", description=__doc__)
    parser.add_argument("--folder", type=Path, required=True, help="a new folder")
    options = parser.parse_args()
    executable = chromium.find()
    if executable is None:
        print(f"screens: {chromium.MISSING}", file=sys.stderr)
        return 1
    check(executable, options.folder.absolute())
    return 0


if __name__ == "__main__":
    sys.exit(main())
