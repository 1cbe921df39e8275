// Reads the details of an error. The description of the API does not contain the messages of google.rpc, so this decodes their fields.

import type { ServiceError } from "@grpc/grpc-js";

/** The values that the server has sent with an error. */
export interface ErrorDetails {
  metadata?: Record<string, string>;
  retryAfterMs?: number;
}

export function readDetails(error: ServiceError): ErrorDetails {
  const details: ErrorDetails = {};
  // The numbers are those of `Status.details`, `Any.type_url` and `Any.value`.
  for (const detail of fields(error.metadata?.get("grpc-status-details-bin")[0], 3)) {
    const [type, [value]] = [text(detail, 1), fields(detail, 2)];
    if (type.endsWith("/google.rpc.ErrorInfo")) {
      details.metadata = Object.fromEntries(fields(value, 3).map((entry) => [text(entry, 1), text(entry, 2)]));
    } else if (type.endsWith("/google.rpc.RetryInfo")) {
      const [delay] = fields(value, 1);
      details.retryAfterMs = Number(fields(delay, 1)[0] ?? 0) * 1000 + Number(fields(delay, 2)[0] ?? 0) / 1e6;
    }
  }
  return details;
}

function text(message: unknown, wanted: number): string {
  return fields(message, wanted).join("");
}

/** Returns the values of a field. These messages only contain variable-length integers, and bytes with their length. */
function fields(message: unknown, wanted: number): (number | Buffer)[] {
  const bytes = Buffer.isBuffer(message) ? message : Buffer.alloc(0);
  const values = [];
  let position = 0;
  const readInteger = (): number => {
    let value = 0;
    for (let factor = 1, byte = 128; byte >= 128; factor *= 128) {
      byte = bytes[position++] ?? 0;
      value += (byte % 128) * factor;
    }
    return value;
  };
  while (position < bytes.length) {
    const [tag, integer] = [readInteger(), readInteger()];
    const length = tag % 8 === 2 ? integer : undefined;
    if (tag >> 3 === wanted) {
      values.push(length === undefined ? integer : bytes.subarray(position, position + length));
    }
    position += length ?? 0;
  }
  return values;
}
