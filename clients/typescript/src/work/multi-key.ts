// Acquires the keys of `runMany` in order, batching the requests into chains. Falls back to one key at a time once a chain has had to
// discard a request that the server may have executed.

import { isJob } from "../api.js";
import { Chain } from "../chain.js";
import type { Lock } from "../lock.js";
import { lockCallBytes } from "../outbox.js";
import {
  enclosingKeys,
  findHold,
  toEnclosing,
  withInnerKey,
} from "../scopes.js";
import { offerToQueueAgain, type Request } from "../ticket.js";
import type { Plan, Wait } from "./plan.js";

/** Bound: the requests in one chain. */
const CHAIN_LENGTH_MAX = 100;

export class MultiKeyAcquirer {
  private chain: Chain | undefined;
  private mayChain: boolean;

  constructor(
    private readonly plan: Plan<unknown>,
    private readonly wait: Wait,
  ) {
    this.mayChain = plan.requests.every(isChainable);
  }

  /** Acquires the lock for `plan.requests[index]`. The attempt must already hold all earlier locks. */
  async acquire(index: number): Promise<Lock> {
    const { plan, wait } = this;
    wait.throwIfAborted();
    if (this.mayChain && !this.chain?.hasKept) {
      this.chain = this.sendChain(index);
      if (this.chain) {
        wait.requested = this.chain;
        await this.chain.settle();
        this.mayChain = this.chain.needsNoCleanup;
      }
    }

    const chained = this.chain?.takeKept();
    if (this.chain && !chained) {
      // Order: the new request may have to wait, so no request for a later key may remain on a server.
      wait.requested = this.chain;
      await this.chain.confirmCancellations();
      this.chain = undefined;
    }
    return plan.client.acquire(
      plan.requests[index]!,
      plan.callbacks,
      wait,
      chained,
    );
  }

  /** See `Chain.leave`. */
  leaveChain(): Promise<unknown> | undefined {
    return this.chain?.leave();
  }

  /** Sends a chain with as many requests from `index` on as can share a message. Sends nothing if that is fewer than two. */
  private sendChain(index: number): Chain | undefined {
    const { client, requests } = this.plan;
    const partition = client.partitions.find(requests[index]!.key);
    const connection = partition.connection();
    if (!connection.session.isWelcomed) {
      return undefined;
    }

    const chosen: Request[] = [];
    let bytes = 0;
    let earlierKeys = enclosingKeys(client, this.wait.scope);
    for (const request of requests.slice(index, index + CHAIN_LENGTH_MAX)) {
      const { key } = request;
      if (client.partitions.find(key) !== partition || findHold(client, key)) {
        break;
      }
      offerToQueueAgain(request);
      if (request.waitEnd > -Infinity) {
        request.message.enclosing = toEnclosing(earlierKeys);
        earlierKeys = withInnerKey(earlierKeys, key);
      }
      bytes += lockCallBytes(request);
      if (!connection.session.fitsChain(chosen.length + 1, bytes)) {
        break;
      }
      chosen.push(request);
    }
    return chosen.length >= 2 ? new Chain(connection, chosen) : undefined;
  }
}

/** Returns true if the request can be chained: releasing its lock unused would be harmless. */
function isChainable({ message }: Request): boolean {
  return (
    !isJob(message) && !message.newest && !message.minHold && !message.lockDelay
  );
}
