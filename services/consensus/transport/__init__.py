"""Communication between members over gRPC: message streams, snapshots, forwarded calls."""
