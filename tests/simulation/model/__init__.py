"""MySQL and MariaDB servers on a virtual clock, driven by typed operations.

`tests/contract/test_contract_server_model.py` runs the same histories on this model and on real servers. Not modelled:
replication without GTIDs, two channels on one server, replication groups, accounts and passwords, TLS, and scheduled
events.
"""
