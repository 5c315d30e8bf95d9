// Prints the primary of a cluster whenever it changes: node build/follow.js CLUSTER NODE:14053...
import { setTimeout as sleep } from "node:timers/promises";

import { Code, ConnectError, createClient } from "@connectrpc/connect";
import { createGrpcTransport, Http2SessionManager } from "@connectrpc/connect-node";

import { type Primary, PrimaryService } from "./gen/primacy/consensus/v1/primary_pb.js";

// A frozen node cannot end its stream, so every stream has a deadline.
const STREAM_DEADLINE_MS = 3000;

const [cluster, ...nodes] = process.argv.slice(2);
if (nodes.length === 0) {
  console.error("usage: follow CLUSTER NODE:14053...");
  process.exit(2);
}

let current: Primary | undefined;
// A new stream never starts with an older primary than an earlier stream returned, on any node.
for (let turn = 0; ; turn++) {
  const baseUrl = `http://${nodes[turn % nodes.length]}`;
  const sessionManager = new Http2SessionManager(baseUrl);
  const client = createClient(PrimaryService, createGrpcTransport({ baseUrl, sessionManager }));
  try {
    for await (const { primary } of client.watchPrimary({ cluster }, { timeoutMs: STREAM_DEADLINE_MS })) {
      if (primary && primary.logIndex !== current?.logIndex) {
        current = primary;
        console.log(`epoch ${primary.epoch}: ${primary.endpoint}`);
      }
    }
  } catch (reason) {
    const error = ConnectError.from(reason);
    if (error.code !== Code.DeadlineExceeded) {
      console.error(`${baseUrl}: ${error.message}`);
      await sleep(100);
    }
  } finally {
    sessionManager.abort();
  }
}
