"""Publishes the primary of each cluster in key-value stores, and corrects wrong entries.

`key_value_entries.py` computes the expected entries and the necessary changes. There is one adapter for each
kind of store; `stores.py` updates them after every change, and at regular intervals.
"""
