import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.util.List;
import java.util.concurrent.TimeUnit;
import primacy.consensus.v1.Primary;
import primacy.consensus.v1.PrimaryServiceGrpc;
import primacy.consensus.v1.WatchPrimaryRequest;

/** Prints the primary of a cluster whenever it changes: Follow CLUSTER NODE:14053... */
public final class Follow {
  // A frozen node cannot end its stream, so every stream has a deadline.
  private static final long STREAM_DEADLINE_S = 3;

  public static void main(String[] arguments) throws InterruptedException {
    if (arguments.length < 2) {
      System.err.println("usage: Follow CLUSTER NODE:14053...");
      System.exit(2);
    }
    var request = WatchPrimaryRequest.newBuilder().setCluster(arguments[0]).build();
    var nodes = List.of(arguments).subList(1, arguments.length);
    var current = Primary.getDefaultInstance();
    // A new stream never starts with an older primary than an earlier stream returned, on any node.
    for (int turn = 0; ; turn = (turn + 1) % nodes.size()) {
      ManagedChannel channel = Grpc.newChannelBuilder(nodes.get(turn), InsecureChannelCredentials.create()).build();
      try {
        var stream = PrimaryServiceGrpc.newBlockingStub(channel)
            .withDeadlineAfter(STREAM_DEADLINE_S, TimeUnit.SECONDS)
            .watchPrimary(request);
        while (stream.hasNext()) {
          Primary primary = stream.next().getPrimary();
          if (primary.getLogIndex() != current.getLogIndex()) {
            current = primary;
            System.out.printf("epoch %d: %s%n", primary.getEpoch(), primary.getEndpoint());
          }
        }
      } catch (StatusRuntimeException error) {
        if (error.getStatus().getCode() != Status.Code.DEADLINE_EXCEEDED) {
          System.err.printf("%s: %s%n", nodes.get(turn), error.getMessage());
          Thread.sleep(100);
        }
      } finally {
        channel.shutdownNow();
      }
    }
  }
}
