"""Adapters for systems outside primacy: hooks, key-value stores, ProxySQL, notifications, traces and metrics."""
