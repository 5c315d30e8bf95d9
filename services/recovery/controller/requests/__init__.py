"""Handles operators' requests for dry runs, recoveries such as a switchover, and topology changes.

A request bypasses the checks that guard against mistakes of automation (downtime, cooldown, retry backoff), but never
those that prevent two writable servers (leader lease, policy, one recovery at a time).

A request is valid for one epoch, the count of a cluster's primary changes: the one that the caller names, else the one
at its arrival. The consensus service checks the epoch again when it stores the new recovery, so no other recovery can
replace the primary in between.
"""
