package primacy

// This file finds the primary on the servers themselves, while no node responds. The last answer may have missed a
// failover, and a server that is writable need not be the primary. For example:
//
//  1. The nodes report db1, and the application stops.
//  2. db1 crashes, and db2 is promoted.
//  3. The nodes stop. db1 starts again, writable, because its option file lacks read_only.
//  4. The application starts. If it asked only db1, it would write rows that the cluster never gets.
//
// docs/reference/clients.md has the rules. The queries need no privilege.

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	showVariables = "SHOW GLOBAL VARIABLES WHERE Variable_name IN" +
		" ('read_only', 'hostname', 'port', 'server_id', 'server_uuid')"
	showStatus = "SHOW GLOBAL STATUS WHERE Variable_name IN" +
		" ('Uptime', 'wsrep_ready', 'Slaves_running', 'Rpl_semi_sync_replica_status', 'Rpl_semi_sync_slave_status'," +
		" 'Slaves_connected', 'Slave_connections', 'Rpl_semi_sync_source_clients', 'Rpl_semi_sync_master_clients')"
	mysqlGTIDs    = "SELECT @@GLOBAL.gtid_executed, @@GLOBAL.gtid_executed"
	mariadbGTIDs  = "SELECT CONCAT(@@gtid_binlog_state, ',', @@gtid_slave_pos), @@gtid_slave_pos"
	mysqlOrigin   = "SELECT variable_source FROM performance_schema.variables_info WHERE variable_name = 'read_only'"
	mariadbOrigin = "SELECT global_value_origin FROM information_schema.system_variables WHERE variable_name = 'read_only'"
	ifWritable    = "SELECT 1 FROM DUAL WHERE CONCAT(@@read_only) IN ('0', 'OFF')"

	hasRestarted = "it has restarted, and another server may have been promoted meanwhile"
)

// origin says what has set read_only.
type origin int

const (
	originUnknown origin = iota
	originStart
	// originStatement is what a promotion leaves.
	originStatement
)

// reading is what a server reports about itself.
type reading struct {
	endpoint string
	// identity is the same under all names of one server.
	identity   string
	isWritable bool
	time       time.Time
	uptime     time.Duration
	// serverUUID is empty on MariaDB.
	serverUUID string
	serverID   string
	origin     origin
	// replicates is also false if it is unknown: MySQL shows it only for a semi-synchronous replica.
	replicates bool
	isGalera   bool
	// isAlone is set if it shows that no replica is connected. MySQL counts only semi-synchronous ones.
	isAlone bool
	// hadNoReplica is set if none has connected since its start. Only MariaDB shows that.
	hadNoReplica bool
	gtids        string
	// replicatedGTIDs include its own on MySQL; MariaDB has only the last.
	replicatedGTIDs string
	// err is why the server has not responded. All other fields but endpoint are then zero.
	err error
}

func (r reading) hasRunSince(moment time.Time) bool {
	return r.err == nil && r.uptime+time.Second >= r.time.Sub(moment) // The server counts whole seconds.
}

// isAheadOf reports whether it has replicated a transaction that another server lacks.
func (r reading) isAheadOf(other reading) bool {
	known := lastNumbersOf(other.gtids)
	for server, number := range lastNumbersOf(r.replicatedGTIDs) {
		if server != r.serverUUID && number > known[server] {
			return true
		}
	}
	return false
}

// hasWritesOf reports whether it is known to have all transactions that another server has originated.
func (r reading) hasWritesOf(other reading) bool {
	known := lastNumbersOf(r.gtids)
	for server, number := range lastNumbersOf(other.gtids) {
		_, serverID, _ := strings.Cut(server, "-")
		isOwn := server == other.serverUUID || other.serverUUID == "" && serverID == other.serverID
		if isOwn && number > known[server] {
			return false
		}
	}
	return len(known) > 0
}

// lastNumbersOf returns the highest number of each server, in "uuid:1-5:tag:7,…" or "domain-server-number,…".
func lastNumbersOf(gtids string) map[string]uint64 {
	last := map[string]uint64{}
	for _, part := range strings.Fields(strings.ReplaceAll(gtids, ",", " ")) {
		server, numbers, isMySQL := strings.Cut(part, ":")
		if end := strings.LastIndex(part, "-"); !isMySQL && end >= 0 {
			server, numbers = part[:end], part[end+1:]
		}
		for _, text := range strings.Split(strings.ReplaceAll(numbers, "-", ":"), ":") {
			if number, err := strconv.ParseUint(text, 10, 64); err == nil {
				last[server] = max(last[server], number)
			}
		}
	}
	return last
}

// lastPrimary is the server that was last known to be the primary, at a time.
type lastPrimary struct {
	endpoint     string
	time         time.Time
	serverUUID   string
	writesClosed bool
	// members are the servers of its cluster, including itself; empty if they are unknown.
	members []string
	// replaced are servers that are not its replicas, such as former primaries that have not rejoined.
	replaced []string
}

func lastPrimaryOf(newest *answer) *lastPrimary {
	response, primary := newest.response, newest.response.GetPrimary()
	last := &lastPrimary{
		endpoint:     primary.GetEndpoint(),
		time:         newest.time,
		serverUUID:   primary.GetServerUuid(),
		writesClosed: primary.GetWritesClosed(),
		members:      response.GetMembers(),
	}
	servers := slices.Clone(last.members)
	for _, former := range primary.GetFormer() {
		servers = append(servers, former.GetEndpoint())
	}
	last.replaced = slices.DeleteFunc(servers, func(server string) bool {
		return server == last.endpoint || slices.Contains(response.GetReplicas(), server)
	})
	return last
}

// isStillPrimary reports whether its server may be used without a check of the others.
func (last *lastPrimary) isStillPrimary(server reading) bool {
	return (server.isWritable || last.writesClosed) && server.hasRunSince(last.time)
}

// choosePrimary returns the primary that the readings show. They begin with the last primary, unless that is nil.
func choosePrimary(last *lastPrimary, readings []reading) (*lastPrimary, error) {
	var writable []reading
	var members, names []string
	for index, server := range readings {
		members = append(members, server.endpoint)
		isKnown := slices.ContainsFunc(readings[:index], func(other reading) bool { return other.identity == server.identity })
		if server.isWritable && !isKnown {
			writable, names = append(writable, server), append(names, server.endpoint)
		}
	}
	if len(writable) == 0 {
		if last == nil || !last.writesClosed || readings[0].err != nil {
			return nil, errors.New("no server is writable")
		}
		closed := *last
		closed.time = readings[0].time
		return &closed, nil
	}
	// Every member of a Galera cluster may be written to.
	if len(writable) > 1 && slices.ContainsFunc(writable, func(server reading) bool { return !server.isGalera }) {
		return nil, fmt.Errorf("several servers are writable: %s", strings.Join(names, ", "))
	}
	server := writable[0]
	if problem := cmp.Or(whyNotPrimary(server, last, readings), whyAbandoned(server, last, readings)); problem != "" {
		return nil, fmt.Errorf("only %s is writable, but %s", server.endpoint, problem)
	}
	chosen := &lastPrimary{endpoint: server.endpoint, time: server.time, members: members}
	if last != nil {
		chosen.replaced = slices.DeleteFunc(slices.Clone(last.replaced), func(other string) bool { return other == server.endpoint })
		if readings[0].err != nil { // A primary that has not been seen read-only may still be writable when it returns.
			chosen.replaced = append(chosen.replaced, last.endpoint)
		}
	}
	return chosen, nil
}

func whyNotPrimary(server reading, last *lastPrimary, readings []reading) string {
	if last == nil {
		switch {
		case server.origin == originStatement:
			return ""
		case server.replicates:
			return "it is a replica"
		case server.hadNoReplica && !server.isGalera:
			return whyUnsure(server, server.time.Add(-server.uptime), readings)
		}
		return ""
	}
	isLast := server.endpoint == last.endpoint
	switch {
	case isLast && last.serverUUID != "" && server.serverUUID != "" && server.serverUUID != last.serverUUID:
		return "it is another server than the last primary at that address"
	case server.isGalera:
		return ""
	case slices.Contains(last.replaced, server.endpoint) && !hasTakenRoleBack(server, last, readings):
		return "it was replaced, and has not rejoined"
	case server.origin == originStatement:
		return ""
	case server.hasRunSince(last.time) && (isLast || server.origin == originUnknown):
		return ""
	case !isLast:
		return "it has not been promoted"
	}
	isOther := func(other reading) bool { return other.identity != server.identity }
	if len(last.members) == 0 && !slices.ContainsFunc(readings, isOther) {
		return hasRestarted
	}
	return whyUnsure(server, last.time, readings)
}

// hasTakenRoleBack reports whether a former primary has rejoined since the last answer, and was promoted again.
func hasTakenRoleBack(server reading, last *lastPrimary, readings []reading) bool {
	demoted := readings[0]
	if demoted.err != nil || demoted.isWritable || !server.hasWritesOf(demoted) || server.origin == originStart {
		return false
	}
	if demoted.replicates {
		return !server.isAlone
	}
	// MySQL hides asynchronous replication. But a primary that is read-only without a restart has been demoted, and its
	// successor is among the servers.
	isComplete := !slices.ContainsFunc(readings, func(other reading) bool { return other.err != nil })
	return demoted.serverUUID != "" && isComplete && demoted.hasRunSince(last.time) && !last.writesClosed
}

// whyUnsure relies on this: a server that was promoted after a moment would be writable, unless it has restarted too.
func whyUnsure(restarted reading, moment time.Time, readings []reading) string {
	for _, other := range readings {
		if other.identity != restarted.identity && !other.hasRunSince(moment) {
			return hasRestarted
		}
	}
	return ""
}

// whyAbandoned asks the former replicas, because a primary that was cut off from a failover has no trace of it.
func whyAbandoned(server reading, last *lastPrimary, readings []reading) string {
	if !server.isAlone || server.isGalera {
		return ""
	}
	for _, other := range readings {
		wasReplica := last == nil || !slices.Contains(last.replaced, other.endpoint)
		if wasReplica && other.replicates && other.isAheadOf(server) {
			return fmt.Sprintf("it has no replica, and %s follows another primary", other.endpoint)
		}
	}
	return ""
}

func readServer(ctx context.Context, endpoint string, connection driver.QueryerContext) reading {
	began, values := time.Now(), map[string]string{}
	for _, query := range []string{showVariables, showStatus} {
		rows, err := queryRows(ctx, connection, query)
		if err != nil {
			return reading{endpoint: endpoint, err: err}
		}
		for _, row := range rows {
			values[strings.ToLower(row[0])] = row[1]
		}
	}
	uptime, err := strconv.Atoi(values["uptime"])
	if err != nil {
		return reading{endpoint: endpoint, err: err}
	}
	isOn := func(name string) bool { return !slices.Contains([]string{"", "0", "OFF"}, values[name]) }
	server := reading{
		endpoint:   endpoint,
		identity:   strings.Join([]string{values["hostname"], values["port"], values["server_id"], values["server_uuid"]}, " "),
		isWritable: values["read_only"] == "OFF",
		time:       began,
		uptime:     time.Duration(uptime) * time.Second,
		serverUUID: values["server_uuid"],
		serverID:   values["server_id"],
		replicates: isOn("slaves_running") || isOn("rpl_semi_sync_replica_status") || isOn("rpl_semi_sync_slave_status"),
		isGalera:   isOn("wsrep_ready"),
	}
	counts := []string{"slaves_connected", "rpl_semi_sync_source_clients", "rpl_semi_sync_master_clients"}
	isZero := func(name string) bool { return values[name] == "0" }
	server.isAlone = slices.ContainsFunc(counts, isZero) && !slices.ContainsFunc(counts, isOn)
	server.hadNoReplica = server.isAlone && isZero("slave_connections")
	gtidQuery, originQuery := mysqlGTIDs, mysqlOrigin
	if server.serverUUID == "" {
		gtidQuery, originQuery = mariadbGTIDs, mariadbOrigin
	}
	if rows, _ := queryRows(ctx, connection, gtidQuery); len(rows) > 0 {
		server.gtids, server.replicatedGTIDs = rows[0][0], rows[0][1]
	}
	if rows, _ := queryRows(ctx, connection, originQuery); len(rows) > 0 { // MySQL 5.7 lacks the table.
		server.origin = originStart
		if rows[0][0] == "DYNAMIC" || rows[0][0] == "SQL" {
			server.origin = originStatement
		}
	}
	return server
}

func isWritable(ctx context.Context, connection driver.QueryerContext) (bool, error) {
	rows, err := queryRows(ctx, connection, ifWritable)
	return len(rows) > 0, err
}

// queryRows returns the rows of a query, whose columns are text.
func queryRows(ctx context.Context, connection driver.QueryerContext, query string) ([][]string, error) {
	rows, err := connection.QueryContext(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var texts [][]string
	for values := make([]driver.Value, len(rows.Columns())); ; {
		if err := rows.Next(values); errors.Is(err, io.EOF) {
			return texts, nil
		} else if err != nil {
			return nil, err
		}
		row := make([]string, len(values))
		for index, value := range values {
			text, _ := value.([]byte)
			row[index] = string(text)
		}
		texts = append(texts, row)
	}
}
