"""`tapestry demo`: a pilot run in which three regions train one model on this machine.

The pilot is a script that calls Tapestry's own commands. Read `pilot.py` first, which lists its steps. `result.py`
defines the document that `demo --json` prints, and that document is enough to generate the report again.
"""
