"""Handles operators' commands that change a cluster's stored record, such as pause, adopt, split and forget.

The checks are in `core/rules/decision/declarations.py`.
"""
