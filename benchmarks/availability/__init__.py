"""Does primacy cause or prolong an outage? `make bench NAME=availability`, as root.

In each *cell*, a fault happens during a routine activity, in one set-up. The servers, three nodes and HAProxy are real,
each on a host of its own, and an application writes through HAProxy. `expectations.py` judges its record.

| variable | |
|---|---|
| `SEED` | every pair of values is in some cell; the seed chooses the rest |
| `CELLS` | only these, separated by commas: patterns such as `dump-*/kill/*`, or the full name of any cell |
| `JOBS` | the number of clusters that run side by side |
| `NODES` | 1 instead of 3 saves processor time on a busy machine |

Each cell is printed as it ends. A failed one names a directory with its logs, and fails the command at its end.
"""
