"""gRPC servers and channels, with their interceptors."""
