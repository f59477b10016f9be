"""The stable codes that tell programs, ledgers and exports why something was permitted or refused.

A code never changes its meaning, unlike the message beside it. `docs/reference/events.md` lists them all.
"""

from enum import StrEnum


class Reason(StrEnum):
    """The rule that decided a request."""

    ALLOWED = "allowed"
    """No rule forbids the request."""

    # A policy file that cannot be used.
    UNLABELLED = "unlabelled"
    """A data set or a file without a label, or with two."""
    UNKNOWN_LABEL = "unknown_label"
    """A data set's label is not one of the four labels."""
    UNKNOWN_VERSION = "unknown_version"
    """This release cannot read the policy's `version`."""
    UNKNOWN_KEY = "unknown_key"
    """The policy has a key that this release does not know."""
    MISSING_FIELD = "missing_field"
    """The policy lacks a required key."""
    BAD_VALUE = "bad_value"
    """A value in the policy has the wrong type or is out of range."""
    NOT_TOML = "not_toml"
    """The policy file is not valid TOML."""
    TOO_LONG = "too_long"
    """The policy file is too large."""
    UNREADABLE = "unreadable"
    """The policy file cannot be read."""

    # Data that may not be used here, or for this.
    PURPOSE_MISMATCH = "purpose_mismatch"
    """The data set's `uses` do not include this purpose."""
    LICENCE_NOT_ACCEPTED = "licence_not_accepted"
    """The charter names the accepted licences, and this one is not among them."""
    OUTSIDE_RESIDENCY = "outside_residency"
    """The data is sovereign or private, and the peer is in another jurisdiction."""
    NEEDS_OPEN_DATA = "needs_open_data"
    """The data is not open, which runs in `gradient` mode or with the quorum `available` require."""
    ISOLATION_TOO_LOW = "isolation_too_low"
    """The trainer is less isolated than the policy demands."""
    PRIVACY_MISSING = "privacy_missing"
    """The policy demands a protection (dp, secagg, enclave) that this run or this trainer does not give."""
    DATA_WITHDRAWN = "data_withdrawn"
    """The member has withdrawn the data, or a part of it."""

    # Differential privacy, as the gate judges it.
    PRIVACY_RECEIPT_MISSING = "privacy_receipt_missing"
    """The trainer gave no statement of its privacy accounting (a receipt) with the update."""
    PRIVACY_RECEIPT_WRONG = "privacy_receipt_wrong"
    """The receipt's unit, delta, noise or clipping norm is not the required one, or its numbers are impossible."""
    PRIVACY_BUDGET_EXCEEDED = "privacy_budget_exceeded"
    """The update would exceed the privacy budget."""
    PRIVACY_BUDGET_SPENT = "privacy_budget_spent"
    """The budget allows no further step, so this peer only receives from now on."""

    # Other answers of the gate.
    PRIVATE_DATA = "private_data"
    """The data is private, and the policy does not let this update, vote or score leave."""
    OUT_OF_RANGE = "out_of_range"
    """The update holds a NaN, an infinity or an absurdly large number."""
    NORM_BOUND = "norm_bound"
    """A chunk of the update exceeds the charter's `reduce.max_rms`."""
    SINGLE_UPDATE_WOULD_CROSS = "single_update_would_cross"
    """A single peer's update would leave its region."""
    LABEL_FORBIDS_CROSSING = "label_forbids_crossing"
    """The charter lets single updates cross a border, but the data's label does not."""
    AGGREGATE_TOO_SMALL = "aggregate_too_small"
    """A sum that would cross a border has too few members in it."""
    NOT_MASKED = "not_masked"
    """Too few members are present for a secure sum to hide this peer's update."""
    VERDICT_ONLY = "verdict_only"
    """The peer may accept or reject a candidate base, but may not report by how much the loss has changed."""
    SERVICE_NOT_NAMED = "service_not_named"
    """The policy's `figures_to` does not list this metrics service."""
    SCORE_NOT_ALLOWED = "score_not_allowed"
    """The policy's `scores` or `score_names` keeps this score off the members' scoreboard."""
    NOT_ADMITTED = "not_admitted"
    """An observer without a passport asked for the records or figures of a members' run."""
    NOT_SHARED = "not_shared"
    """A peer asked for a corpus or for model files that the charter does not name."""
