"""Slow commands report their progress after a delay, and treat signals like Ctrl+C."""

import io
import signal
import threading

import pytest

from peers.cli.long_work import ProgressReporter, interrupt_on_signals


class ToldVotes(io.StringIO):
    """A stream that sets an event when a line has been written."""

    def __init__(self) -> None:
        super().__init__()
        self.line = threading.Event()

    def flush(self) -> None:
        self.line.set()


def test_slow_step_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    heard = ToldVotes()
    monkeypatch.setattr("sys.stderr", heard)
    with ProgressReporter(quiet_s=0.01, every_s=0.01) as doing:
        doing.report("verifying round 1 of 2")
        assert heard.line.wait(30)
        heard.line.clear()
        doing.report("verifying round 2 of 2")
        assert heard.line.wait(30)
    assert heard.getvalue() == "verifying round 1 of 2\nverifying round 2 of 2\n"


def test_fast_step_is_not_reported(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressReporter() as doing:
        doing.report("reading")
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_ends_like_ctrl_c(number: signal.Signals) -> None:
    before = signal.getsignal(number)
    with pytest.raises(KeyboardInterrupt), interrupt_on_signals():
        signal.raise_signal(number)
    assert signal.getsignal(number) is before


def test_ignored_signal_stays_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """`nohup` starts programs with SIGHUP ignored."""
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with interrupt_on_signals():
            signal.raise_signal(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, before)
