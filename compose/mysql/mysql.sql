-- Accounts and plugins of a MySQL server. Not logged: every server starts with the same, and no replica with errant
-- transactions. What the image itself logged before is reset.
SET sql_log_bin = 0;
CREATE USER primacy@'%' IDENTIFIED BY 'staging-only';
GRANT SELECT, PROCESS, REPLICATION CLIENT, REPLICATION SLAVE, EVENT, RELOAD, REPLICATION_SLAVE_ADMIN, SYSTEM_VARIABLES_ADMIN, CONNECTION_ADMIN, SYSTEM_USER, PERSIST_RO_VARIABLES_ADMIN, SHOW VIEW, TRIGGER, BINLOG_ADMIN, CLONE_ADMIN, BACKUP_ADMIN ON *.* TO 'primacy'@'%';
GRANT INSERT ON mysql.plugin TO 'primacy'@'%';
-- Discovery connects to whatever a server names: its account can only read.
CREATE USER primacy_reader@'%' IDENTIFIED BY 'staging-only';
GRANT SELECT, PROCESS, REPLICATION CLIENT, REPLICATION SLAVE, EVENT, SHOW VIEW, TRIGGER ON *.* TO 'primacy_reader'@'%';
CREATE USER repl@'%' IDENTIFIED BY 'staging-only';
GRANT REPLICATION SLAVE ON *.* TO repl@'%';
CREATE USER app@'%' IDENTIFIED BY 'staging-only';
GRANT ALL ON app.* TO app@'%';
CREATE DATABASE app;
INSTALL PLUGIN rpl_semi_sync_source SONAME 'semisync_source.so';
INSTALL PLUGIN rpl_semi_sync_replica SONAME 'semisync_replica.so';
INSTALL PLUGIN clone SONAME 'mysql_clone.so';
-- MySQL 8.2 has renamed the statement.
SET @reset = 'RESET MASTER' /*!80200 , @reset = 'RESET BINARY LOGS AND GTIDS' */;
PREPARE reset_gtids FROM @reset;
EXECUTE reset_gtids;
