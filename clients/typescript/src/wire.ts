// The encoding of Protocol Buffers, as far as the API uses it. The messages are plain code, so a bundle needs no further file.

/** A type as the .proto files declare it. A test compares the two. */
export interface Schema {
  kind: "integer" | "flag" | "text" | "bytes" | "enumeration" | "message";
  isRepeated?: boolean;
  /** The values of an enumeration, from number 1 on. */
  names?: string[];
  fields?: { name: string; number: number; schema: Schema }[];
}

/** Reads and writes the values of one type. */
export interface Codec<T> {
  schema: Schema;
  /** 0 for integers, and 2 for values that begin with their length. */
  wireType: 0 | 2;
  /** `earlier` is the result for the previous occurrence of the field. */
  read(reader: Reader, earlier?: T): T;
  /** Only for repeated integers, which can also come as one value with a length. */
  readPacked?(reader: Reader, earlier?: T): T;
  /** Writes the whole field. */
  write(writer: Writer, tag: number, value: T): void;
}

export type ValueOf<C> = C extends Codec<infer T> ? T : never;

export class Reader {
  position = 0;

  constructor(readonly bytes: Buffer) {}

  /** Reads a varint, which has seven bits in each byte, the lowest ones first. All integers of the API are less than 2^53. */
  integer(): number {
    let value = 0;
    let factor = 1;
    while (this.position < this.bytes.length) {
      const byte = this.bytes[this.position++]!;
      value += (byte & 127) * factor;
      if (byte < 128) {
        return value;
      }
      factor *= 128;
    }
    throw new RangeError("the protobuf message is incomplete");
  }

  /** Reads a length, and returns the position at which its value ends. */
  end(): number {
    const length = this.integer();
    const end = this.position + length;
    if (end > this.bytes.length) {
      throw new RangeError("the protobuf message is incomplete");
    }
    return end;
  }

  /** Reads a value that begins with its length, and returns its bytes without copying them. */
  slice(): Buffer {
    const end = this.end();
    const start = this.position;
    this.position = end;
    return this.bytes.subarray(start, end);
  }

  /** Skips the value of an unknown field: a varint, eight bytes, a value with a length, or four bytes. */
  skip(wireType: number): void {
    if (wireType === 0) {
      this.integer();
    } else if (wireType === 1) {
      this.position += 8;
    } else if (wireType === 2) {
      this.position = this.end();
    } else {
      this.position += 4;
    }
  }
}

export class Writer {
  bytes = Buffer.allocUnsafe(1024);
  position = 0;

  reserve(length: number): void {
    if (this.position + length > this.bytes.length) {
      const bytes = Buffer.allocUnsafe(2 * (this.position + length));
      this.bytes.copy(bytes, 0, 0, this.position);
      this.bytes = bytes;
    }
  }

  integer(value: number): void {
    this.reserve(10);
    while (value > 127) {
      this.bytes[this.position++] = (value & 127) | 128;
      value = Math.floor(value / 128);
    }
    this.bytes[this.position++] = value;
  }

  /** Begins a value whose length is not known yet, and leaves one byte for it. Returns the argument for `finish`. */
  begin(tag: number): number {
    this.integer(tag);
    this.position += 1;
    return this.position;
  }

  /** Writes the length before the value that begins at `start`. If the length needs more than one byte, the value moves to make room. */
  finish(start: number): void {
    const length = this.position - start;
    if (length < 128) {
      this.bytes[start - 1] = length;
      return;
    }
    const lengthBits = 32 - Math.clz32(length);
    const further = Math.ceil(lengthBits / 7) - 1;
    this.reserve(further + 10);
    this.bytes.copyWithin(start + further, start, start + length);
    this.position = start - 1;
    this.integer(length);
    this.position += length;
  }
}

export const integer: Codec<number> = {
  schema: { kind: "integer" },
  wireType: 0,
  read: (reader) => reader.integer(),
  write(writer, tag, value) {
    writer.integer(tag);
    writer.integer(value);
  },
};

export const bytes: Codec<Buffer> = {
  schema: { kind: "bytes" },
  wireType: 2,
  read: (reader) => reader.slice(),
  write(writer, tag, value) {
    integer.write(writer, tag, value.length);
    writer.reserve(value.length);
    writer.bytes.set(value, writer.position);
    writer.position += value.length;
  },
};

export const text: Codec<string> = {
  schema: { kind: "text" },
  wireType: 2,
  read: (reader) => reader.slice().toString(),
  write(writer, tag, value) {
    const start = writer.begin(tag);
    writer.reserve(3 * value.length);
    // For the usual short ASCII text, this loop is faster than a call of native code.
    let length = 0;
    while (length < value.length) {
      const code = value.charCodeAt(length);
      if (code >= 128) {
        break;
      }
      writer.bytes[start + length] = code;
      length += 1;
    }
    if (length < value.length) {
      // The text is not ASCII, so native code writes all of it again.
      length = writer.bytes.write(value, start);
    }
    writer.position += length;
    writer.finish(start);
  },
};

export const flag: Codec<boolean> = {
  ...converted(integer, Boolean, Number),
  schema: { kind: "flag" },
};

/** The names have the numbers 1, 2 and so on. Other numbers are read as `UNSPECIFIED`. */
export function enumeration<Name extends string>(
  ...names: Name[]
): Codec<Name | "UNSPECIFIED"> {
  const codec = converted<number, Name | "UNSPECIFIED">(
    integer,
    (number) => names[number - 1] ?? "UNSPECIFIED",
    (name) => names.indexOf(name as Name) + 1,
  );
  codec.schema = { kind: "enumeration", names };
  return codec;
}

/** Each occurrence of the field adds to the list. A sender can mix packed and single integers. */
export function repeated<T>(codec: Codec<T>): Codec<T[]> {
  const readPacked = (reader: Reader, values: T[] = []): T[] => {
    const packed = new Reader(reader.slice());
    while (packed.position < packed.bytes.length) {
      values.push(codec.read(packed));
    }
    return values;
  };
  return {
    schema: { ...codec.schema, isRepeated: true },
    wireType: codec.wireType,
    read(reader, values = []) {
      values.push(codec.read(reader));
      return values;
    },
    readPacked: codec.wireType === 0 ? readPacked : undefined,
    write: (writer, tag, values) =>
      values.forEach((value) => codec.write(writer, tag, value)),
  };
}

/** Gives the values of a type another form. */
export function converted<Wire, T>(
  codec: Codec<Wire>,
  fromWire: (value: Wire) => T,
  toWire: (value: T) => Wire,
): Codec<T> {
  return {
    schema: codec.schema,
    wireType: codec.wireType,
    read: (reader) => fromWire(codec.read(reader)),
    write: (writer, tag, value) => codec.write(writer, tag, toWire(value)),
  };
}

export interface Message<T> extends Codec<T> {
  decode(bytes: Buffer): T;
  /** Appends the fields. */
  encode(writer: Writer, value: T): void;
}

/** Describes a message by the name, number and type of each field. Unknown fields are skipped, and absent ones are undefined. */
export function message<
  Fields extends Record<string, [number, Codec<unknown>]>,
>(
  description: Fields,
): Message<{ [Name in keyof Fields]?: ValueOf<Fields[Name][1]> }> {
  type Values = Record<string, unknown>;
  const fields = Object.entries(description).map(([name, [number, codec]]) => ({
    name,
    number,
    schema: codec.schema,
    codec,
    tag: number * 8 + codec.wireType,
  }));
  const byTag: { name: string; read: Codec<unknown>["read"] }[] = [];
  for (const { name, number, codec, tag } of fields) {
    byTag[tag] = { name, read: codec.read };
    if (codec.readPacked) {
      byTag[number * 8 + bytes.wireType] = { name, read: codec.readPacked };
    }
  }
  const readUntil = (reader: Reader, end: number): Values => {
    const values: Values = {};
    while (reader.position < end) {
      const tag = reader.integer();
      const field = byTag[tag];
      if (field) {
        values[field.name] = field.read(reader, values[field.name]);
      } else {
        reader.skip(tag & 7);
      }
    }
    return values;
  };
  const encode = (writer: Writer, values: Values): void => {
    for (const { name, codec, tag } of fields) {
      const value = values[name];
      if (value !== undefined) {
        codec.write(writer, tag, value);
      }
    }
  };
  const codec: Message<Values> = {
    schema: { kind: "message", fields },
    wireType: 2,
    read: (reader) => readUntil(reader, reader.end()),
    write(writer, tag, values) {
      const start = writer.begin(tag);
      encode(writer, values);
      writer.finish(start);
    },
    decode: (bytes) => readUntil(new Reader(bytes), bytes.length),
    encode,
  };
  return codec as never;
}
