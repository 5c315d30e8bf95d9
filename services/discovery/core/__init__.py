"""The logic of the discovery service, which probes MySQL servers and tracks their topology; no I/O and no clocks.

All modules use these terms:

- A *probe* is one round of status queries on one server. A *reading* is the `Instance` that results from it.
- An *endpoint* is a `host:port`. A server may have several, and is listed under its main endpoint, its `key`.
- A *node* is a host that runs primacy. Every node probes every server.
- The *cluster record* (`DirectoryEntry`) lists the primary and the members of a cluster. Raft replicates it.
- The *registry* holds the settings that operators store in primacy, such as policies, downtimes and tags.
- A *delta* is the set of servers and clusters that one update of the topology has changed.
"""
