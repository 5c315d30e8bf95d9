package primacy

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	// A frozen node cannot end its stream, so each stream is renewed after this time.
	streamDeadline = 5 * time.Second
	// Nodes send a message every second. An older one no longer counts as confirmed.
	silence    = 3 * time.Second
	retryPause = 500 * time.Millisecond
)

// streams calls one streaming method on every node, again and again. A node that is frozen, cut off or dead therefore
// delays nothing.
type streams struct {
	config Config
	method string
	// subject is what the method reports, for the log.
	subject     string
	request     proto.Message
	newResponse func() proto.Message
	// receive returns why it rejects a response, or nil.
	receive func(node string, response proto.Message) error

	mu sync.Mutex
	// problems has the last error of each node that fails.
	problems         map[string]error
	firstResponseDue time.Time
}

// start opens the streams, which end with the context.
func (s *streams) start(ctx context.Context) {
	s.problems, s.firstResponseDue = map[string]error{}, time.Now().Add(silence)
	for _, node := range s.config.Nodes {
		go s.follow(ctx, node)
	}
}

// isStarting reports whether no response has been accepted yet, but one may still arrive in time.
func (s *streams) isStarting() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Now().Before(s.firstResponseDue) && len(s.problems) < len(s.config.Nodes)
}

// whySilent has the last error of each node.
func (s *streams) whySilent() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var problems []string
	for _, node := range s.config.Nodes {
		if err := s.problems[node]; err != nil {
			problems = append(problems, fmt.Sprintf("%s: %v", node, err))
		} else {
			problems = append(problems, node+": silent")
		}
	}
	return fmt.Sprintf("no node reports the %s: %s", s.subject, strings.Join(problems, "; "))
}

func (s *streams) follow(ctx context.Context, node string) {
	for {
		err := s.watch(ctx, node)
		if ctx.Err() != nil {
			return
		}
		s.report(node, err)
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
		}
	}
}

// watch renews streams on one connection until one fails, or stays silent.
func (s *streams) watch(ctx context.Context, node string) error {
	transport := insecure.NewCredentials()
	if s.config.TLS != nil {
		transport = credentials.NewTLS(s.config.TLS)
	}
	// HTTPS_PROXY is meant for the internet. Nodes are reached directly, like the databases.
	// For a service config, gRPC would first wait for a TXT record from DNS, even if /etc/hosts has the node.
	channel, err := grpc.NewClient(node,
		grpc.WithTransportCredentials(transport), grpc.WithNoProxy(), grpc.WithDisableServiceConfig())
	if err != nil {
		return err
	}
	defer channel.Close()
	if s.config.Token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+s.config.Token)
	}
	for {
		if responded, err := s.read(ctx, node, channel); !responded || status.Code(err) != codes.DeadlineExceeded {
			return err
		}
	}
}

func (s *streams) read(ctx context.Context, node string, channel *grpc.ClientConn) (responded bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, streamDeadline)
	defer cancel()
	stream, err := channel.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, s.method)
	if err != nil {
		return false, err
	}
	// RecvMsg reports the errors of both calls.
	_ = stream.SendMsg(s.request)
	_ = stream.CloseSend()
	for {
		response := s.newResponse()
		if err := stream.RecvMsg(response); err != nil {
			return responded, err
		}
		responded = true
		s.report(node, s.receive(node, response))
	}
}

// report records the problem of a node, or nil. Attempts fail in many ways, so only the first of an outage is logged.
func (s *streams) report(node string, err error) {
	s.mu.Lock()
	_, wasFailing := s.problems[node]
	if err == nil {
		delete(s.problems, node)
		s.firstResponseDue = time.Time{}
	} else {
		s.problems[node] = err
	}
	s.mu.Unlock()
	switch {
	case err == nil && wasFailing:
		s.config.Logger.Info("primacy: a node reports the "+s.subject+" again", "node", node)
	case err != nil && !wasFailing:
		s.config.Logger.Warn("primacy: a node does not report the "+s.subject, "node", node, "error", err)
	}
}
