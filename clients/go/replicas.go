package primacy

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/go-sql-driver/mysql"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"primacy/client/internal/recoveryv1"
)

const (
	watchReplicas = "/primacy.recovery.v1.ReplicaService/WatchReplicas"
	// After a failed login, a replica is tried again only after this time, unless no other server may be used.
	avoidReplica = 10 * time.Second
)

// ErrNoReplica is wrapped, together with the cause, if a connection for reads has found no server within Config.Wait.
var ErrNoReplica = errors.New("primacy: no server for reads")

// ReplicaConnector opens connections for reads: to a random replica that the nodes report as fit, or else to the primary.
// Pass it to sql.OpenDB; closing the DB closes it. Each checkout checks that its server is still fit. A connection to a
// replica that is in use is not interrupted.
type ReplicaConnector struct {
	primary *Connector
	maxLag  time.Duration
	streams *streams
	conns   conns

	// The following fields are guarded by the lock of the primary.

	// reports has the last report of each node.
	reports       map[string]report
	lastFit       []string
	mayUsePrimary bool
	avoidedUntil  map[string]time.Time
}

type report struct {
	*recoveryv1.ReadRoute
	time time.Time
}

// NewReplicaConnector starts to follow the replicas that lag at most maxLag. It needs port 14053 of the nodes.
func NewReplicaConnector(config Config, database *mysql.Config, maxLag time.Duration) (*ReplicaConnector, error) {
	if maxLag <= 0 {
		return nil, errors.New("primacy: maxLag must be positive")
	}
	r := &ReplicaConnector{
		maxLag:        maxLag,
		reports:       map[string]report{},
		mayUsePrimary: true,
		avoidedUntil:  map[string]time.Time{},
	}
	primary, err := newConnector(config, database, r)
	if err != nil {
		return nil, err
	}
	r.primary, r.conns = primary, conns{owner: r, mu: &primary.mu, open: map[*conn]struct{}{}}
	r.streams = &streams{
		config:      primary.config,
		method:      watchReplicas,
		subject:     "replicas of " + config.Cluster,
		request:     &recoveryv1.WatchReplicasRequest{Cluster: config.Cluster, MaxLag: durationpb.New(maxLag)},
		newResponse: func() proto.Message { return new(recoveryv1.WatchReplicasResponse) },
		receive: func(node string, response proto.Message) error {
			r.receive(node, response.(*recoveryv1.WatchReplicasResponse).GetRoute())
			return nil
		},
	}
	r.streams.start(primary.ctx)
	return r, nil
}

// Connect implements driver.Connector.
func (r *ReplicaConnector) Connect(caller context.Context) (driver.Conn, error) {
	config := r.primary.config
	ctx, cancel := context.WithTimeout(caller, config.Wait)
	defer cancel()
	defer context.AfterFunc(r.primary.ctx, cancel)()
	r.primary.await(ctx, func() bool { return !r.streams.isStarting() })
	cause := fmt.Errorf("no replica is within %v of its primary, and the policy does not let reads go to the primary", r.maxLag)
	for pause, patience := firstPause, responseTime; ctx.Err() == nil; {
		r.primary.mu.Lock()
		replicas, mayUsePrimary := r.usable(), r.mayUsePrimary
		if len(replicas) == 0 && !mayUsePrimary {
			replicas = r.fit()
		}
		r.primary.mu.Unlock()
		if len(replicas) > 0 || mayUsePrimary {
			connection, err := r.tryToOpen(ctx, replicas, patience)
			if err == nil {
				return connection, nil
			}
			cause = err
			if len(replicas) > 0 && r.primary.holds(func() bool { return r.mayUsePrimary || len(r.usable()) > 0 }) {
				continue
			}
			if ctx.Err() == nil && !mayPass(err) && !errors.Is(err, ErrNoPrimary) {
				return nil, err
			}
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
		pause, patience = min(2*pause, maxPause), patience+responseTime
	}
	return nil, r.primary.timeoutError(caller, ErrNoReplica, config.Wait, cause)
}

// Driver implements driver.Connector.
func (r *ReplicaConnector) Driver() driver.Driver {
	return r.primary.Driver()
}

// Close ends the streams to the nodes.
func (r *ReplicaConnector) Close() error {
	return r.primary.Close()
}

// tryToOpen connects to one of the replicas, or to the primary if there is none.
func (r *ReplicaConnector) tryToOpen(ctx context.Context, replicas []string, patience time.Duration) (*conn, error) {
	if len(replicas) == 0 {
		connection, err := r.primary.openWithin(ctx, patience)
		if err != nil {
			r.primary.mu.Lock()
			clear(r.avoidedUntil)
			r.primary.mu.Unlock()
		}
		return connection, err
	}
	endpoint := replicas[rand.N(len(replicas))]
	login, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	connection, err := logIn(login, r.primary.database, endpoint)
	r.primary.mu.Lock()
	if err == nil {
		delete(r.avoidedUntil, endpoint)
	} else if ctx.Err() == nil {
		r.avoidedUntil[endpoint] = time.Now().Add(avoidReplica)
	}
	r.primary.mu.Unlock()
	if err != nil {
		r.primary.config.Logger.Warn("primacy: cannot connect to a replica", "server", endpoint, "error", err)
		return nil, fmt.Errorf("%s: %w", endpoint, err)
	}
	if !r.conns.add(connection) {
		return nil, notYet{fmt.Errorf("%s is no longer fit for reads", endpoint)}
	}
	return connection, nil
}

func (r *ReplicaConnector) check(context.Context, *conn) error {
	return nil
}

func (r *ReplicaConnector) receive(node string, route *recoveryv1.ReadRoute) {
	r.primary.mu.Lock()
	defer r.primary.mu.Unlock()
	r.reports[node] = report{route, time.Now()}
	r.mayUsePrimary = !slices.ContainsFunc(r.recentReports(), func(recent report) bool { return !recent.GetReadFromPrimary() })
	r.lastFit = r.fit()
	r.conns.closeIf(func(connection *conn) bool { return connection.isIdle && !r.acceptsWork(connection) })
	r.primary.announce()
}

// The callers of the following methods hold the lock of the primary.

func (r *ReplicaConnector) acceptsWork(connection *conn) bool {
	return slices.Contains(r.fit(), connection.endpoint)
}

// needsPrimary reports whether reads must go to the primary now.
func (r *ReplicaConnector) needsPrimary() bool {
	return r.mayUsePrimary && len(r.usable()) == 0
}

func (r *ReplicaConnector) usable() []string {
	return slices.DeleteFunc(r.fit(), func(replica string) bool { return time.Now().Before(r.avoidedUntil[replica]) })
}

// fit returns the fit replicas. Without nodes, their lag is unknown, so the primary is preferred if it is allowed.
func (r *ReplicaConnector) fit() (replicas []string) {
	reports := r.recentReports()
	if len(reports) == 0 && !r.mayUsePrimary {
		return slices.Clone(r.lastFit)
	}
	for _, recent := range reports {
		for _, replica := range recent.GetReplicas() {
			replicas = append(replicas, replica.GetEndpoint())
		}
	}
	slices.Sort(replicas)
	return slices.Compact(replicas)
}

// recentReports returns those with the highest epoch. All count, because a node that is cut off may miss a fit replica.
func (r *ReplicaConnector) recentReports() []report {
	isOld := func(last report) bool { return time.Since(last.time) >= silence }
	reports := slices.DeleteFunc(slices.Collect(maps.Values(r.reports)), isOld)
	var epoch uint64
	for _, recent := range reports {
		epoch = max(epoch, recent.GetEpoch())
	}
	return slices.DeleteFunc(reports, func(recent report) bool { return recent.GetEpoch() < epoch })
}
