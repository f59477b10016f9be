"""The side of a gateway's folder that runs in a cluster's job. Sites copy this package, so it imports no Tapestry."""
