// Goal: each call, field and value of an enumeration has the name, number and type that the .proto files declare.
//
// The test reads the descriptors that are compiled from those files. They lack google.rpc, whose messages the tests of errors cover.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import * as api from "../dist/api.js";
import {
  integer,
  message,
  repeated,
  text,
  type Schema,
  type ValueOf,
} from "../dist/wire.js";

// The parts of google/protobuf/descriptor.proto that the test needs.
const FIELD = message({
  name: [1, text],
  number: [3, integer],
  label: [4, integer],
  type: [5, integer],
  typeName: [6, text],
});
const MAP_ENTRY = message({ name: [1, text], fields: [2, repeated(FIELD)] });
const MESSAGE = message({
  name: [1, text],
  fields: [2, repeated(FIELD)],
  nested: [3, repeated(MAP_ENTRY)],
});
const ENUMERATION = message({
  name: [1, text],
  values: [2, repeated(message({ name: [1, text], number: [2, integer] }))],
});
const METHOD = message({
  name: [1, text],
  input: [2, text],
  output: [3, text],
});
const FILE = message({
  package: [2, text],
  messages: [4, repeated(MESSAGE)],
  enumerations: [5, repeated(ENUMERATION)],
  services: [
    6,
    repeated(message({ name: [1, text], methods: [2, repeated(METHOD)] })),
  ],
});
const FILES = message({ files: [1, repeated(FILE)] });
const LABEL_REPEATED = 3;
/** The numbers of the types that each codec can handle. Integers are int64, uint64, int32 and uint32. */
const TYPES: Record<Schema["kind"], number[]> = {
  integer: [3, 4, 5, 13],
  flag: [8],
  text: [9],
  message: [11],
  bytes: [12],
  enumeration: [14],
};

const messages = new Map<string, ValueOf<typeof MESSAGE>>();
const enumerations = new Map<string, ValueOf<typeof ENUMERATION>>();
const methods = new Map<string, ValueOf<typeof METHOD>>();
const descriptors = new URL(
  "../../../proto/generated/descriptors.bin",
  import.meta.url,
);
for (const file of FILES.decode(readFileSync(descriptors)).files ?? []) {
  for (const declared of file.messages ?? []) {
    const name = `.${file.package}.${declared.name}`;
    messages.set(name, declared);
    for (const nested of declared.nested ?? []) {
      messages.set(`${name}.${nested.name}`, nested);
    }
  }
  for (const declared of file.enumerations ?? []) {
    enumerations.set(`.${file.package}.${declared.name}`, declared);
  }
  const service = file.services?.find(({ name }) => name === "LockService");
  for (const method of service?.methods ?? []) {
    methods.set(method.name!, method);
  }
}

function snakeCase(name: string): string {
  return name.replace(/(?<=.)[A-Z]/g, "_$&").toLowerCase();
}

/** Returns the differences between a message of the client, with all that it contains, and its declaration. */
function compareMessage(schema: Schema, typeName: string): string[] {
  const differences: string[] = [];
  const declaredFields = messages.get(typeName)!.fields ?? [];
  for (const field of schema.fields!) {
    const name = snakeCase(field.name);
    const declared = declaredFields.find((it) => it.name === name);
    const { kind, isRepeated = false } = field.schema;
    if (declared?.number !== field.number) {
      differences.push(`${typeName}.${name}: name or number`);
    } else if (!TYPES[kind].includes(declared.type!)) {
      differences.push(`${typeName}.${name}: type`);
    } else if (isRepeated !== (declared.label === LABEL_REPEATED)) {
      differences.push(`${typeName}.${name}: repetition`);
    } else if (kind === "message") {
      differences.push(...compareMessage(field.schema, declared.typeName!));
    } else if (kind === "enumeration") {
      differences.push(...compareEnumeration(field.schema, declared.typeName!));
    }
  }
  return differences;
}

function compareEnumeration(schema: Schema, typeName: string): string[] {
  const { name, values = [] } = enumerations.get(typeName)!;
  const prefix = `${snakeCase(name!).toUpperCase()}_`;
  const differences: string[] = [];
  for (const [index, value] of schema.names!.entries()) {
    const declared = values.find((it) => it.name === prefix + value);
    if (declared?.number !== index + 1) {
      differences.push(`${typeName}.${value}: name or number`);
    }
  }
  return differences;
}

test("the messages of all calls match the .proto files", () => {
  const calls = Object.values(api).filter((it) => "request" in it);
  assert(calls.includes(api.SESSION));
  const differences: string[] = [];
  for (const { name, request, response } of calls) {
    const declared = methods.get(name);
    assert(declared, `LockService has no call ${name}`);
    differences.push(...compareMessage(request.schema, declared.input!));
    differences.push(...compareMessage(response.schema, declared.output!));
  }
  assert.deepEqual(differences, []);
});

test("the comparison finds each kind of difference", () => {
  const wrong = message({
    key: [2, text],
    fencingToken: [3, text],
    outcome: [5, message({ note: [2, repeated(text)] })],
  });
  assert.deepEqual(
    compareMessage(wrong.schema, ".ticketlock.v1.UnlockRequest"),
    [
      ".ticketlock.v1.UnlockRequest.key: name or number",
      ".ticketlock.v1.UnlockRequest.fencing_token: type",
      ".ticketlock.v1.Outcome.note: repetition",
    ],
  );
});
