"""The adapter of the executor to MySQL and MariaDB: SQL text, sockets and threads."""
