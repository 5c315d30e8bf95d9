"""What readings show of single servers: their transactions, possible sources, tables and agents. Pure."""
