"""Notifications: their texts and targets (`messages.py`), and their delivery (`notifier.py`)."""
