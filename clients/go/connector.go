package primacy

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/go-sql-driver/mysql"
)

const (
	// A drain waits for a session with this lock, instead of closing it between two statements.
	closesItself = "DO GET_LOCK(CONCAT('primacy.client.', CONNECTION_ID()), 0)"

	firstPause = 50 * time.Millisecond
	maxPause   = 500 * time.Millisecond
	// After this time, a server that has not completed a login counts as silent. The login continues.
	responseTime = 2 * time.Second
	// All callers share the result of a probe for this long, so that many of them do not flood a server.
	probeValid   = time.Second
	probeTimeout = 30 * time.Second
)

var (
	// ErrNoPrimary is wrapped, together with the cause, if a connection has found no primary within Config.Wait.
	ErrNoPrimary = errors.New("primacy: no writable primary")
	// ErrSwitchover is that cause if a switchover is late, and has made the old primary read-only.
	ErrSwitchover = errors.New("primacy: the primary is read-only for a switchover")

	errClosed = errors.New("primacy: the connector is closed")
)

// readOnly is the error for a primary that is read-only, although no switchover runs and its writes are not closed.
type readOnly struct{ route *route }

func (readOnly) Error() string { return "the primary is read-only" }

// notYet is a cause that a later attempt may not meet.
type notYet struct{ error }

func (cause notYet) Unwrap() error { return cause.error }

func mayPass(err error) bool {
	return errors.As(err, new(notYet)) || isTransient(err)
}

// Connector opens connections to the current primary. Pass it to sql.OpenDB; closing the DB closes it.
//
// During a switchover, connections that are in use finish their work. New ones wait through a switchover or a failover.
// When the primary has changed, all connections to the former one are closed, which also ends statements that wait there.
// While an operator has closed the writes of the cluster, it still connects to the primary, which then only allows reads.
type Connector struct {
	follower
	database *mysql.Config
	stop     context.CancelFunc
	conns    conns
	// readers is set if this connector only serves reads for which there is no replica.
	readers *ReplicaConnector
	// probes are guarded by the lock of the follower.
	probes map[string]*probe
}

// probe is one attempt to read a server.
type probe struct {
	began, ended time.Time
	reading      reading
}

// isPending reports whether it still runs, and is not yet late.
func (p *probe) isPending() bool {
	return p.ended.IsZero() && time.Since(p.began) < responseTime
}

// NewConnector starts to follow a cluster, without waiting for a response. The address in database is not used.
func NewConnector(config Config, database *mysql.Config) (*Connector, error) {
	return newConnector(config, database, nil)
}

func newConnector(config Config, database *mysql.Config, readers *ReplicaConnector) (*Connector, error) {
	config, err := config.normalized()
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	c := &Connector{database: database.Clone(), stop: stop, readers: readers, probes: map[string]*probe{}}
	c.conns = conns{owner: c, mu: &c.mu, open: map[*conn]struct{}{}}
	c.start(ctx, config, func() {
		c.conns.closeIf(func(connection *conn) bool { return connection.route != c.route || connection.isIdle })
	})
	return c, nil
}

// Connect implements driver.Connector. An error that no failover can cause, such as a wrong password, is returned at once.
func (c *Connector) Connect(ctx context.Context) (driver.Conn, error) {
	connection, err := c.open(ctx)
	if err != nil {
		return nil, err
	}
	return connection, nil
}

// Driver implements driver.Connector.
func (c *Connector) Driver() driver.Driver {
	return mysql.MySQLDriver{}
}

// Close ends the streams to the nodes, and waits briefly for the last write of the cache.
func (c *Connector) Close() error {
	c.stop()
	if c.cache != nil {
		select {
		case <-c.cache.done:
		case <-time.After(time.Second):
		}
	}
	return nil
}

func (c *Connector) open(ctx context.Context) (*conn, error) {
	connection, err := c.openWithin(ctx, c.config.Wait)
	var cause readOnly
	if !errors.As(err, &cause) {
		return connection, err
	}
	// No failover has come, so a person has made the primary read-only. Reads must still work.
	c.mu.Lock()
	cause.route.staysReadOnly = true
	c.mu.Unlock()
	return c.openWithin(ctx, responseTime)
}

func (c *Connector) openWithin(caller context.Context, wait time.Duration) (*conn, error) {
	ctx, cancel := context.WithTimeout(caller, wait)
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()
	var cause error
	for pause := firstPause; ctx.Err() == nil; pause = min(2*pause, maxPause) {
		c.mu.Lock()
		before := c.route
		c.mu.Unlock()
		connection, err := c.tryToOpen(ctx)
		switch {
		case err == nil:
			return connection, nil
		case ctx.Err() == nil && !mayPass(err):
			return nil, err
		case ctx.Err() == nil || cause == nil: // An attempt that the deadline has ended says less than an earlier one.
			cause = err
		}
		paused, endPause := context.WithTimeout(ctx, pause)
		c.await(paused, func() bool { return c.route != before })
		endPause()
	}
	return nil, c.timeoutError(caller, ErrNoPrimary, wait, cause)
}

// timeoutError returns the error for a wait that has ended without a connection.
func (c *Connector) timeoutError(caller context.Context, kind error, wait time.Duration, cause error) error {
	switch {
	case c.ctx.Err() != nil:
		return errClosed
	case caller.Err() != nil:
		return fmt.Errorf("%w: %v", caller.Err(), cause)
	case errors.Is(cause, driver.ErrBadConn): // database/sql would repeat the whole wait.
		cause = mysql.ErrInvalidConn
	}
	return fmt.Errorf("%w of %s within %v: %w", kind, c.config.Cluster, wait, cause)
}

func (c *Connector) tryToOpen(ctx context.Context) (*conn, error) {
	if !c.await(ctx, func() bool { return !c.isStarting() && !c.isDraining() }) {
		if c.holds(c.isDraining) {
			return nil, errors.New("a switchover is running")
		}
		return nil, errors.New(c.streams.whySilent())
	}
	if c.holds(func() bool { return !c.isConfirmed() && (!c.isTrusted || c.hasClosedWrites()) }) {
		if err := c.askServers(ctx); err != nil {
			return nil, err
		}
	}
	c.mu.Lock()
	current := c.route
	c.mu.Unlock()
	connection, err := c.logInTo(ctx, current)
	switch {
	case err == nil && c.conns.add(connection):
		return connection, nil
	case err == nil || current.ctx.Err() != nil:
		return nil, notYet{fmt.Errorf("%s is being replaced", current.endpoint)}
	case mayPass(err) && !c.holds(c.isConfirmed):
		if undecided := c.askServers(ctx); undecided != nil {
			return nil, undecided
		}
	}
	return nil, fmt.Errorf("%s: %w", current.endpoint, err)
}

// logInTo returns a connection to the server of a route, if that is writable. The end of the route ends the login.
func (c *Connector) logInTo(ctx context.Context, current *route) (*conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(current.ctx, cancel)()
	go func() { // Without nodes, only the other servers can show that a primary which hangs has been replaced.
		for {
			select {
			case <-ctx.Done():
				return
			case <-time.After(responseTime):
				_ = c.askServers(ctx)
			}
		}
	}()
	connection, err := logIn(ctx, c.database, current.endpoint)
	if err != nil {
		return nil, err
	}
	connection.route = current
	if err = c.checkLogin(ctx, connection); err == nil {
		if _, err = connection.ExecContext(ctx, closesItself, nil); err == nil || !isTransient(err) && ctx.Err() == nil {
			return connection, nil // Galera refuses named locks.
		}
	}
	_ = connection.Close()
	return nil, err
}

func (c *Connector) checkLogin(ctx context.Context, connection *conn) error {
	if !c.holds(c.isConfirmed) {
		server := readServer(ctx, connection.endpoint, connection)
		if server.err == nil && !c.holds(func() bool { return c.last.isStillPrimary(server) }) {
			return notYet{fmt.Errorf("it is read-only or has restarted, and %s", c.streams.whySilent())}
		}
		return server.err
	}
	writable, err := isWritable(ctx, connection)
	if err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch current := connection.route; {
	case writable:
		current.staysReadOnly = false
	case !c.drainEnd.IsZero():
		return notYet{ErrSwitchover}
	case !c.hasClosedWrites() && !current.staysReadOnly && c.readers == nil:
		return notYet{readOnly{current}}
	}
	return nil
}

// askServers sets the route by the readings of all servers, unless a node responds first.
func (c *Connector) askServers(ctx context.Context) error {
	c.mu.Lock()
	isConfirmed, before := c.isConfirmed(), c.route
	var probes []*probe
	if !isConfirmed {
		probes = c.probeAll()
	}
	c.mu.Unlock()
	if !isConfirmed && len(probes) == 0 {
		return notYet{fmt.Errorf("%s; there is no cached answer, and no fallback", c.streams.whySilent())}
	}
	if !c.await(ctx, func() bool { return c.isConfirmed() || !slices.ContainsFunc(probes, (*probe).isPending) }) {
		return notYet{fmt.Errorf("the servers are slow to respond, and %s", c.streams.whySilent())}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isConfirmed() || c.route != before {
		return nil
	}
	var readings []reading
	var silent string
	for _, probe := range probes {
		if readings = append(readings, probe.reading); probe.reading.err != nil {
			silent += fmt.Sprintf("; %s: %v", probe.reading.endpoint, probe.reading.err)
		}
	}
	chosen, err := choosePrimary(c.last, readings)
	if err != nil {
		return notYet{fmt.Errorf("%w%s; %s", err, silent, c.streams.whySilent())}
	}
	c.last, c.isTrusted = chosen, true
	if c.route == nil || c.route.endpoint != chosen.endpoint {
		go c.config.Logger.Warn("primacy: using the only writable server", "server", chosen.endpoint, "cause", c.streams.whySilent())
		c.replaceRoute(chosen.endpoint)
	}
	return nil
}

// probeAll returns a running or a recent probe of each server, beginning with the last primary. The caller holds the lock.
func (c *Connector) probeAll() (probes []*probe) {
	servers := c.config.Fallback
	if c.last != nil {
		servers = slices.Concat([]string{c.last.endpoint}, c.last.members, servers)
	}
	for _, server := range servers {
		if recent := c.probes[server]; recent == nil || !recent.ended.IsZero() && time.Since(recent.ended) >= probeValid {
			c.probes[server] = &probe{began: time.Now(), reading: reading{endpoint: server, err: errors.New("no response")}}
			go c.runProbe(server, c.probes[server])
		}
		if !slices.Contains(probes, c.probes[server]) {
			probes = append(probes, c.probes[server])
		}
	}
	return probes
}

func (c *Connector) runProbe(server string, running *probe) {
	ctx, cancel := context.WithTimeout(c.ctx, probeTimeout)
	defer cancel()
	connection, err := logIn(ctx, c.database, server)
	result := reading{endpoint: server, err: err}
	if err == nil {
		result = readServer(ctx, server, connection)
		_ = connection.Close()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	running.reading, running.ended = result, time.Now()
	c.announce()
}

func (c *Connector) acceptsWork(connection *conn) bool {
	return connection.route == c.route && !c.isDraining()
}

// check also asks the server while no node responds, because nothing else then shows a switchover.
func (c *Connector) check(ctx context.Context, connection *conn) error {
	if c.readers != nil && !c.holds(c.readers.needsPrimary) {
		return driver.ErrBadConn
	}
	if c.holds(func() bool { return c.isConfirmed() || c.hasClosedWrites() }) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, responseTime)
	defer cancel()
	if writable, err := isWritable(ctx, connection); !writable {
		return cmp.Or(err, driver.ErrBadConn)
	}
	return nil
}
