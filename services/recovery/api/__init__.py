"""The gRPC servicers of recovery."""
