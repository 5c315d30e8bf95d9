"""Keeps the settings that make commits durable: semi-sync, its degradation, and the flushes. Pure."""
