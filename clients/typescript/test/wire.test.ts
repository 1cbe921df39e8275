// Goal: the encoding is right at the limits of its lengths, and for fields that a later server adds.

import assert from "node:assert/strict";
import { test } from "node:test";

import { integer, message, repeated, text, Writer } from "../dist/wire.js";

const sample = message({
  number: [1, integer],
  inner: [2, message({ name: [1, text] })],
  list: [4, repeated(integer)],
});

test("values of each length are read as they were written", () => {
  for (const length of [
    0,
    125,
    126,
    127,
    128,
    1_020,
    16_380,
    16_383,
    16_384,
    2 ** 21,
  ]) {
    const [writer, value] = [
      new Writer(),
      {
        number: Number.MAX_SAFE_INTEGER - length,
        inner: { name: "x".repeat(length) + (length % 2 ? "ü" : "") },
      },
    ];
    sample.encode(writer, value);
    assert.deepEqual(
      sample.decode(writer.bytes.subarray(0, writer.position)),
      value,
    );
  }
});

test("unknown fields of each type are skipped, and an incomplete message is an error", () => {
  const bytes = Buffer.from(
    "2801 310000000000000000 3a026869 4500000000 089601 2203018001".replaceAll(
      " ",
      "",
    ),
    "hex",
  );
  assert.deepEqual(sample.decode(bytes), { number: 150, list: [1, 128] });
  assert.throws(() => sample.decode(bytes.subarray(0, -1)), /incomplete/);
});

test("repeated integers can be packed, single, or in several parts", () => {
  const forms = {
    packed: "220401800103",
    single: "2001" + "208001" + "2003",
    parts: "220101" + "2200" + "2203800103",
    mixed: "2001" + "22028001" + "2003",
  };
  for (const [form, hex] of Object.entries(forms)) {
    const { list } = sample.decode(Buffer.from(hex, "hex"));
    assert.deepEqual(list, [1, 128, 3], form);
  }
});
