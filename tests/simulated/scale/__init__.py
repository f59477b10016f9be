"""A thousand peers under churn, in virtual time: `make simulate`."""
