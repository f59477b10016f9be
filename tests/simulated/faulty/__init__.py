"""Runs in which one participant is faulty in one way.

The honest peers must neither commit a wrong model, nor fork, nor stall. Each test asserts that outcome, and also that
its fault has really happened or was refused. Where the protocol does not cope yet, the case is a strict expected
failure (`UNSOLVED`), so mending the protocol makes it fail until its mark is removed. `pytest -rA` shows the measured
figures of every case.
"""
