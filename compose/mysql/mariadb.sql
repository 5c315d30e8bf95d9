-- Accounts of a MariaDB server. Not logged: every server starts with the same, and no replica with errant
-- transactions. What the image itself logged before is reset.
SET sql_log_bin = 0;
CREATE USER primacy@'%' IDENTIFIED BY 'staging-only';
GRANT SELECT, PROCESS, BINLOG MONITOR, SLAVE MONITOR, REPLICATION MASTER ADMIN, EVENT, RELOAD, REPLICATION SLAVE ADMIN, CONNECTION ADMIN, READ_ONLY ADMIN, SUPER, REPLICATION SLAVE, SHOW VIEW, TRIGGER, BINLOG ADMIN ON *.* TO 'primacy'@'%';
-- Discovery connects to whatever a server names: its account can only read.
CREATE USER primacy_reader@'%' IDENTIFIED BY 'staging-only';
GRANT SELECT, PROCESS, BINLOG MONITOR, SLAVE MONITOR, REPLICATION MASTER ADMIN, EVENT, SHOW VIEW, TRIGGER ON *.* TO 'primacy_reader'@'%';
CREATE USER repl@'%' IDENTIFIED BY 'staging-only';
GRANT REPLICATION SLAVE ON *.* TO repl@'%';
CREATE USER app@'%' IDENTIFIED BY 'staging-only';
GRANT ALL ON app.* TO app@'%';
CREATE DATABASE app;
RESET MASTER;
