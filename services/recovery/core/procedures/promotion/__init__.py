"""Replaces a primary: the failover, the switchover, and the parts that they share. Pure.

Terms:

- The successor is the replica that is chosen for promotion.
- A follower is a server that is to replicate after the promotion: a sibling of the successor, and in a switchover also
  the old primary.
- An own replica already replicated from the successor before the recovery, and needs no re-point.
- A lost replica cannot follow the successor. The recovery continues without it.
- The wait is the semi-sync setting that makes commits wait for acknowledgements.
"""
