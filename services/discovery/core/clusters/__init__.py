"""Groups servers into clusters, by their replication channels."""
