"""Facts about single servers, derived from their readings: transactions, possible sources, tables and agents. Pure."""
