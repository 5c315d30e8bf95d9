package primacy

import (
	"context"
	"database/sql/driver"
	"errors"
	"io"
	"net"
	"slices"
	"sync"

	"github.com/go-sql-driver/mysql"
)

// transientErrors are the errors of a server that a failover can cause.
var transientErrors = []uint16{
	1047, // Galera is not ready.
	1053, // The server shuts down.
	1317, // The statement was killed.
	1927, // The connection was killed.
	3032, // offline_mode, which a fence sets.
	3169, // The session was killed.
}

// isTransient reports whether a failover can cause an error. A wrong password, for example, must be reported at once.
func isTransient(err error) bool {
	var refusal *mysql.MySQLError
	if errors.As(err, &refusal) {
		return slices.Contains(transientErrors, refusal.Number)
	}
	var network net.Error
	lost := []error{mysql.ErrInvalidConn, driver.ErrBadConn, io.EOF, io.ErrUnexpectedEOF}
	return errors.As(err, &network) || slices.ContainsFunc(lost, func(cause error) bool { return errors.Is(err, cause) })
}

type mysqlConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.QueryerContext
	driver.NamedValueChecker
	driver.Pinger
	driver.SessionResetter
	driver.Validator
}

// owner decides which of its connections may be used.
type owner interface {
	// acceptsWork reports whether a connection may begin a transaction. The caller holds the lock of its set.
	acceptsWork(connection *conn) bool
	// check returns an error if the server of an idle connection must no longer be used.
	check(ctx context.Context, connection *conn) error
}

// conns are the open connections of a connector.
type conns struct {
	owner owner
	// mu is the lock of the owner.
	mu   *sync.Mutex
	open map[*conn]struct{}
}

// closeIf closes sockets only: the driver's connections are not safe for concurrent use. The caller holds the lock.
func (set *conns) closeIf(isUnwanted func(*conn) bool) {
	for connection := range set.open {
		if isUnwanted(connection) {
			_ = connection.socket.Close()
			delete(set.open, connection)
		}
	}
}

// add reports whether a new connection is still wanted, and closes it if not.
func (set *conns) add(connection *conn) bool {
	set.mu.Lock()
	connection.set = set
	isWanted := set.owner.acceptsWork(connection)
	if isWanted {
		set.open[connection] = struct{}{}
	}
	set.mu.Unlock()
	if !isWanted {
		_ = connection.mysqlConn.Close()
	}
	return isWanted
}

type conn struct {
	mysqlConn
	endpoint string
	// route is nil for a connection to a replica.
	route  *route
	socket net.Conn
	set    *conns
	// isIdle is guarded by the lock of the set.
	isIdle bool
}

// logIn opens a connection that belongs to no set yet.
func logIn(ctx context.Context, template *mysql.Config, endpoint string) (*conn, error) {
	connection, database := &conn{endpoint: endpoint}, template.Clone()
	// ParseDSN takes the name that TLS verifies from the address.
	if host, _, _ := net.SplitHostPort(database.Addr); database.TLS != nil && database.TLS.ServerName == host {
		database.TLS.ServerName = ""
	}
	dial := database.DialFunc
	if dial == nil {
		dial = new(net.Dialer).DialContext
	}
	database.Net, database.Addr = "tcp", endpoint
	database.DialFunc = func(ctx context.Context, network, address string) (socket net.Conn, err error) {
		connection.socket, err = dial(ctx, network, address)
		return connection.socket, err
	}
	connector, err := mysql.NewConnector(database)
	if err != nil {
		return nil, err
	}
	opened, err := connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	connection.mysqlConn = opened.(mysqlConn)
	return connection, nil
}

// BeginTx lets database/sql take another connection if this one is lost: the transaction has done nothing yet.
func (c *conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	transaction, err := c.mysqlConn.BeginTx(ctx, options)
	if err != nil && ctx.Err() == nil && isTransient(err) {
		return nil, driver.ErrBadConn
	}
	return transaction, err
}

// IsValid is called when the connection returns to the pool.
func (c *conn) IsValid() bool {
	return c.setIdle(true) && c.mysqlConn.IsValid()
}

// ResetSession is called when it leaves the pool. After ErrBadConn, database/sql takes another one.
func (c *conn) ResetSession(ctx context.Context) error {
	if !c.setIdle(false) || c.mysqlConn.ResetSession(ctx) != nil || c.set.owner.check(ctx, c) != nil {
		return driver.ErrBadConn
	}
	return nil
}

// setIdle reports whether the connection may still be used.
func (c *conn) setIdle(isIdle bool) bool {
	c.set.mu.Lock()
	defer c.set.mu.Unlock()
	c.isIdle = isIdle
	_, isOpen := c.set.open[c]
	return isOpen && c.set.owner.acceptsWork(c)
}

func (c *conn) Close() error {
	if c.set != nil {
		c.set.mu.Lock()
		delete(c.set.open, c)
		c.set.mu.Unlock()
	}
	return c.mysqlConn.Close()
}
