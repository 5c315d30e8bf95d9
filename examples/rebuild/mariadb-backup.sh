#!/bin/bash
# A rebuild hook that streams a backup of the donor to the server; see docs/how-to/repair.md#rebuild.
#
# It needs SSH from the nodes to the database hosts, as a user that may run mariadb, mariadb-backup and systemctl there
# without a password, and space for a second copy beside the data directory. With --check, it only tests the server.
set -euo pipefail

server=$PRIMACY_FAILED_HOST

on() { ssh -o BatchMode=yes -- "$@"; }
sql() { on "$1" mariadb --batch --skip-column-names <<<"$2"; }
fail() { echo "$1" >&2; exit 1; }

data=$(sql "$server" "SELECT TRIM(TRAILING '/' FROM @@datadir)")
[[ $data =~ ^/[[:alnum:]_./-]+$ ]] || fail "unexpected data directory on $server: $data"
options=$(on "$server" mariadbd --verbose --help 2>/dev/null)
grep -Eq '^read-only +(TRUE|ON|NO_LOCK)' <<<"$options" || fail "$server would start writable: set read_only in its option file"
on "$server" 'command -v mariadb-backup && command -v mbstream' >/dev/null || fail "install mariadb-backup on $server"

# Only the data directory is replaced, and a copy does not start with an old file from elsewhere.
elsewhere=$(sql "$server" "SELECT CONCAT(LOWER(VARIABLE_NAME), ' = ', VARIABLE_VALUE) FROM information_schema.GLOBAL_VARIABLES
  WHERE VARIABLE_NAME IN ('innodb_data_home_dir', 'innodb_log_group_home_dir', 'innodb_undo_directory', 'aria_log_dir_path')
    AND TRIM(TRAILING '/' FROM VARIABLE_VALUE) NOT IN ('', '.', '$data')
    OR VARIABLE_NAME = 'innodb_data_file_path' AND VARIABLE_VALUE LIKE '%/%'")
[[ -z $elsewhere ]] || fail "$server has files outside its data directory, which this hook cannot replace: $elsewhere"
[[ ${1-} != --check ]] || exit 0

donor=$PRIMACY_DONOR_HOST
format='SELECT @@innodb_page_size, @@innodb_data_file_path, @@aria_block_size, @@lower_case_table_names'
of_server=$(sql "$server" "$format")
of_donor=$(sql "$donor" "$format")
[[ $of_server == "$of_donor" ]] || fail "$server cannot use the files of $donor; compare: $format"

# The server keeps running until the copy is complete, so an interruption up to then changes nothing.
copy=$data.rebuild
history=$(sql "$donor" 'SELECT @@gtid_binlog_state')
on "$server" "rm -rf $copy && mkdir -m 700 $copy"
on "$donor" mariadb-backup --backup --stream=xbstream --target-dir=/tmp | on "$server" "mbstream -x -C $copy"
on "$server" "mariadb-backup --prepare --target-dir=$copy"

# The position of the backup, after the last GTIDs of earlier primaries: comparisons with other servers need those.
# The GTIDs that the backup records lack a domain whose last transaction has another server ID than the donor.
place=$(on "$server" "cut -f 1,2 $copy/*_binlog_info")
[[ $place =~ ^([[:alnum:]_.-]+)[[:space:]]([0-9]+)$ ]] || fail "unexpected position in the backup: $place"
position=$(sql "$donor" "SELECT BINLOG_GTID_POS('${BASH_REMATCH[1]}', ${BASH_REMATCH[2]})")
state=$(tr , '\n' <<<"$history,$position" | tac | awk -F- 'NF && !seen[$1, $2]++' | tac | paste -sd ,)
[[ $state$position =~ ^[0-9,-]*$ ]] || fail "unexpected GTIDs from $donor: $state"

# In its own session, so that the server is started again even if this hook is killed. Keys and certificates stay.
# read_only does not bind privileged clients, so it starts with a further option. The unit must not set MYSQLD_OPTS.
# A copy of the primary would run its scheduled events; the scheduler reads their table only at the start.
on "$server" "cat >$copy.sh" <<SCRIPT
chown -R --reference=$data $copy
systemctl stop mariadb
find $data/ -mindepth 1 -maxdepth 1 ! -name '*.pem' ! -name '*_upgrade_info' ! -name lost+found -exec rm -rf {} +
mv $copy/* $data/
sync -f $data
trap 'systemctl unset-environment MYSQLD_OPTS' EXIT
systemctl set-environment MYSQLD_OPTS=--transaction-read-only
systemctl start mariadb
if mariadb -e "SELECT 1 FROM mysql.event WHERE status = 'ENABLED' AND @@event_scheduler <> 'DISABLED'" | grep -q 1; then
  mariadb -e "SET SESSION TRANSACTION READ WRITE; SET GLOBAL event_scheduler = OFF;
    UPDATE mysql.event SET status = 'SLAVESIDE_DISABLED' WHERE status = 'ENABLED'"
  systemctl stop mariadb
  systemctl start mariadb
fi
mariadb -e "SET SESSION TRANSACTION READ WRITE; RESET MASTER;
  SET GLOBAL gtid_binlog_state = '$state'; SET GLOBAL gtid_slave_pos = '$position'"
rm -r $copy $copy.sh
SCRIPT
on "$server" "setsid --wait sh -e $copy.sh"
echo "restored $position from $donor"
