#!/bin/bash
# The image runs this at the first start of a server, before it accepts connections.
set -euo pipefail
shopt -s nullglob
. /etc/primacy/server.sh

# A dump of a server with GTIDs switches the binary log off and sets `gtid_purged`, so no replica would get its rows.
# Some editors begin a file with a byte order mark.
clean() {
  LC_ALL=C sed -e '1s/^\xEF\xBB\xBF//' -e '/^SET @@SESSION.SQL_LOG_BIN *= *0;/d' \
    -e '/^SET @@GLOBAL.GTID_PURGED/{:statement;/;/!{N;b statement};d}'
}

# Only the primary runs the files, because NOW() or UUID() would give each server other rows.
load_seed() {
  for file in /seed/*; do
    case ${file,,} in
      *.sql) echo "loading $file" && clean <"$file" | sql app ;;
      *.sql.gz) echo "loading $file" && gunzip --stdout <"$file" | clean | sql app ;;
      *) echo "ignoring $file: only *.sql and *.sql.gz are loaded" ;;
    esac
  done
}

touch $unfinished
sql </etc/primacy/$flavor.sql
if [ "$number" = 1 ]; then
  if [ -e /seed ] && ! ls /seed/ >/dev/null; then
    echo "the seed must be a folder that all users may read" >&2
    exit 1
  fi
  load_seed
elif [ $flavor = mysql ]; then
  sql --execute="CHANGE REPLICATION SOURCE TO SOURCE_HOST = '${prefix}1', SOURCE_PORT = 3306, SOURCE_USER = 'repl',
    SOURCE_PASSWORD = 'staging-only', SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1,
    SOURCE_HEARTBEAT_PERIOD = 1, SOURCE_CONNECT_RETRY = 1, SOURCE_RETRY_COUNT = 86400"
else
  sql --execute="CHANGE MASTER TO MASTER_HOST = '${prefix}1', MASTER_PORT = 3306, MASTER_USER = 'repl',
    MASTER_PASSWORD = 'staging-only', MASTER_USE_GTID = slave_pos, MASTER_HEARTBEAT_PERIOD = 1, MASTER_CONNECT_RETRY = 1"
fi

# Every server starts read-only, and primacy makes the primary writable. As an option of mysqld, super_read_only would
# also stop the initialization of the image.
if [ $flavor = mysql ]; then sql --execute="SET PERSIST_ONLY read_only = ON; SET PERSIST_ONLY super_read_only = ON"; fi
rm $unfinished
