package primacy

import (
	"context"
	"database/sql/driver"
	"errors"
	"io"
	"net"

	"github.com/go-sql-driver/mysql"
)

// A drain waits for a session with this lock, instead of closing it between two statements.
const closesItself = "DO GET_LOCK(CONCAT('primacy.client.', CONNECTION_ID()), 0)"

const ifWritable = "SELECT 1 FROM DUAL WHERE CONCAT(@@read_only) IN ('0', 'OFF')"

// ErrSwitchover is returned instead of a connection if a switchover is late, and has made the old primary read-only.
var ErrSwitchover = errors.New("primacy: the primary is read-only for a switchover")

// Connector opens connections to the current primary. Pass it to sql.OpenDB; closing the DB closes it.
//
// During a switchover, connections that are in use finish their work, and further ones wait for the new primary. When
// the primary has changed, all connections to the former one are closed, which also ends statements that wait there.
// While an operator has closed the writes of the cluster, it still connects to the primary, which then only allows reads.
type Connector struct {
	follower
	database *mysql.Config
	stop     context.CancelFunc
	// open is guarded by the lock of the follower.
	open map[*conn]struct{}
}

// NewConnector starts to follow a cluster, without waiting for a response. The address in database is not used.
func NewConnector(config Config, database *mysql.Config) (*Connector, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	c := &Connector{database: database.Clone(), stop: stop, open: map[*conn]struct{}{}}
	c.config, c.onChange = config, c.closeUnwanted
	c.problems, c.changed = map[string]error{}, make(chan struct{})
	// ParseDSN takes the name that TLS verifies from the address.
	if host, _, _ := net.SplitHostPort(database.Addr); c.database.TLS != nil && c.database.TLS.ServerName == host {
		c.database.TLS.ServerName = ""
	}
	for _, node := range config.Nodes {
		go c.follow(ctx, node)
	}
	return c, nil
}

// Connect implements driver.Connector.
func (c *Connector) Connect(ctx context.Context) (driver.Conn, error) {
	for {
		endpoint, current, err := c.await(ctx)
		if err != nil {
			return nil, err
		}
		connection, err := c.connect(ctx, endpoint, current)
		c.mu.Lock()
		isWanted := current == c.epoch && !c.isDraining()
		if isWanted && err == nil {
			c.open[connection] = struct{}{}
		}
		c.mu.Unlock()
		switch {
		case isWanted && err != nil:
			return nil, err
		case isWanted:
			return connection, nil
		case err == nil:
			_ = connection.Close()
		}
	}
}

func (c *Connector) connect(ctx context.Context, endpoint string, current epoch) (*conn, error) {
	connection, database := &conn{connector: c, epoch: current}, c.database.Clone()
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
	var refusal *mysql.MySQLError // Galera refuses named locks.
	if _, err := connection.ExecContext(ctx, closesItself, nil); err != nil && !errors.As(err, &refusal) {
		_ = opened.Close()
		return nil, err
	}
	if err := c.checkLateDrain(ctx, connection); err != nil {
		_ = opened.Close()
		return nil, err
	}
	return connection, nil
}

// checkLateDrain refuses a read-only server until a node reports the end of its drain.
func (c *Connector) checkLateDrain(ctx context.Context, connection *conn) error {
	c.mu.Lock()
	hasEnded := c.drainEnd.IsZero()
	c.mu.Unlock()
	if hasEnded {
		return nil
	}
	rows, err := connection.QueryContext(ctx, ifWritable, nil)
	if err != nil {
		return err
	}
	defer rows.Close()
	if err = rows.Next(make([]driver.Value, 1)); errors.Is(err, io.EOF) {
		return ErrSwitchover
	}
	return err
}

// Driver implements driver.Connector.
func (c *Connector) Driver() driver.Driver {
	return mysql.MySQLDriver{}
}

// Close ends the streams to the nodes.
func (c *Connector) Close() error {
	c.stop()
	return nil
}

// closeUnwanted closes sockets only: the driver's connections are not safe for concurrent use.
func (c *Connector) closeUnwanted() {
	for connection := range c.open {
		if connection.epoch != c.epoch || connection.isIdle {
			_ = connection.socket.Close()
			delete(c.open, connection)
		}
	}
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

type conn struct {
	mysqlConn
	connector *Connector
	epoch     epoch
	socket    net.Conn
	isIdle    bool
}

// IsValid is called when the connection returns to the pool.
func (c *conn) IsValid() bool {
	return c.setIdle(true) && c.mysqlConn.IsValid()
}

// ResetSession is called when it leaves the pool. After ErrBadConn, database/sql takes another one.
func (c *conn) ResetSession(ctx context.Context) error {
	if !c.setIdle(false) {
		return driver.ErrBadConn
	}
	return c.mysqlConn.ResetSession(ctx)
}

// setIdle reports whether the connection may still be used.
func (c *conn) setIdle(isIdle bool) bool {
	c.connector.mu.Lock()
	defer c.connector.mu.Unlock()
	c.isIdle = isIdle
	_, isOpen := c.connector.open[c]
	return isOpen && !c.connector.isDraining()
}

func (c *conn) Close() error {
	c.connector.mu.Lock()
	delete(c.connector.open, c)
	c.connector.mu.Unlock()
	return c.mysqlConn.Close()
}
