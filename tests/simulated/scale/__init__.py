"""Large swarms in virtual time. `make simulate` plays one of several regions under churn."""
