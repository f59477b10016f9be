"""Secure sums: the parts of a reduction that differ under a charter with `aggregation = secure_sum`.

sums.py       `MaskedSums`, which a reduction uses in the place of `Sums`, with its lanes and its owner
standing.py   fresh secrets for every attempt, the public ranges, and the last spent round
circles.py    which peers mask with each other under a roster, or why none can
phases.py     the pure state machine: parts, receipts, words, self-masks
stage.py      its driver in one attempt: statements on lanes, secrets, the end of a sum that fails
masked_open_sums.py  masked sums of an owner, unmasked when every self-mask is there
parts.py      this peer's masked parts, and their residual
"""
