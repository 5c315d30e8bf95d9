#!/bin/bash
# Replaces some rows of a replica with those of its primary, without logging that. It only reads on the primary.
# The account in ~/.my.cnf must be an administrator. See docs/how-to/repair.md#verify-the-rows.
set -euo pipefail
[ $# = 5 ] || { echo "usage: $0 PRIMARY:PORT REPLICA:PORT DATABASE TABLE CONDITION" >&2; exit 2; }
primary=(--host="${1%:*}" --port="${1##*:}") replica=(--host="${2%:*}" --port="${2##*:}")
database=$3 table=$4 condition=$5

on_replica() { mysql "${replica[@]}" --default-character-set=utf8mb4 --skip-column-names "$database" "$@"; }
fail() { echo "$1; nothing was changed" >&2; exit 1; }

case $(on_replica -e 'SELECT @@read_only') in 0 | OFF) fail "$2 is writable, so it may be the primary" ;; esac
triggers=$(on_replica -e "SHOW TRIGGERS WHERE \`Table\` = '$table' AND Event <> 'UPDATE'")
[ -z "$triggers" ] || fail "the triggers of $table would run on the replica: rebuild it instead"

options=(--single-transaction --no-create-info --no-tablespaces --skip-triggers --skip-add-locks --skip-disable-keys
  --complete-insert --hex-blob --default-character-set=utf8mb4 --where="$condition")
super_read_only=$(on_replica -e "SHOW GLOBAL VARIABLES LIKE 'super_read_only'") # MariaDB has none.
[ -z "$super_read_only" ] || options+=(--set-gtid-purged=OFF)

saved=$(mktemp replaced-rows.XXXXXX)
mysqldump "${replica[@]}" "${options[@]}" "$database" "$table" > "$saved"
echo "the present rows of $2 are saved in $saved"
rows=$(mysqldump "${primary[@]}" "${options[@]}" "$database" "$table")

if [[ $super_read_only == *ON ]]; then # read_only stays on, so applications still cannot write.
  trap "on_replica -e 'SET GLOBAL super_read_only = ON'" EXIT
  on_replica -e 'SET GLOBAL super_read_only = OFF'
fi
on_replica <<SQL
SET sql_log_bin = 0, foreign_key_checks = 0, sql_mode = '', time_zone = '+00:00';
SET SESSION TRANSACTION READ WRITE;
START TRANSACTION;
DELETE FROM \`$table\` WHERE $condition;
$rows
COMMIT;
SQL
