"""Secure sums without groups, for charters without `aggregation.group_size`.

They differ from today's sums (`swarm.reduce.secure`), whose classes they extend, in three ways:

- No peer may drop out. The only possible list is that of all contributors, and a peer signs it once it has the owners'
  receipts (`receipts.py`). The loss of any peer ends the attempt (`driver.py`).
- Codes have 16 bits, and each peer multiplies them by its weight (`codes.py`).
- The peers of a region or cohort mask with each other. If the charter masks across regions, the whole roster does, and
  sums stay masked on their way up, so that only the root's owner unmasks the total (`sums.py`).

`scheme.py` puts these together.
"""
