"""Looks at the public page in Chromium: made-up extremes from files, and a real run from the page's server.

The README's picture is of the real run: three built-in trainers teach a toy model Debian's English fortunes.

    python -m tests.lab.screens.page --out docs/pictures
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from msgspec.structs import replace

from peers.tools.page.figures import Figures
from peers.tools.page.markup import TOP_PEERS, render_files
from tests.lab.screens import checks, chromium
from tests.lab.screens.page_run import MACHINES, RealRun
from tests.unit.peers.tools.page.sample_runs import HOSTILE_NAMES, make_figures

WIDE = 1100
PHONE = 360
WINDOWS = ((WIDE, False), (WIDE, True), (PHONE, False), (PHONE, True))
"""Widths, and whether the scheme is dark."""
MAX_BYTES = 80_000
TOKENS = 600_000
STATE = "document.querySelector('#state').textContent"
NAMES = "[...document.querySelectorAll('#credit tbody bdi')].map((each) => each.textContent)"
FOREIGN = "document.querySelectorAll('script, img, iframe, link[rel=stylesheet], body style, h1 ~ h1, main h1').length"
BEYOND = """[...document.querySelectorAll('section, #tiles > div')].flatMap((box) => {
  const edge = box.getBoundingClientRect();
  return [...box.querySelectorAll('td, th, text, pre, li, b, p')].filter((each) => {
    const { left, right, width } = each.getBoundingClientRect();
    const spills = each.tagName === 'TD' && each.scrollWidth > each.clientWidth;
    return width && (spills || left < edge.left || right > edge.right);
  }).map((each) => each.textContent.slice(0, 30));
})"""
"""Texts that leave their card or their cell."""


def look(browser: chromium.Browser, url: str, width: int, *, dark: bool) -> None:
    """Opens a page, and checks what must hold for every page."""
    before = len(browser.requests)
    browser.open(url, width, 800, dark=dark)
    where = f"{url} at {width} px"
    assert browser.read("getComputedStyle(document.body).maxWidth") != "none", f"{where}: the style was refused"
    assert browser.read("document.documentElement.scrollWidth") <= width, f"{where}: too wide"
    overflowing = browser.read(BEYOND)
    assert not overflowing, f"{where}: {overflowing}"
    faint = browser.read(checks.CONTRAST)
    assert not faint, f"{where}: too little contrast: {faint}"
    assert (browser.read(FOREIGN), browser.read(checks.UNNAMED)) == (0, 0), where
    assert [asked for asked in browser.requests[before:] if asked != "data:,"] == [url], browser.requests[before:]
    assert not browser.problems, f"{where}: {browser.problems}"


def check_extremes(executable: str, folder: Path) -> None:
    """Checks made-up pages from file://, and leaves their pictures in the folder."""
    scenes: dict[str, Figures] = {
        "empty": make_figures(0, 0, state="waiting"),
        "few": make_figures(3, 5, state="paused"),
        "many": make_figures(5000, 26_000, is_damaged=True),
        "hostile": make_figures(
            len(HOSTILE_NAMES), 900, names=HOSTILE_NAMES, run_name=HOSTILE_NAMES[1] + HOSTILE_NAMES[6], state="finished"
        ),
    }
    scenes["hostile"] = replace(
        scenes["hostile"], description="".join(HOSTILE_NAMES), contact=HOSTILE_NAMES[1] + HOSTILE_NAMES[6]
    )
    with chromium.Browser(executable) as browser:
        for name, figures in scenes.items():
            (folder / name).mkdir(parents=True, exist_ok=True)
            for file, data in render_files(figures).items():
                (folder / name / file).write_bytes(data)
            for width, dark in WINDOWS:
                look(browser, (folder / name / "index.html").as_uri(), width, dark=dark)
                assert browser.read(NAMES) == [peer.name for peer in figures.credit[:TOP_PEERS] if peer.name]
                assert browser.read("[document.title, document.querySelector('h1').textContent]") == [figures.name] * 2
                (folder / f"{name}-{width}-{'dark' if dark else 'light'}.png").write_bytes(browser.picture(whole=True))
            look(browser, (folder / name / "credit.html").as_uri(), PHONE, dark=False)
            assert browser.read(NAMES) == [peer.name for peer in figures.credit if peer.name]
        _check_policy(browser, folder / "hostile")


def _check_policy(browser: chromium.Browser, folder: Path) -> None:
    """Even markup that escaped would do nothing, since the page's policy refuses it."""
    broken = folder / "broken.html"
    broken.write_text(
        (folder / "index.html").read_text().replace("<main>", f"<main>{HOSTILE_NAMES[0]}{HOSTILE_NAMES[3]}")
    )
    browser.open(broken.as_uri(), WIDE, 800)
    assert browser.read("document.title !== 'x' && getComputedStyle(document.body).display !== 'none'")
    assert sum("Content Security Policy" in problem for problem in browser.problems) == 2, browser.problems


def check_real_run(executable: str, folder: Path, out: Path, tokens: int) -> None:
    """Saves the picture of a real run's served page. Then the page must follow the founder's commands."""
    with ExitStack() as stack, chromium.Browser(executable) as browser:
        run = RealRun(folder, stack)
        run.train(tokens)
        for width, dark in WINDOWS:
            look(browser, run.url, width, dark=dark)
            assert sorted(browser.read(NAMES)) == sorted(name for name, _ in MACHINES)
            install, join = browser.read("[...document.querySelectorAll('#join pre')].map((each) => each.textContent)")
            assert install.startswith("uv tool install")
            assert join == f"tapestry service install {run.invite}"
            assert browser.read(STATE) == "Training"
            assert browser.read("document.querySelector('path.line').getTotalLength()") > 100
            if (width, dark) == (WIDE, False):
                chromium.save(browser.picture(whole=True), out / "page.png")
        assert (out / "page.png").stat().st_size < MAX_BYTES
        run.steer()
        for url in (run.url, (folder / "site/index.html").as_uri()):
            look(browser, url, WIDE, dark=False)
            assert (browser.read(NAMES), browser.read(STATE)) == ([MACHINES[0][0]], "Finished")
            assert browser.read("document.querySelectorAll('path.lost, line.rollback').length") == 2
        (folder / "finished.png").write_bytes(browser.picture(whole=True))
        run.end()


def check(executable: str, out: Path, folder: Path, tokens: int = TOKENS) -> None:
    check_extremes(executable, folder / "made-up")
    if tokens:
        check_real_run(executable, folder / "real", out, tokens)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.screens.page", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("docs/pictures"))
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the run, and pictures of the extremes")
    parser.add_argument("--tokens", type=int, default=TOKENS, help="of the real run; 0 leaves it out")
    options = parser.parse_args()
    executable = chromium.find()
    if executable is None:
        print(f"screens: {chromium.MISSING}", file=sys.stderr)
        return 1
    with tempfile.TemporaryDirectory() as scratch:
        check(executable, options.out, Path(options.folder or scratch).absolute(), options.tokens)
    return 0


if __name__ == "__main__":
    sys.exit(main())
