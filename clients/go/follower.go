package primacy

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"primacy/client/internal/consensusv1"
)

const watchPrimary = "/primacy.consensus.v1.PrimaryService/WatchPrimary"

// Primary is what the nodes have reported about the primary of a cluster.
type Primary struct {
	// Endpoint is its host:port.
	Endpoint string
	// ClusterID is the UUID of its cluster.
	ClusterID string
	// Epoch increases with every change of the primary. The epochs of two clusters do not compare.
	Epoch uint64
	// WritesClosed is true while an operator has closed the writes of the cluster.
	WritesClosed bool
	// Age is the time since a node last reported it, normally less than two seconds.
	Age time.Duration
}

// route is one period in which a server is the primary. Connections of an earlier route must not be used.
type route struct {
	endpoint string
	// ctx ends with the route.
	ctx    context.Context
	cancel context.CancelFunc

	// The following fields are guarded by the lock of the follower.

	// clusterID and epoch are zero until a node has reported this route.
	clusterID string
	epoch     uint64
	// staysReadOnly is set if the nodes have confirmed the server for a whole wait, in which it was read-only.
	staysReadOnly bool
}

// follower keeps the newest response of any node, and the route that follows from it.
type follower struct {
	config  Config
	streams *streams
	cache   *answerCache
	// ctx ends when the connector is closed.
	ctx context.Context
	// onChange is called under the lock for a new route, and when a drain begins.
	onChange func()

	mu     sync.Mutex
	answer *answer
	last   *lastPrimary
	route  *route
	// isTrusted is set once a node or the servers have shown the route, so that it is more than a cached answer.
	isTrusted  bool
	drainIndex uint64
	drainEnd   time.Time
	// nextWarning is when an expiring credential is logged again.
	nextWarning time.Time
	// changed is closed and replaced with each new state.
	changed chan struct{}
}

func (f *follower) start(ctx context.Context, config Config, onChange func()) {
	f.ctx, f.config, f.onChange = ctx, config, onChange
	f.changed = make(chan struct{})
	if f.cache = startCache(ctx, config); f.cache != nil {
		if cached := f.cache.load(); cached != nil {
			f.take(cached)
		}
	}
	f.streams = &streams{
		config:      config,
		method:      watchPrimary,
		subject:     "primary of " + config.Cluster,
		request:     &consensusv1.WatchPrimaryRequest{Cluster: config.Cluster},
		newResponse: func() proto.Message { return new(consensusv1.WatchPrimaryResponse) },
		receive: func(_ string, response proto.Message) error {
			return f.receive(response.(*consensusv1.WatchPrimaryResponse))
		},
	}
	f.streams.start(ctx)
}

// Primary returns the newest primary that a node has reported since the start, or false if none has. It does not wait.
// While no node responds, its Age grows, and connections may lead to another server that has taken over.
func (f *follower) Primary() (Primary, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.hasResponse() {
		return Primary{}, false
	}
	primary := f.answer.response.GetPrimary()
	return Primary{
		Endpoint:     primary.GetEndpoint(),
		ClusterID:    primary.GetClusterId(),
		Epoch:        primary.GetEpoch(),
		WritesClosed: primary.GetWritesClosed(),
		Age:          time.Since(f.answer.time),
	}, true
}

// await returns true as soon as a condition holds, or false when the context ends. It checks under the lock.
func (f *follower) await(ctx context.Context, condition func() bool) bool {
	for {
		f.mu.Lock()
		holds, changed := condition(), f.changed
		f.mu.Unlock()
		if holds {
			return true
		}
		select {
		case <-changed:
		case <-time.After(firstPause): // Some conditions change only with time, such as the end of a drain.
		case <-ctx.Done():
			return false
		}
	}
}

// holds returns a condition that needs the lock.
func (f *follower) holds(condition func() bool) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return condition()
}

func (f *follower) receive(response *consensusv1.WatchPrimaryResponse) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	primary := response.GetPrimary()
	if credential := response.GetExpiringCredential(); credential != nil && time.Now().After(f.nextWarning) {
		f.nextWarning = time.Now().Add(time.Hour)
		go f.config.Logger.Warn("primacy: the credential "+credential.GetName()+" expires; replace it, or miss later failovers",
			"time", credential.GetExpireTime().AsTime())
	}
	if err := f.checkEpoch(primary); err != nil {
		return err
	}
	if f.hasResponse() && response.GetRevision() <= f.answer.response.GetRevision() {
		switch known := f.answer.response.GetPrimary(); {
		case primary.GetClusterId() != known.GetClusterId():
			return nil // The alias has moved to the known cluster since.
		case primary.GetEpoch() == known.GetEpoch():
			response = f.answer.response
		}
	}
	f.take(&answer{response: response, time: time.Now()})
	if f.cache != nil {
		f.cache.save(*f.answer)
	}
	if drain := response.GetPrimary().GetDrain(); drain == nil {
		f.drainEnd = time.Time{}
	} else if drain.GetLogIndex() != f.drainIndex { // Repeated reports never extend a drain.
		f.drainIndex, f.drainEnd = drain.GetLogIndex(), time.Now().Add(drain.GetRemaining().AsDuration())
		f.onChange()
	}
	f.announce()
	return nil
}

// The callers of the following methods hold the lock.

// checkEpoch rejects a primary that is older than the last answer.
func (f *follower) checkEpoch(primary *consensusv1.Primary) error {
	if primary == nil {
		return errors.New("the response has no primary")
	}
	if f.answer == nil {
		return nil
	}
	known := f.answer.response.GetPrimary()
	if primary.GetClusterId() != known.GetClusterId() || primary.GetEpoch() >= known.GetEpoch() {
		return nil
	}
	err := fmt.Errorf("epoch %d is older than %d", primary.GetEpoch(), known.GetEpoch())
	if !f.answer.isCached {
		return err
	}
	// The epochs of a group that was installed again start at 1, but it has published its primary later.
	isLater := primary.GetPublishTime().GetSeconds() > known.GetPublishTime().GetSeconds()
	if isLater || primary.GetEndpoint() == known.GetEndpoint() {
		return nil
	}
	return fmt.Errorf("%w; if the group was reset, delete %s and restart this program", err, f.cache.file)
}

func (f *follower) take(newest *answer) {
	primary, current := newest.response.GetPrimary(), f.route
	f.answer, f.last, f.isTrusted = newest, lastPrimaryOf(newest), !newest.isCached
	isSameEpoch := current != nil && current.clusterID == primary.GetClusterId() && current.epoch == primary.GetEpoch()
	// The return of the nodes ends no transaction. Nor does the first epoch of a single server, which had epoch 0.
	if current == nil || current.endpoint != primary.GetEndpoint() || (current.epoch != 0 && !isSameEpoch) {
		f.replaceRoute(primary.GetEndpoint())
	}
	if !newest.isCached && !isSameEpoch {
		// Not under the lock, which every checkout needs.
		go f.config.Logger.Info("primacy: primary of "+f.config.Cluster, "server", f.route.endpoint, "epoch", primary.GetEpoch())
	}
	if !newest.isCached {
		f.route.clusterID, f.route.epoch = primary.GetClusterId(), primary.GetEpoch()
	}
}

func (f *follower) replaceRoute(endpoint string) {
	if f.route != nil {
		f.route.cancel()
	}
	f.route = &route{endpoint: endpoint}
	f.route.ctx, f.route.cancel = context.WithCancel(context.Background())
	f.onChange()
	f.announce()
}

func (f *follower) announce() {
	close(f.changed)
	f.changed = make(chan struct{})
}

func (f *follower) hasResponse() bool {
	return f.answer != nil && !f.answer.isCached
}

// isConfirmed reports whether a node has just reported the primary.
func (f *follower) isConfirmed() bool {
	return f.hasResponse() && time.Since(f.answer.time) < silence
}

// isStarting reports whether the first response may still arrive in time.
func (f *follower) isStarting() bool {
	return !f.hasResponse() && f.streams.isStarting()
}

// isDraining reports whether new transactions should wait.
func (f *follower) isDraining() bool {
	return time.Now().Before(f.drainEnd)
}

func (f *follower) hasClosedWrites() bool {
	return f.last != nil && f.last.writesClosed
}
