"""`tapestry demo`: a script over the product's own commands, in which three regions train one model on this machine.

Read `pilot.py` first. `result.py` is the document that `demo --json` prints, and that document is enough to make the
report again.
"""
