"""Sets up each attempt's sums with a summing scheme, which holds all in which plain means and secure sums differ.

aggregation.py   one peer's side of the all-reduce, which is what the round calls
scheme.py        the interface, `SummingScheme`
factory.py       chooses the scheme of a charter
plain.py         means of updates that their owners can read
secure.py        sums that are masked in groups, with `masking.py`, `length_bound.py`, `failed_sums.py` and
                 `leave_one_out.py`
summing_peer.py  what a scheme may use of this peer, including the data-policy gate
residual.py      what a decided round has left of this peer's update
"""
