# The staging servers, and the clusters that their names imply: `orders1` and `orders2` form the cluster `orders`.
servers="mysql1 mysql2 mysql3 $(echo "${MORE_SERVERS:-}" | tr , ' ')"
clusters=$(printf '%s\n' $servers | sed 's/.$//; s/^mysql$/staging/' | awk '!seen[$0]++')

servers_of() {
  printf '%s\n' $servers | grep -x "$(echo "$1" | sed 's/^staging$/mysql/')." | sort
}
