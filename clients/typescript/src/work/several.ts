// Acquires the keys of `runMany` in their order. It requests them ahead in chains, and goes on key by key after an irregular one.

import { isJob } from "../api.js";
import { Chain } from "../chain.js";
import type { Lock } from "../lock.js";
import { lockCallBytes } from "../outbox.js";
import {
  enclosingKeys,
  findHold,
  toEnclosing,
  withInnerKey,
} from "../tasks.js";
import { offerToQueueAgain, type Request } from "../ticket.js";
import type { Plan, Wait } from "./plan.js";

/** Bound: the members of one chain. */
const MEMBERS_MAX = 100;

export class SeveralKeys {
  private chain: Chain | undefined;
  private mayChain: boolean;

  constructor(
    private readonly plan: Plan<unknown>,
    private readonly wait: Wait,
  ) {
    this.mayChain = plan.requests.every(isPlain);
  }

  /** Waits for the lock of the plan's request with this index. The run must hold all earlier ones. */
  async acquire(index: number): Promise<Lock> {
    const { plan, wait } = this;
    wait.throwIfTold();
    if (this.mayChain && !this.chain?.hasKeptMembers) {
      this.chain = this.sendChain(index);
      if (this.chain) {
        wait.requested = this.chain;
        await this.chain.settle();
        this.mayChain = this.chain.isRegular;
      }
    }

    const member = this.chain?.takeMember();
    if (this.chain && !member) {
      // Order: the new request can wait, so no later key may be left on a server.
      wait.requested = this.chain;
      await this.chain.confirmCancellations();
      this.chain = undefined;
    }
    return plan.client.acquire(
      plan.requests[index]!,
      plan.callbacks,
      wait,
      member,
    );
  }

  /** See `Chain.leave`. */
  leaveChain(): Promise<unknown> | undefined {
    return this.chain?.leave();
  }

  /** Sends the requests from this index on, as far as they can share a message. Sends nothing if these are fewer than two. */
  private sendChain(index: number): Chain | undefined {
    const { client, requests } = this.plan;
    const partition = client.partitions.find(requests[index]!.key);
    const connection = partition.connection();
    if (!connection.session.supportsChains) {
      return undefined;
    }

    const chosen: Request[] = [];
    let bytes = 0;
    let earlierKeys = enclosingKeys(client, this.wait.scope);
    for (const request of requests.slice(index, index + MEMBERS_MAX)) {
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

/** Returns true if it costs nothing to give such a lock back. */
function isPlain({ message }: Request): boolean {
  return (
    !isJob(message) && !message.newest && !message.minHold && !message.lockDelay
  );
}
