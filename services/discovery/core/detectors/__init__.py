"""Detects problems such as stalled commits or errant transactions, by comparing probes over time or between servers."""
