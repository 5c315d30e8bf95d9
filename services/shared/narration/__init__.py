"""Puts what primacy does into words, once for the status, messages, the command line and the console. Pure.

The inputs are proto messages, because the gateway reads recoveries from the journal, and not from the recovery service.
"""
