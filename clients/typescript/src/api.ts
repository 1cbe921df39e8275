// The messages of the server that this client uses, with the names of its API, and the description of its calls.

import { readFileSync } from "node:fs";

import { loadPackageDefinition, type ClientReadableStream, type ServiceClientConstructor } from "@grpc/grpc-js";
import { loadFileDescriptorSetFromBuffer } from "@grpc/proto-loader";

const definition = loadFileDescriptorSetFromBuffer(readFileSync(new URL("descriptors.bin", import.meta.url)), {
  // Ticket numbers and tokens are less than 2^53.
  longs: Number,
  enums: String,
  oneofs: true,
});

interface Packages {
  ticketlock: { v1: { LockService: ServiceClientConstructor } };
}

export const LockService = (loadPackageDefinition(definition) as unknown as Packages).ticketlock.v1.LockService;

export interface Duration {
  seconds: number;
  nanos: number;
}

export interface LockRequest {
  key: string;
  owner: string;
  request_id: Buffer;
  attach: { number: number; mode: string };
  on_disconnect: string;
  client_renews: boolean;
  mode: string;
  permits: number;
  capacity?: number;
  ttl?: Duration;
  wait_timeout?: Duration;
  min_hold?: Duration;
  max_hold?: Duration;
  lock_delay?: Duration;
  newest?: boolean;
  /** The library does not support maps in descriptions, so this is a list of their entries. */
  metadata: { key: string; value: string }[];
  events: { queue_updates: boolean; contended: boolean };
}

export interface Refused {
  reason: string;
  obstacle?: { holder?: { owner: string }; operator?: { by: string; message: string } };
}

export interface LockResponse {
  store_id?: Buffer;
  queued?: { position?: number };
  granted?: { fencing_token: number; slot?: number };
  contended?: { waiters?: number };
  revoke_requested?: { by?: string; reason?: string; time_left?: Partial<Duration> };
  lost?: { reason: string; by?: string; message?: string };
  refused?: Refused;
}

export interface RenewResponse {
  results: { status: string; ttl?: Partial<Duration> }[];
}

export interface UnlockResponse {
  result?: string;
  ended_by?: string;
}

export interface TicketMessage {
  owner: string;
  mode: string;
  metadata?: { key?: string; value?: string }[];
}

export interface GetLockResponse {
  lock: {
    holders?: (TicketMessage & { fencing_token: number; lease_left?: Partial<Duration> })[];
    waiters?: (TicketMessage & { waited?: Partial<Duration> })[];
    waiters_total?: number;
  };
}

export type LockStream = ClientReadableStream<LockResponse>;

export function toOutcome(success: boolean, note: string): object {
  return { status: success ? "OUTCOME_STATUS_SUCCESS" : "OUTCOME_STATUS_FAILURE", note };
}

export function toDuration(milliseconds: number | undefined): Duration | undefined {
  if (milliseconds === undefined) {
    return undefined;
  }
  return { seconds: Math.floor(milliseconds / 1000), nanos: Math.round((milliseconds % 1000) * 1e6) };
}

export function toMilliseconds(duration: Partial<Duration> | undefined): number {
  return (duration?.seconds ?? 0) * 1000 + (duration?.nanos ?? 0) / 1e6;
}
