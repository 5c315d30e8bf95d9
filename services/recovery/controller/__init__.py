"""Starts and runs what the core decides, while this node holds the lease."""
