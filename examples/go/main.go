// Prints the primary of a cluster whenever it changes: follow CLUSTER NODE:14053...
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	consensusv1 "example.com/follow/gen/primacy/consensus/v1"
)

// A frozen node cannot end its stream, so every stream has a deadline.
const streamDeadline = 3 * time.Second

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: follow CLUSTER NODE:14053...")
	}
	cluster, nodes := os.Args[1], os.Args[2:]
	var current *consensusv1.Primary
	// A new stream never starts with an older primary than an earlier stream returned, on any node.
	for turn := 0; ; turn++ {
		node := nodes[turn%len(nodes)]
		err := watch(node, cluster, func(primary *consensusv1.Primary) {
			if primary.GetLogIndex() != current.GetLogIndex() {
				current = primary
				fmt.Printf("epoch %d: %s\n", primary.GetEpoch(), primary.GetEndpoint())
			}
		})
		if err != nil {
			log.Printf("%s: %s", node, status.Convert(err).Message())
			time.Sleep(100 * time.Millisecond)
		}
	}
}

// watch passes the primaries of one stream to receive. It returns nil when the deadline has passed.
func watch(node, cluster string, receive func(*consensusv1.Primary)) error {
	connection, err := grpc.NewClient(node, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		return err
	}
	defer connection.Close()
	ctx, cancel := context.WithTimeout(context.Background(), streamDeadline)
	defer cancel()
	request := &consensusv1.WatchPrimaryRequest{Cluster: cluster}
	stream, err := consensusv1.NewPrimaryServiceClient(connection).WatchPrimary(ctx, request)
	for err == nil {
		var response *consensusv1.WatchPrimaryResponse
		if response, err = stream.Recv(); err == nil {
			receive(response.GetPrimary())
		}
	}
	if status.Code(err) == codes.DeadlineExceeded {
		return nil
	}
	return err
}
