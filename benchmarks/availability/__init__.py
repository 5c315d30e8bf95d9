"""Does primacy cause or prolong an outage? `make bench NAME=availability`, as root.

In each *cell*, a fault happens during a routine activity, in one set-up. The servers, three nodes and HAProxy are real,
on hosts with names and a name server, and primacy is installed by its documented commands. `environments.py` has the
networks and the deployments, which vary the hosts, the topology and the settings. An application writes through
HAProxy, and `expectations.py` judges its record.

| variable | |
|---|---|
| `SEED` | every pair of values is in some cell, except that the seed chooses the deployments of each network |
| `CELLS` | only these, separated by commas: patterns such as `dump-*/kill/*` or `*/ipv6/*`, or any cell's full name |
| `JOBS` | the number of clusters that run side by side |
| `NODES` | 1 instead of 3 saves processor time on a busy machine |

Each cell is printed as it ends. A failed one names a directory with its logs, and fails the command at its end.
"""
