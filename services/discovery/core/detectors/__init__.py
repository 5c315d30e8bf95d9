"""Detects what one reading cannot show, by comparing readings over time or between servers."""
