# What the scripts of a staging server know about it. The host `orders2` is server 2 of the cluster `orders`.
prefix=${HOSTNAME%?}
number=${HOSTNAME#"$prefix"}

# MariaDB 11 has no programs with the names of MySQL.
if command -v mariadbd >/dev/null; then flavor=mariadb; else flavor=mysql; fi

# The image initializes only an empty directory. Without this file, its next start would serve half of a seed.
unfinished=/var/lib/mysql/primacy-unfinished

sql() {
  MYSQL_PWD=$MYSQL_ROOT_PASSWORD $flavor --user=root --default-character-set=utf8mb4 "$@"
}
