// Reads and checks the token file and the PEM files. An error names a file only after it was opened, because users sometimes pass the secret
// itself instead of its path.

import { readFileSync } from "node:fs";

export const NOT_UTF8 = "not UTF-8; save the file as UTF-8";
/** The dashes of a PEM marker in UTF-16. */
const WIDE_DASHES = /-\0+-\0+-/;
/** A line that is meant as a marker, which a comment is not. */
const INTENDED_MARKER = /(^|\r)[\s"']*-----(BEGIN|END) /;
const MARKER = /^-----(BEGIN|END) [^-]+-----\s*$/;

export function readText(file: string, setting: string): string {
  const text = read(file, setting);
  if (text.includes("\ufffd") || text.includes("\0")) {
    throw new TypeError(`${setting}: ${file}: ${NOT_UTF8}`);
  }
  return text;
}

/** Rejects a file of which OpenSSL would silently skip a certificate or key. Comments can have any encoding. */
export function readPem(file: string, setting: string): string {
  // Each of several concatenated files can have a byte order mark.
  const text = read(file, setting).replaceAll("\ufeff", "");
  if (!text.trim()) {
    throw new TypeError(
      `${setting}: ${file}: the file is empty; copy it again`,
    );
  }
  if (WIDE_DASHES.test(text)) {
    throw new TypeError(`${setting}: ${file}: ${NOT_UTF8}`);
  }

  const index = text
    .split("\n")
    .findIndex((line) => INTENDED_MARKER.test(line) && !MARKER.test(line));
  if (index >= 0) {
    throw new TypeError(
      `${setting}: ${file}: line ${index + 1}: each BEGIN and END marker needs a line of its own; use LF or CRLF line ends, and remove any ` +
        "indentation or quotes",
    );
  }
  return text;
}

function read(file: string, setting: string): string {
  try {
    return readFileSync(file, "utf8");
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    throw Object.assign(
      new Error(`${setting}: ${code}; expected the path of a readable file`),
      { code },
    );
  }
}
