"""Reads database servers: connections, threads and worker processes."""
