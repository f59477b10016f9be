"""The voting rules, which hold all that differs between tolerating crashes and tolerating lies.

`rule.py` has the interface, `crashes.py` and `lies.py` implement it, and `factory.py` chooses. The protocol reaches the
rule as `VoterSet.rule`.
"""
