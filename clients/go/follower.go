// Package primacy connects database/sql to the primary of a cluster, and follows it through failovers and switchovers.
package primacy

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"primacy/client/internal/consensusv1"
)

const (
	watchPrimary = "/primacy.consensus.v1.PrimaryService/WatchPrimary"
	// A frozen node cannot end its stream, so each stream is renewed after this time.
	streamDeadline = 5 * time.Second
	// How long a connection waits for the first response of any node.
	firstResponse = 10 * time.Second
	retryPause    = 500 * time.Millisecond
)

// ErrNoPrimary is wrapped, together with the last error of each node, if no node has reported the primary yet.
var ErrNoPrimary = errors.New("primacy: no node has reported the primary")

// Config names a cluster and the nodes that manage it.
type Config struct {
	// Cluster is its alias or id.
	Cluster string
	// Nodes are the consensus services as host:port, by default port 14054.
	Nodes []string
	// TLS has the authority of the nodes and the certificate of this client; nil means plain text.
	TLS *tls.Config
	// Token is an optional bearer token. It requires TLS, except on loopback.
	Token string
}

// epoch identifies the term of one primary; the numbers of two clusters do not compare.
type epoch struct {
	clusterID string
	number    uint64
}

// follower has a stream to each node, and keeps the newest response of any of them.
type follower struct {
	config Config
	// onChange is called under the lock for a new epoch, and when a drain begins.
	onChange func()

	mu         sync.Mutex
	epoch      epoch
	endpoint   string
	revision   uint64
	drainIndex uint64
	drainEnd   time.Time
	problems   map[string]error
	// changed is closed and replaced with each new state.
	changed chan struct{}
}

func (config Config) validate() error {
	if config.Cluster == "" || len(config.Nodes) == 0 {
		return errors.New("primacy: Cluster and Nodes are required")
	}
	for _, node := range config.Nodes {
		host, _, err := net.SplitHostPort(node)
		if err != nil {
			return fmt.Errorf("primacy: %w", err)
		}
		if config.Token != "" && config.TLS == nil && host != "localhost" && !net.ParseIP(host).IsLoopback() {
			return errors.New("primacy: a token is sent only over TLS or to loopback; set TLS")
		}
	}
	return nil
}

// isDraining reports whether new transactions should wait. The caller holds the lock.
func (f *follower) isDraining() bool {
	return time.Now().Before(f.drainEnd)
}

// await returns the primary, once it is known and not draining. The last one stays in use while no node responds.
func (f *follower) await(ctx context.Context) (string, epoch, error) {
	giveUp := time.Now().Add(firstResponse)
	for {
		f.mu.Lock()
		endpoint, current, until, changed := f.endpoint, f.epoch, f.drainEnd, f.changed
		problems := fmt.Sprint(f.problems)
		f.mu.Unlock()
		if endpoint == "" {
			until = giveUp
		}
		if !time.Now().Before(until) {
			if endpoint == "" {
				return "", current, fmt.Errorf("%w of %s: %s", ErrNoPrimary, f.config.Cluster, problems)
			}
			return endpoint, current, nil
		}
		select {
		case <-changed:
		case <-time.After(time.Until(until)):
		case <-ctx.Done():
			return "", current, ctx.Err()
		}
	}
}

// follow reads the streams of one node until the context ends.
func (f *follower) follow(ctx context.Context, node string) {
	for ctx.Err() == nil {
		err := f.watch(ctx, node)
		f.mu.Lock()
		f.problems[node] = err
		f.mu.Unlock()
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
		}
	}
}

// watch renews streams on one connection until one fails, or stays silent.
func (f *follower) watch(ctx context.Context, node string) error {
	transport := insecure.NewCredentials()
	if f.config.TLS != nil {
		transport = credentials.NewTLS(f.config.TLS)
	}
	// HTTPS_PROXY is meant for the internet. Nodes are reached directly, like the databases.
	channel, err := grpc.NewClient(node, grpc.WithTransportCredentials(transport), grpc.WithNoProxy())
	if err != nil {
		return err
	}
	defer channel.Close()
	if f.config.Token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+f.config.Token)
	}
	for {
		if responded, err := f.read(ctx, channel); !responded || status.Code(err) != codes.DeadlineExceeded {
			return err
		}
	}
}

func (f *follower) read(ctx context.Context, channel *grpc.ClientConn) (responded bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, streamDeadline)
	defer cancel()
	stream, err := channel.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, watchPrimary)
	if err != nil {
		return false, err
	}
	// RecvMsg reports the errors of both calls.
	_ = stream.SendMsg(&consensusv1.WatchPrimaryRequest{Cluster: f.config.Cluster})
	_ = stream.CloseSend()
	for {
		response := new(consensusv1.WatchPrimaryResponse)
		if err := stream.RecvMsg(response); err != nil {
			return responded, err
		}
		responded = true
		f.receive(response)
	}
}

func (f *follower) receive(response *consensusv1.WatchPrimaryResponse) {
	f.mu.Lock()
	defer f.mu.Unlock()
	primary := response.GetPrimary()
	reported := epoch{primary.GetClusterId(), primary.GetEpoch()}
	isNewer := response.GetRevision() > f.revision
	if reported.clusterID == f.epoch.clusterID && reported != f.epoch {
		isNewer = reported.number > f.epoch.number
	}
	if !isNewer {
		return
	}
	hasChanged := reported != f.epoch
	f.epoch, f.endpoint, f.revision = reported, primary.GetEndpoint(), response.GetRevision()
	if drain := primary.GetDrain(); drain == nil {
		f.drainEnd = time.Time{}
	} else if drain.GetLogIndex() != f.drainIndex { // Repeated reports never extend a drain.
		f.drainIndex, f.drainEnd = drain.GetLogIndex(), time.Now().Add(drain.GetRemaining().AsDuration())
		hasChanged = true
	}
	if hasChanged {
		f.onChange()
	}
	close(f.changed)
	f.changed = make(chan struct{})
}
